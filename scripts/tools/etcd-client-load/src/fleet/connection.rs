//! A gRPC connection that authenticates, and moves to another member when its own is gone.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::messages::{AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse};

/// The longest pause of etcd's Go client before it opens a watch stream again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
pub(crate) const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 64;
const LOGGED_ERRORS_MAX: usize = 50;

pub(crate) fn log_once(error: &str) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock().expect("no thread panics with this lock");
    if logged.len() < LOGGED_ERRORS_MAX && logged.insert(error.to_owned()) {
        eprintln!("{error}");
    }
}

pub(crate) fn is_token_error(message: &str) -> bool {
    message.contains("invalid auth token") || message.contains("revision of auth store is old")
}

/// All connections share one token, because a password check for each would measure bcrypt.
pub(crate) struct Login {
    request: AuthenticateRequest,
    token: tokio::sync::Mutex<Option<AsciiMetadataValue>>,
}

impl Login {
    pub(crate) fn new(name: String, password: String) -> Arc<Self> {
        Arc::new(Self { request: AuthenticateRequest { name, password }, token: Default::default() })
    }
}

pub(crate) struct Connection {
    login: Arc<Login>,
    /// In the order in which they are used.
    members: Vec<String>,
    /// The index of the current member, and the channel to it.
    current: RefCell<(usize, Channel)>,
    /// The token of the last call.
    token: RefCell<Option<AsciiMetadataValue>>,
}

fn channel_to(member: &str) -> Channel {
    Endpoint::from_shared(format!("http://{member}")).expect("an endpoint is host:port").connect_lazy()
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no response within {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(late)?
}

impl Connection {
    pub(crate) fn new(login: &Arc<Login>, members: Vec<String>) -> Self {
        let current = RefCell::new((0, channel_to(&members[0])));
        Self { login: Arc::clone(login), members, current, token: RefCell::new(None) }
    }

    async fn client(&self) -> Result<Grpc<Channel>, Status> {
        let mut client = Grpc::new(self.current.borrow().1.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(client)
    }

    async fn authenticate(&self) -> Result<AsciiMetadataValue, Status> {
        let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
        let request = Request::new(self.login.request.clone());
        let codec = ProstCodec::<_, AuthenticateResponse>::default();
        let response = self.client().await?.unary(request, path, codec).await?;
        response.into_inner().token.parse().map_err(|_| Status::internal("the token is not a valid header"))
    }

    async fn with_token<T>(&self, message: T) -> Result<Request<T>, Status> {
        let mut shared = self.login.token.lock().await;
        let token = match &*shared {
            Some(token) => token.clone(),
            None => shared.insert(within(REQUEST_TIME_MAX, self.authenticate()).await?).clone(),
        };
        self.token.replace(Some(token.clone()));
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", token);
        Ok(request)
    }

    /// One attempt. `path` is a method of etcd's API.
    pub(crate) async fn call<Q, R>(&self, path: &'static str, message: Q, limit: Duration) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let attempt = async {
            let (request, path) = (self.with_token(message).await?, PathAndQuery::from_static(path));
            Ok(self.client().await?.unary(request, path, ProstCodec::default()).await?.into_inner())
        };
        let result = within(limit, attempt).await;
        if let Err(status) = &result {
            self.repair(path, status).await;
        }
        result
    }

    /// Returns the revision.
    pub(crate) async fn put(&self, key: &str, lease: i64, limit: Duration) -> Result<i64, Status> {
        let request = PutRequest { key: key.to_owned(), value: vec![b'v'; VALUE_BYTES], lease };
        let response: PutResponse = self.call("/etcdserverpb.KV/Put", request, limit).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// `requests` must hold a message already, because etcd sends its headers with the first response.
    pub(crate) async fn open<Q, R>(
        &self,
        path: &'static str,
        requests: UnboundedReceiver<Q>,
    ) -> Result<Streaming<R>, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let request = self.with_token(UnboundedReceiverStream::new(requests)).await?;
        let path = PathAndQuery::from_static(path);
        Ok(self.client().await?.streaming(request, path, ProstCodec::default()).await?.into_inner())
    }

    /// Prepares the next attempt after an error.
    pub(crate) async fn repair(&self, path: &str, status: &Status) {
        log_once(&format!("{path}: {:?}: {}", status.code(), status.message()));
        if is_token_error(status.message()) {
            // Another connection may have replaced the token already.
            self.login.token.lock().await.take_if(|token| Some(&*token) == self.token.borrow().as_ref());
        }
        // Only an error of the transport has a source. The agents stay at a member for as long as it runs.
        let index = self.current.borrow().0;
        let is_gone = status.source().is_some() && TcpStream::connect(&self.members[index]).await.is_err();
        if is_gone && self.current.borrow().0 == index {
            let next = (index + 1) % self.members.len();
            self.current.replace((next, channel_to(&self.members[next])));
        }
    }
}
