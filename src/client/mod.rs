//! The asynchronous client: several endpoints, deadlines, and retries only where they are safe.
//!
//! A read is retried until its deadline. A write is retried only if it was certainly not applied, or if it has an
//! idempotency key. Otherwise, a write with an unknown outcome returns [`Error::OutcomeUnknown`] and is never sent
//! again. Every call ends shortly after its deadline at the latest.

mod backups;
mod browse;
mod call;
mod changes;
mod cluster;
mod credentials;
mod document;
mod endpoints;
mod error;
mod kv;
mod leases;
mod options;
mod quotas;
mod snapshot;
mod syncs;
#[cfg(test)]
mod tests;
mod users;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use backups::BackupChangeOptions;
pub use browse::AuditSearch;
pub(crate) use changes::{ChangesQuery, UndoQuery};
pub use cluster::MemberOptions;
pub use error::Error;
pub use leases::Expiry;
pub use options::{Consistency, ListOptions, Precondition, ReadOptions, WriteOptions};
pub use quotas::UsageQuery;
pub use snapshot::{SavedSnapshot, SnapshotDownload};
pub use syncs::SyncAction;
pub use watch::WatchOptions;

#[doc(inline)]
pub use crate::tls::ClientTls;

pub(crate) use call::root_cause;

use credentials::{CredentialSource, Credentials};
use endpoints::Endpoints;
use futures::future::BoxFuture;
use http::HeaderMap;

use crate::net::http_resolver::HttpResolver;
use crate::net::names::Server;
use crate::tls;
use crate::types::{Revision, UserName};

/// The default endpoint: a node on this machine.
pub const ENDPOINT_DEFAULT: &str = "http://127.0.0.1:7480";

/// The default timeout of a call, including its retries.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// How long to wait for a connection before another endpoint is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an idle connection is kept. It is below the server's idle timeout (75 s), so that no request races with the
/// server closing the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a call, with the revision that it reflects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response<T> {
    /// The result.
    pub value: T,
    /// The revision of the store after the call.
    pub revision: Revision,
    /// The maximum age of the data, for bounded and stale reads, if known.
    pub staleness: Option<Duration>,
}

/// A client of one cluster. It keeps its connections open and is cheap to clone, so build one and share it.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientState>,
}

/// Replaces the network in a simulation. The error says why there is no response.
pub(crate) type SendFn =
    dyn Fn(reqwest::Request) -> BoxFuture<'static, Result<reqwest::Response, String>> + Send + Sync;

#[derive(Clone)]
struct SimulatedNetwork(Arc<SendFn>);

impl std::fmt::Debug for SimulatedNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimulatedNetwork")
    }
}

#[derive(Debug)]
struct ClientState {
    http: reqwest::Client,
    network: Option<SimulatedNetwork>,
    endpoints: Endpoints,
    timeout: Duration,
    attempts_max: u32,
    /// Whether writes get idempotency keys, which makes them safe to retry.
    retry_writes: bool,
    credentials: Option<Credentials>,
}

/// The settings of a [`Client`].
#[derive(Clone)]
pub struct Builder {
    endpoints: Vec<String>,
    timeout: Duration,
    attempts_max: u32,
    retry_writes: bool,
    tls: Option<ClientTls>,
    credentials: Option<CredentialSource>,
    network: Option<SimulatedNetwork>,
}

/// Omits the credentials.
impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder")
            .field("endpoints", &self.endpoints)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// A builder with the default settings.
    #[must_use]
    pub fn builder() -> Builder {
        let attempts_max = call::ATTEMPTS_MAX;
        Builder {
            endpoints: vec![ENDPOINT_DEFAULT.to_owned()],
            timeout: TIMEOUT_DEFAULT,
            attempts_max,
            retry_writes: false,
            tls: None,
            credentials: None,
            network: None,
        }
    }

    /// The endpoints, as they were given.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.inner.endpoints.iter()
    }
}

#[cfg(test)]
impl Client {
    /// A client of two simulated nodes. `answer` maps a request's query to the delay and the body of its response.
    pub(crate) fn answering(answer: impl Fn(&str) -> (Duration, &'static str) + Send + Sync + 'static) -> Self {
        use futures::FutureExt as _;
        let send = move |request: reqwest::Request| {
            let (delay, body) = answer(request.url().query().unwrap_or_default());
            let response = http::Response::builder().header(call::REVISION_HEADER, 1).body(body).unwrap();
            tokio::time::sleep(delay).map(|()| Ok(response.into())).boxed()
        };
        Self::builder().simulated(Arc::new(send)).endpoints(["http://n1", "http://n2"]).build().unwrap()
    }
}

impl Builder {
    /// The nodes to use, as `http://host:port` or `https://host:port`. Any node serves any request. The client tries the
    /// one that responded last, and fails over to the others.
    #[must_use]
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// The deadline of a call, including its retries. The options of a call can override it.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(crate) fn simulated(self, send: Arc<SendFn>) -> Self {
        Self { network: Some(SimulatedNetwork(send)), ..self }
    }

    /// Limits the attempts per call, to between 1 and 100. Use 1 to probe a node that may be down.
    #[must_use]
    pub fn attempts_max(mut self, attempts: u32) -> Self {
        self.attempts_max = attempts.clamp(1, call::ATTEMPTS_MAX);
        self
    }

    /// Sends writes of keys, transactions and leases with an idempotency key, and retries them if their outcome is
    /// unknown.
    #[must_use]
    pub fn retry_writes(mut self, repeats: bool) -> Self {
        self.retry_writes = repeats;
        self
    }

    /// The CAs to trust at `https://` endpoints, and the client certificate. By default the system's CAs are trusted.
    #[must_use]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Authenticates with a token or a JWT. Use [`Self::token_file`] for one that expires.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(CredentialSource::Token(token.into()));
        self
    }

    /// Authenticates with the token or JWT in a file, and reads the file again when the token is renewed.
    ///
    /// If the cluster rejects a token that worked before, the call waits for a new one within its timeout. Watches and
    /// other long-running work thus continue.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.credentials = Some(CredentialSource::TokenFile(path.into()));
        self
    }

    /// Authenticates each request with the password in a file, so that no token can expire. The file is read again like a
    /// [`Self::token_file`].
    #[must_use]
    pub fn password_file(mut self, user: UserName, path: impl Into<PathBuf>) -> Self {
        self.credentials = Some(CredentialSource::PasswordFile(user, path.into()));
        self
    }

    /// Builds the client. It connects with the first call.
    ///
    /// # Errors
    /// [`Error::Usage`] if there is no endpoint, an endpoint is not a valid URL, no CA is trusted, or the file with the token
    /// or password can't be read.
    pub fn build(self) -> Result<Client, Error> {
        let endpoints = Endpoints::new(self.endpoints)?;
        let credentials = self.credentials.map(Credentials::open).transpose()?;
        let http = http_client(self.tls, endpoints.are_encrypted(), HeaderMap::new())?;
        let Self { timeout, attempts_max, retry_writes, .. } = self;
        Ok(Client {
            inner: Arc::new(ClientState {
                http,
                network: self.network,
                endpoints,
                timeout,
                attempts_max,
                retry_writes,
                credentials,
            }),
        })
    }
}

/// Builds an HTTP client that sends `headers` with every request, and neither retries nor follows redirects.
pub(crate) fn http_client(
    tls: Option<ClientTls>,
    is_encrypted: bool,
    headers: HeaderMap,
) -> Result<reqwest::Client, Error> {
    // reqwest needs a crypto provider even for plaintext. It then gets no CAs, because some machines have none.
    tls::install();
    let http = reqwest::Client::builder();
    let http = match tls {
        _ if !is_encrypted => http.tls_certs_only([]),
        Some(tls) => http.tls_backend_preconfigured(tls.config()),
        None => {
            let tls = ClientTls::new(None, None).map_err(|error| Error::Usage(error.to_string()))?;
            http.tls_backend_preconfigured(tls.config())
        }
    };
    let server = if is_encrypted { Server::Verified } else { Server::Unverified };
    http.default_headers(headers)
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
        .dns_resolver(HttpResolver { server, shuffles: false })
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tcp_nodelay(true)
        // Ignore proxy variables: they are meant for internet access, not for a store inside the data centre.
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        // Only this client knows which request may be sent twice.
        .retry(reqwest::retry::never())
        .build()
        .map_err(|error| Error::Usage(format!("the HTTP client can't be set up: {error}")))
}
