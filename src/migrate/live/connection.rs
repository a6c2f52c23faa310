//! A gRPC connection to one etcd endpoint, in plaintext or with TLS.
//!
//! A call is made once, and repeated only after an expired token was renewed. After a failure, the next call uses a new
//! connection, because the old one may be dead without having been closed.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use prost::Message;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use url::{Host, Url};

use super::pager::OPEN;
use crate::client::{self, root_cause};
use crate::etcd_proto::Client;
use crate::etcd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse};
use crate::migrate::Error;
use crate::net::names::{Names, Server};
use crate::tls::{self, ClientTls, Stream};
use crate::types::redact_url;

/// The timeout for a response, and the shorter one for the latest revision, which shows whether etcd is alive.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a failure, and the attempts before a copy gives up: etcd has at least a minute to restart.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const ATTEMPTS_MAX: u32 = 120;

/// The errors after which a new token may be accepted.
const TOKEN_EXPIRED: [&str; 3] = ["invalid auth token", "revision of auth store is old", "user name is empty"];

const GIVE_CERTIFICATE: &str = "give a certificate that etcd trusts with --source-cert and --source-cert-key";

/// How to reach an etcd, and which of its keys to read.
#[derive(Clone)]
pub(crate) struct SourceOptions {
    pub(crate) url: String,
    pub(crate) tls: Option<ClientTls>,
    /// The user name and the password.
    pub(crate) user: Option<(String, String)>,
    pub(crate) prefix: Bytes,
}

/// Why a call to etcd failed. Each message names the endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The history that is needed is gone.
    #[error("{0}")]
    Compacted(String),
    /// The caller lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// A retry would fail, too.
    #[error("{0}")]
    Refused(String),
}

impl From<SourceError> for Error {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Unavailable(last) => client::Error::Unavailable { attempts: 1, last, problem: None }.into(),
            other => Self::invalid(other.to_string()),
        }
    }
}

/// Repeats an operation while etcd is unavailable, long enough for a restart.
pub(crate) async fn retry_while_unavailable<T>(
    mut operation: impl AsyncFnMut() -> Result<T, SourceError>,
) -> Result<T, Error> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match operation().await {
            Err(SourceError::Unavailable(_)) if attempts < ATTEMPTS_MAX => {}
            Err(SourceError::Unavailable(last)) => {
                return Err(client::Error::Unavailable { attempts, last, problem: None }.into());
            }
            done => return Ok(done?),
        }
    }
}

/// A connection to one etcd endpoint. Clones share the channel and the token.
#[derive(Clone)]
pub(crate) struct Connection(Rc<ConnectionState>);

struct ConnectionState {
    options: SourceOptions,
    endpoint: Endpoint,
    address: (String, u16),
    tls: Option<ClientTls>,
    channel: RefCell<Option<Channel>>,
    token: RefCell<Option<AsciiMetadataValue>>,
    has_failed: Cell<bool>,
    cluster_id: Cell<Option<u64>>,
}

impl Connection {
    /// Connects, authenticates, and checks that the keys can be read. Makes one attempt.
    pub(crate) async fn open(options: SourceOptions) -> Result<Self, SourceError> {
        let invalid =
            |why: &dyn std::fmt::Display| SourceError::Refused(format!("{}: {why}", redact_url(&options.url)));
        let url = Url::parse(&options.url).map_err(|error| invalid(&error))?;
        let (Some(host), Some(port), "/") = (url.host(), url.port_or_known_default(), url.path()) else {
            return Err(invalid(&"the URL of a gRPC endpoint has a host and a port, and no path"));
        };
        let endpoint = Endpoint::from_shared(format!("{}://{host}:{port}", url.scheme()));
        let endpoint = endpoint.map_err(|error| invalid(&error))?;
        let tls = (url.scheme() == "https").then(|| options.tls.clone().map_or_else(|| ClientTls::new(None, None), Ok));
        let tls = tls.transpose().map_err(|error| invalid(&error))?.map(|tls| tls.for_http2());
        let host = if let Host::Ipv6(address) = host { address.to_string() } else { host.to_string() };
        let connection = Self(Rc::new(ConnectionState {
            options,
            endpoint,
            address: (host, port),
            tls,
            channel: RefCell::default(),
            token: RefCell::default(),
            has_failed: Cell::new(false),
            cluster_id: Cell::new(None),
        }));
        connection.authenticate().await?;
        connection.revision().await?;
        Ok(connection)
    }

    /// The prefix of the keys to read.
    pub(crate) fn prefix(&self) -> &Bytes {
        &self.0.options.prefix
    }

    /// An error message that names the endpoint.
    pub(crate) fn describe(&self, message: impl std::fmt::Display) -> String {
        format!("{}: {message}", redact_url(&self.0.options.url))
    }

    fn client(&self) -> Client {
        let ConnectionState { endpoint, address, tls, channel, .. } = &*self.0;
        let connect = || {
            let address = address.clone();
            let tls = tls.clone();
            endpoint.connect_with_connector_lazy(tower::service_fn(move |_| connect(address.clone(), tls.clone())))
        };
        let mut client = Client::new(channel.borrow_mut().get_or_insert_with(connect).clone());
        // With `hasleader`, an etcd member that has no leader cancels a watch instead of leaving it silent.
        client.metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = self.0.token.borrow().clone() {
            client.metadata.insert("token", token);
        }
        client
    }

    /// Drops the connection, and delays the next call.
    pub(crate) fn fail(&self, why: impl std::fmt::Display) -> SourceError {
        self.0.channel.take();
        self.0.has_failed.set(true);
        SourceError::Unavailable(self.describe(why))
    }

    /// Classifies the status of a failed call or stream.
    pub(crate) fn error(&self, status: &Status) -> SourceError {
        let cause = std::iter::successors(std::error::Error::source(status), |&cause| cause.source()).last();
        let describe = |cause| tls::describe(cause).unwrap_or_else(|| root_cause(cause));
        let message = cause.map_or_else(|| status.message().to_owned(), describe);
        // After the first response, etcd may only be rotating its certificates.
        let is_first = self.0.cluster_id.get().is_none();
        if let Some(advice) = cause.and_then(certificate_advice) {
            let message = format!("{message}; {advice}");
            return if is_first { SourceError::Refused(self.describe(message)) } else { self.fail(message) };
        }
        // With TLS 1.3, etcd rejects a client after the handshake. HTTP/2 then reports only the text of the alert, or
        // that the connection is closed.
        if is_first && self.0.tls.is_some() {
            if message.contains("received fatal alert") {
                let message = format!("the client certificate is missing or was rejected; {GIVE_CERTIFICATE}");
                return SourceError::Refused(self.describe(message));
            }
            if ["closed", "reset", "pipe"].iter().any(|word| message.contains(word)) {
                return self.fail(format!("{message}; if etcd requires a client certificate, {GIVE_CERTIFICATE}"));
            }
        }
        if is_first && self.0.tls.is_none() && ["closed", "reset", "pipe"].iter().any(|word| message.contains(word)) {
            return self.fail(format!("{message}; if etcd uses TLS, give its https:// URL"));
        }
        match status.code() {
            _ if message.contains("has been compacted") => SourceError::Compacted(self.describe(message)),
            _ if message.contains("user name is empty") => {
                SourceError::Denied(self.describe(format!("{message}; give --source-user or --source-cert")))
            }
            _ if message.contains("permission denied") => SourceError::Denied(self.describe(message)),
            _ if message.contains("too many requests") => self.fail(message),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal => {
                self.fail(message)
            }
            _ => SourceError::Refused(self.describe(message)),
        }
    }

    async fn authenticate(&self) -> Result<(), SourceError> {
        let Some((name, password)) = self.0.options.user.clone() else { return Ok(()) };
        // etcd rejects even an authentication request if it carries an expired token.
        self.0.token.take();
        let client = self.client();
        let request = AuthenticateRequest { name, password };
        let response = client.unary::<_, AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", request);
        let token = match self.within(2 * PROBE_TIMEOUT, response).await? {
            Ok(response) => response.token,
            Err(status) if status.message().contains("authentication is not enabled") => return Ok(()),
            Err(status) => return Err(self.error(&status)),
        };
        let token = AsciiMetadataValue::try_from(token);
        let mut token = token.map_err(|_| SourceError::Refused(self.describe("its token is not ASCII")))?;
        token.set_sensitive(true);
        self.0.token.replace(Some(token));
        Ok(())
    }

    /// Waits for a response, or for one message of a stream.
    pub(crate) async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Result<T, SourceError> {
        let response = tokio::time::timeout(timeout, Box::pin(work)).await;
        response.map_err(|_| self.fail(format!("no response within {} s", timeout.as_secs())))
    }

    /// Runs a call, and once more with a new token if the old one has expired.
    pub(crate) async fn call<T>(
        &self,
        timeout: Duration,
        call: impl AsyncFn(Client) -> Result<T, Status>,
    ) -> Result<T, SourceError> {
        if self.0.has_failed.take() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let mut result = self.within(timeout, call(self.client())).await?;
        let is_expired = |status: &Status| TOKEN_EXPIRED.iter().any(|reason| status.message().contains(reason));
        if result.as_ref().is_err_and(is_expired) && self.0.options.user.is_some() {
            self.authenticate().await?;
            result = self.within(timeout, call(self.client())).await?;
            // A change of users, or a restart, can invalidate the new token at once.
            if let Some(status) = result.as_ref().err().filter(|status| is_expired(status)) {
                return Err(self.fail(status.message()));
            }
        }
        result.map_err(|status| self.error(&status))
    }

    pub(crate) async fn unary<Q, R>(&self, path: &'static str, request: Q) -> Result<R, SourceError>
    where
        Q: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        self.call(RESPONSE_TIMEOUT, async |client| client.unary(path, request.clone()).await).await
    }

    /// A linearizable read. Also returns the latest revision.
    pub(super) async fn range(
        &self,
        request: RangeRequest,
        timeout: Duration,
    ) -> Result<(RangeResponse, i64), SourceError> {
        let call = async |client: Client| client.unary("/etcdserverpb.KV/Range", request.clone()).await;
        let response: RangeResponse = self.call(timeout, call).await?;
        let refused = |message| Err(SourceError::Refused(self.describe(message)));
        let Some(header) = response.header else { return refused("its response has no revision") };
        if self.0.cluster_id.replace(Some(header.cluster_id)).is_some_and(|before| before != header.cluster_id) {
            return refused("it now belongs to another cluster; start again");
        }
        Ok((response, header.revision))
    }

    /// The latest revision.
    pub(crate) async fn revision(&self) -> Result<i64, SourceError> {
        self.probe(0).await
    }

    /// Reads one key at a revision, where 0 is the latest. Returns the latest revision.
    pub(super) async fn probe(&self, revision: i64) -> Result<i64, SourceError> {
        let key = if self.prefix().is_empty() { OPEN } else { self.prefix().clone() };
        let request = RangeRequest { key, revision, count_only: true, ..RangeRequest::default() };
        Ok(self.range(request, PROBE_TIMEOUT).await?.1)
    }
}

/// The options that help if one side has rejected the other's certificate.
fn certificate_advice(cause: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    if tls::is_untrusted(cause) {
        return Some(
            "give etcd's CA or its self-signed certificate with --source-cacert, and use a host that the certificate \
             names. With --auto-tls, that is fixtures/client/cert.pem in etcd's data directory. \
             --source-insecure-skip-tls-verify accepts any certificate",
        );
    }
    tls::certificate_rejection(cause).map(|_| GIVE_CERTIFICATE)
}

async fn connect((host, port): (String, u16), tls: Option<ClientTls>) -> io::Result<TokioIo<Stream>> {
    let stream = Names::system().connect(&host, port, Server::Unverified).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(match tls {
        Some(tls) => tls.connect(&host, stream).await?,
        None => stream.into(),
    }))
}
