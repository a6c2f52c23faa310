//! A client for the JSON gateway of etcd 3.4 and later, used by imports if gRPC is not available.
//!
//! It reads all pages of one revision, then every change after it, in order. After a broken connection it resumes where
//! it stopped.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http::header::AUTHORIZATION;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::formats::excerpt;
use crate::client::{Error, http_client, root_cause};
use crate::tls::ClientTls;
use crate::types::redact_url;

/// Keys per page. By default, each of etcd's values can have 1.5 MiB.
const PAGE_KEYS: u64 = 200;

/// etcd's `\0`: the start of the key space as `key`, and no upper bound as `range_end`.
const OPEN: &[u8] = &[0];

/// The timeout for a response, and for each further chunk of it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The attempts for a request that gets no response, and the pause between them.
const TRIES: u32 = 5;
const TRY_PAUSE: Duration = Duration::from_secs(1);

/// How much of an unexpected response an error quotes.
const EXCERPT_CHARS_MAX: usize = 200;

/// The longest message of a watch.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;

const AUTHENTICATE_PATH: &str = "/v3/auth/authenticate";

/// The cancel reasons of a watch after which a new token may be accepted.
const TOKEN_EXPIRED: [&str; 2] = ["invalid auth token", "revision of auth store is old"];

/// A client of one etcd.
#[derive(Clone)]
pub struct Etcd {
    http: reqwest::Client,
    url: String,
    /// The user name and password, if etcd has authentication enabled.
    user: Option<(String, String)>,
    token: Arc<Mutex<Option<HeaderValue>>>,
}

/// Omits the password.
impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Etcd").field(&redact_url(&self.url)).finish()
    }
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdKey {
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub value: Bytes,
    /// Whether the key is attached to a lease.
    pub is_leased: bool,
}

/// A change of a key without a lease. A key that gets a lease counts as deleted. Later changes of it are omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EtcdChange {
    /// A put, with its key and value.
    Put(Bytes, Bytes),
    /// A delete, with its key.
    Delete(Bytes),
}

/// A page of keys at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdPage {
    /// The keys, in order.
    pub keys: Vec<EtcdKey>,
    /// The latest revision at the time of the request.
    pub revision: u64,
    /// Whether there are more.
    pub more: bool,
}

/// A watch on all keys.
#[derive(Debug)]
pub struct EtcdChanges {
    etcd: Etcd,
    /// All changes up to this revision have been returned.
    pub given: u64,
    response: Option<(reqwest::Response, BytesMut)>,
    /// The keys that the latest changes report as deleted only because a lease was attached to them.
    pub(super) newly_leased: Vec<Bytes>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Header {
    revision: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct KeyValue {
    key: String,
    value: String,
    lease: String,
    mod_revision: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RangeReply {
    header: Header,
    kvs: Vec<KeyValue>,
    more: bool,
    count: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct WatchReply {
    result: WatchResult,
    error: Value,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct WatchResult {
    /// More of the same revision follows.
    fragment: bool,
    canceled: bool,
    cancel_reason: String,
    compact_revision: String,
    events: Vec<Event>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Event {
    r#type: String,
    kv: KeyValue,
    prev_kv: Option<KeyValue>,
}

impl Event {
    fn read(&self) -> Result<Option<EtcdChange>, Error> {
        let was_leased = match &self.prev_kv {
            Some(before) => before.is_leased()?,
            None => false,
        };
        let EtcdKey { key, value, is_leased } = self.kv.read()?;
        Ok(match self.r#type.as_str() {
            "DELETE" => (!was_leased).then_some(EtcdChange::Delete(key)),
            _ if is_leased => (self.prev_kv.is_some() && !was_leased).then_some(EtcdChange::Delete(key)),
            _ => Some(EtcdChange::Put(key, value)),
        })
    }
}

/// Why a request failed.
enum RequestError {
    Refused(StatusCode, String),
    Lost(String),
}

fn unexpected(reason: impl std::fmt::Display) -> Error {
    Error::Integrity(format!("unexpected response for an etcd: {reason}"))
}

fn number(text: &str) -> Result<u64, Error> {
    if text.is_empty() {
        Ok(0)
    } else {
        text.parse().map_err(|_| unexpected(format!("'{}' is not a number", excerpt(text))))
    }
}

fn bytes(text: &str) -> Result<Bytes, Error> {
    STANDARD.decode(text).map(Bytes::from).map_err(unexpected)
}

impl KeyValue {
    fn is_leased(&self) -> Result<bool, Error> {
        // An etcd client can choose a negative lease id.
        Ok(number(self.lease.strip_prefix('-').unwrap_or(&self.lease))? != 0)
    }

    fn read(&self) -> Result<EtcdKey, Error> {
        Ok(EtcdKey { key: bytes(&self.key)?, value: bytes(&self.value)?, is_leased: self.is_leased()? })
    }
}

impl Etcd {
    /// Authenticates, if a name and a password are given.
    ///
    /// # Errors
    /// [`Error`], also if the server is not an etcd.
    pub async fn open(url: &str, tls: Option<ClientTls>, user: Option<(String, String)>) -> Result<Self, Error> {
        let url = url.trim_end_matches('/').to_owned();
        let http = http_client(tls, url.starts_with("https:"), http::HeaderMap::new())?;
        let etcd = Self { http, url, user, token: Arc::default() };
        etcd.sign_in().await?;
        Ok(etcd)
    }

    async fn sign_in(&self) -> Result<(), Error> {
        let Some((name, password)) = &self.user else { return Ok(()) };
        let response =
            Box::pin(self.request::<Value>(AUTHENTICATE_PATH, &json!({ "name": name, "password": password }))).await?;
        let mut token = HeaderValue::try_from(response["token"].as_str().unwrap_or_default()).map_err(unexpected)?;
        token.set_sensitive(true);
        *self.token.lock() = Some(token);
        Ok(())
    }

    async fn try_once(&self, path: &str, body: &Value) -> Result<reqwest::Response, RequestError> {
        let mut request = self.http.post(format!("{}{path}", self.url)).body(body.to_string());
        // etcd rejects even an authentication request if it carries an expired token.
        if let Some(token) = self.token.lock().clone().filter(|_| path != AUTHENTICATE_PATH) {
            request = request.header(AUTHORIZATION, token);
        }
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, request.send()).await;
        let response =
            response.map_err(|_| RequestError::Lost(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())))?;
        let response = response.map_err(|error| RequestError::Lost(root_cause(&error)))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let text = response.text().await.unwrap_or_default();
        let message: Option<Value> = serde_json::from_str(&text).ok();
        let message = message.as_ref().and_then(|message| message["message"].as_str().or(message["error"].as_str()));
        let start: String =
            text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(EXCERPT_CHARS_MAX).collect();
        Err(RequestError::Refused(status, message.map_or(start, str::to_owned)))
    }

    /// Runs a request. Retries if the response is lost, and authenticates again if the token has expired.
    async fn with_retries<T>(&self, work: impl AsyncFn() -> Result<T, RequestError>) -> Result<T, Error> {
        let mut last = String::new();
        let mut signed_in = false;
        for _ in 0..TRIES {
            match work().await {
                Ok(done) => return Ok(done),
                Err(RequestError::Refused(StatusCode::UNAUTHORIZED, _)) if self.user.is_some() && !signed_in => {
                    signed_in = true;
                    Box::pin(self.sign_in()).await?;
                    continue;
                }
                Err(RequestError::Refused(status, reason)) if !status.is_server_error() => {
                    return Err(Error::Usage(format!("{}: {status}: {reason}", redact_url(&self.url))));
                }
                Err(RequestError::Refused(status, reason)) => {
                    last = format!("{}: {status}: {reason}", redact_url(&self.url));
                }
                Err(RequestError::Lost(reason)) => last = format!("{}: {reason}", redact_url(&self.url)),
            }
            tokio::time::sleep(TRY_PAUSE).await;
        }
        Err(Error::Unavailable { attempts: TRIES, last, problem: None })
    }

    async fn request<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, Error> {
        let text = self.with_retries(async || self.fetch_body(path, body).await).await?;
        serde_json::from_slice(&text).map_err(unexpected)
    }

    async fn fetch_body(&self, path: &str, body: &Value) -> Result<BytesMut, RequestError> {
        let mut response = self.try_once(path, body).await?;
        let mut text = BytesMut::new();
        loop {
            match tokio::time::timeout(RESPONSE_TIMEOUT, response.chunk()).await {
                Ok(Ok(Some(chunk))) => text.extend_from_slice(&chunk),
                Ok(Ok(None)) => return Ok(text),
                Ok(Err(error)) => return Err(RequestError::Lost(error.to_string())),
                Err(_) => return Err(RequestError::Lost("the response stalled".to_owned())),
            }
        }
    }

    /// The page of keys after `after`, or the first page. Revision 0 means the latest.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn page(&self, after: Option<&[u8]>, revision: u64) -> Result<EtcdPage, Error> {
        let from = after.map_or_else(|| OPEN.to_vec(), |key| [key, &[0]].concat());
        Ok(self.page_in(&from, OPEN, revision).await?.0)
    }

    /// The first page of a range, and the number of keys in the range.
    pub(super) async fn page_in(&self, from: &[u8], end: &[u8], revision: u64) -> Result<(EtcdPage, u64), Error> {
        let [from, end] = [from, end].map(|key| STANDARD.encode(key));
        let text = self.with_retries(async || {
            let mut limit = PAGE_KEYS;
            loop {
                let body = json!({ "key": from, "range_end": end, "limit": limit, "revision": revision });
                match self.fetch_body("/v3/kv/range", &body).await {
                    // Older gateways limit a response to 4 MiB, so retry with a smaller page.
                    Err(RequestError::Refused(StatusCode::TOO_MANY_REQUESTS, _)) if limit > 1 => limit /= 4,
                    done => return done,
                }
            }
        });
        let RangeReply { header, kvs, more, count } = serde_json::from_slice(&text.await?).map_err(unexpected)?;
        if header.revision.is_empty() {
            return Err(unexpected("it has no revision"));
        }
        let keys = kvs.iter().map(KeyValue::read).collect::<Result<_, _>>()?;
        Ok((EtcdPage { keys, revision: number(&header.revision)?, more }, number(&count)?))
    }

    /// The newest revision.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn revision(&self) -> Result<u64, Error> {
        // Counting a key that does not exist is cheap.
        let body = json!({ "key": STANDARD.encode(OPEN), "count_only": true });
        let RangeReply { header, .. } = self.request("/v3/kv/range", &body).await?;
        number(&header.revision)
    }

    /// Watches every change after a revision.
    #[must_use]
    pub fn changes(&self, after: u64) -> EtcdChanges {
        EtcdChanges { etcd: self.clone(), given: after, response: None, newly_leased: Vec::new() }
    }
}

impl EtcdChanges {
    /// The next changes, in order. Cancel safe.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Usage`] if etcd has compacted the history that is needed.
    pub async fn next(&mut self) -> Result<Vec<EtcdChange>, Error> {
        let mut is_token_new = false;
        loop {
            let Some((response, text)) = &mut self.response else {
                let open = STANDARD.encode(OPEN);
                let from = json!({
                    "key": open, "range_end": open, "start_revision": self.given + 1, "prev_kv": true, "fragment": true,
                });
                let body = json!({ "create_request": from });
                let response = self.etcd.with_retries(async || self.etcd.try_once("/v3/watch", &body).await).await?;
                self.response = Some((response, BytesMut::new()));
                continue;
            };
            if let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line = text.split_to(end + 1);
                let WatchReply { result, error } = serde_json::from_slice(&line).map_err(unexpected)?;
                if !error.is_null() {
                    // The watch ends after an error. The next request shows whether the error persists.
                    self.response = None;
                    tokio::time::sleep(TRY_PAUSE).await;
                    continue;
                }
                // For a watch, etcd reports an expired token in the stream, not with status 401.
                let is_expired = TOKEN_EXPIRED.iter().any(|reason| result.cancel_reason.contains(reason));
                if result.canceled && is_expired && self.etcd.user.is_some() && !is_token_new {
                    self.response = None;
                    self.etcd.sign_in().await?;
                    is_token_new = true;
                    continue;
                }
                is_token_new = false;
                if result.canceled {
                    let given = self.given;
                    let oldest = number(&result.compact_revision)?;
                    let reason = match oldest {
                        0 => format!("etcd cancelled the watch: {}", result.cancel_reason),
                        oldest => format!(
                            "etcd has compacted its history up to revision {oldest}, but the changes after {given} are \
                             needed; start the import again"
                        ),
                    };
                    return Err(Error::Usage(reason));
                }
                let Some(last) = result.events.last() else { continue };
                let given = number(&last.kv.mod_revision)?;
                let mut changes = Vec::new();
                self.newly_leased.clear();
                for event in &result.events {
                    let Some(change) = event.read()? else { continue };
                    if let EtcdChange::Delete(key) = &change
                        && event.r#type != "DELETE"
                    {
                        self.newly_leased.push(key.clone());
                    }
                    changes.push(change);
                }
                // If the connection breaks within a revision, the whole revision is requested again.
                self.given = if result.fragment { self.given } else { given };
                return Ok(changes);
            }
            match response.chunk().await {
                Ok(Some(chunk)) if text.len() + chunk.len() <= MESSAGE_BYTES_MAX => text.extend_from_slice(&chunk),
                Ok(Some(_)) => return Err(unexpected(format!("a message has more than {MESSAGE_BYTES_MAX} bytes"))),
                // The next watch repeats a message that arrived in part.
                Ok(None) | Err(_) => {
                    self.response = None;
                    tokio::time::sleep(TRY_PAUSE).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_a_negative_lease_id_is_leased() {
        let record: KeyValue = serde_json::from_str(r#"{"key": "YQ==", "lease": "-9223372036854775808"}"#).unwrap();
        assert!(record.read().unwrap().is_leased);
    }
}
