//! A gRPC client that calls etcd's methods by path, such as `/etcdserverpb.KV/Range`.

use futures::Stream;
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// A client of one endpoint. Clones share its connection.
#[derive(Debug, Clone)]
pub struct Client {
    channel: Channel,
    /// Sent with every call: `token`, `hasleader`, `grpc-timeout`.
    pub metadata: MetadataMap,
}

impl Client {
    /// A client on this channel.
    #[must_use]
    pub fn new(channel: Channel) -> Self {
        Self { channel, metadata: MetadataMap::new() }
    }

    /// Calls a method with one request and one response.
    ///
    /// # Errors
    /// The status of the server, or of the transport.
    pub async fn unary<Q, R>(&self, path: &'static str, request: Q) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let path = PathAndQuery::from_static(path);
        let codec = ProstCodec::default();
        Ok(self.ready().await?.unary(self.request(request), path, codec).await?.into_inner())
    }

    /// Calls a method with a stream of responses. For a method with one request, pass a stream of one.
    ///
    /// # Errors
    /// The status of the server, or of the transport.
    pub async fn stream<Q, R>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<R>, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let path = PathAndQuery::from_static(path);
        let codec = ProstCodec::default();
        Ok(self.ready().await?.streaming(self.request(requests), path, codec).await?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        // etcd's own client does not limit responses either.
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().clone_from(&self.metadata);
        request
    }
}
