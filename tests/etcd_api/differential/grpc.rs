//! A gRPC client whose requests and replies are JSON, so that they can be generated, stored and compared as data.
//!
//! Fields have the names of the `.proto` files, and fields with default values are left out. Enums are numbers. Bytes
//! are strings with one character per byte; in a request, `{"repeat": N}` stands for N bytes. An error is `{"error":
//! "Code: text"}`.

use std::sync::LazyLock;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, Value as Field};
use serde_json::{Value, json};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};

use crate::support::PATIENCE;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(quorate::internals::etcd_proto::DESCRIPTORS).unwrap());

/// The replies of one call. An error is the last one.
pub(crate) type Replies = BoxStream<'static, Value>;

/// A connection, with the token that its calls carry.
#[derive(Clone)]
pub(crate) struct JsonClient {
    channel: Channel,
    token: Option<String>,
}

impl JsonClient {
    /// Creates a client that connects lazily, on its first call.
    pub(crate) fn new(url: &str) -> Self {
        Self { channel: Endpoint::from_shared(url.to_owned()).unwrap().connect_lazy(), token: None }
    }

    pub(crate) fn with_token(&self, token: Option<&str>) -> Self {
        Self { channel: self.channel.clone(), token: token.map(str::to_owned) }
    }

    /// Sends one request to the method with this name, such as `Range`, and returns the first reply.
    pub(crate) async fn call(&self, method: &str, request: Value) -> Value {
        next(&mut self.open(method, stream::iter([request]))).await
    }

    /// A call that starts when its replies are first polled.
    pub(crate) fn open(&self, method: &str, requests: impl Stream<Item = Value> + Send + 'static) -> Replies {
        let mut methods = POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let method = methods.find(|found| found.name() == method).unwrap_or_else(|| panic!("no method {method}"));
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut request = tonic::Request::new(requests.boxed());
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let started = async move {
            grpc.ready().await.unwrap();
            match grpc.streaming(request, path.parse().unwrap(), JsonCodec(method)).await {
                Ok(response) => response.into_inner().boxed(),
                Err(status) => stream::iter([Err(status)]).boxed(),
            }
        };
        let error = |status: Status| json!({"error": format!("{:?}: {}", status.code(), status.message())});
        stream::once(started).flatten().map(move |reply| reply.unwrap_or_else(error)).boxed()
    }
}

/// The next reply. The end of the stream and a timeout are replies too, so that they show up as differences.
pub(crate) async fn next(replies: &mut Replies) -> Value {
    match tokio::time::timeout(PATIENCE, replies.next()).await {
        Ok(reply) => reply.unwrap_or_else(|| json!({"error": "the stream ended"})),
        Err(_) => json!({"error": "no reply"}),
    }
}

#[derive(Clone)]
struct JsonCodec(MethodDescriptor);

impl Codec for JsonCodec {
    type Encode = Value;
    type Decode = Value;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn encode(&mut self, request: Value, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to_message(self.0.input(), &request).encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Value>, Status> {
        let reply = DynamicMessage::decode(self.0.output(), buffer);
        Ok(Some(to_json(&Field::Message(reply.map_err(|error| Status::internal(error.to_string()))?))))
    }
}

fn to_message(descriptor: MessageDescriptor, json: &Value) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, value) in json.as_object().unwrap() {
        let field = descriptor.get_field_by_name(name).unwrap_or_else(|| panic!("no field {name} in {json}"));
        message.set_field(&field, to_field(&field.kind(), value));
    }
    message
}

fn to_field(kind: &Kind, json: &Value) -> Field {
    match (kind, json) {
        (_, Value::Array(items)) => Field::List(items.iter().map(|item| to_field(kind, item)).collect()),
        (Kind::Message(descriptor), _) => Field::Message(to_message(descriptor.clone(), json)),
        (Kind::Bytes, Value::String(text)) => Field::Bytes(text.chars().map(|c| u8::try_from(c).unwrap()).collect()),
        (Kind::Bytes, _) => Field::Bytes(vec![b'x'; json["repeat"].as_u64().unwrap() as usize].into()),
        (Kind::String, Value::String(text)) => Field::String(text.clone()),
        (Kind::Bool, Value::Bool(flag)) => Field::Bool(*flag),
        (Kind::Int64, _) => Field::I64(json.as_i64().unwrap()),
        (Kind::Uint64, _) => Field::U64(json.as_u64().unwrap()),
        (Kind::Enum(_), _) => Field::EnumNumber(json.as_i64().unwrap() as i32),
        _ => panic!("{json} is not a {kind:?}"),
    }
}

fn to_json(field: &Field) -> Value {
    match field {
        Field::Message(message) => {
            message.fields().map(|(field, value)| (field.name().to_owned(), to_json(value))).collect()
        }
        Field::List(items) => items.iter().map(to_json).collect(),
        Field::Bytes(bytes) if bytes.len() > 256 && bytes.iter().all(|byte| *byte == b'x') => {
            json!({"repeat": bytes.len()})
        }
        Field::Bytes(bytes) => json!(bytes.iter().map(|byte| char::from(*byte)).collect::<String>()),
        Field::String(text) => json!(text),
        Field::Bool(flag) => json!(flag),
        Field::I64(number) => json!(number),
        Field::U64(number) => json!(number),
        Field::U32(number) => json!(number),
        Field::EnumNumber(number) => json!(number),
        other => panic!("etcd's API has no field like {other:?}"),
    }
}
