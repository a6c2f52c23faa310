//! A client for the JSON gateway of etcd 3.4 and later, used by imports.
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

use crate::client::{Error, http_client, root_cause};
use crate::tls::ClientTls;
use crate::types::redact_url;

/// Keys of a page. Each value may have 1.5 MiB, as etcd is set up.
const PAGE_KEYS: u64 = 200;

/// What etcd takes for the first of all keys as the beginning of a range, and for no end at its end.
const OPEN: &[u8] = &[0];

/// How long an answer may take, and the next piece of one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a request is sent that brings no answer, and the pause between.
const TRIES: u32 = 5;
const TRY_PAUSE: Duration = Duration::from_secs(1);

/// So much is told of an answer that is none.
const EXCERPT_CHARS_MAX: usize = 200;

/// The longest message of a watch.
const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// An etcd that answers.
#[derive(Clone)]
pub struct Etcd {
    http: reqwest::Client,
    url: String,
    /// By whom it is asked, if it asks who that is.
    user: Option<(String, String)>,
    token: Arc<Mutex<Option<HeaderValue>>>,
}

/// Without the password.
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
    /// Whether it ends with a lease.
    pub is_leased: bool,
}

/// What became of a key that has no lease. One that gets a lease is deleted in this sense; one that had one is nothing to tell of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EtcdChange {
    /// It was written.
    Put(Bytes, Bytes),
    /// It was deleted.
    Delete(Bytes),
}

/// Some keys, as they were at a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdPage {
    /// The keys, in order.
    pub keys: Vec<EtcdKey>,
    /// The newest revision when it was asked.
    pub revision: u64,
    /// Whether there are more.
    pub more: bool,
}

/// Changes as they come.
#[derive(Debug)]
pub struct EtcdChanges {
    etcd: Etcd,
    /// Everything up to this revision was given.
    pub given: u64,
    answer: Option<(reqwest::Response, BytesMut)>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Header {
    revision: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Stored {
    key: String,
    value: String,
    lease: String,
    mod_revision: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RangeReply {
    header: Header,
    kvs: Vec<Stored>,
    more: bool,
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
    kv: Stored,
    prev_kv: Option<Stored>,
}

impl Event {
    fn read(&self) -> Result<Option<EtcdChange>, Error> {
        let was_leased = match &self.prev_kv {
            Some(before) => number(&before.lease)? != 0,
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

/// Why a request brought nothing.
enum RequestError {
    Refused(StatusCode, String),
    Lost(String),
}

fn strange(why: impl std::fmt::Display) -> Error {
    Error::Integrity(format!("unexpected response for an etcd: {why}"))
}

fn number(text: &str) -> Result<u64, Error> {
    if text.is_empty() { Ok(0) } else { text.parse().map_err(|_| strange(format!("'{text}' is not a number"))) }
}

fn bytes(text: &str) -> Result<Bytes, Error> {
    STANDARD.decode(text).map(Bytes::from).map_err(strange)
}

impl Stored {
    fn read(&self) -> Result<EtcdKey, Error> {
        Ok(EtcdKey { key: bytes(&self.key)?, value: bytes(&self.value)?, is_leased: number(&self.lease)? != 0 })
    }
}

impl Etcd {
    /// Signs in, if a name and a password are given.
    ///
    /// # Errors
    /// [`Error`], also where something else answers there.
    pub async fn open(url: &str, tls: Option<ClientTls>, user: Option<(String, String)>) -> Result<Self, Error> {
        let url = url.trim_end_matches('/').to_owned();
        let http = http_client(tls, url.starts_with("https:"), http::HeaderMap::new())?;
        let etcd = Self { http, url, user, token: Arc::default() };
        etcd.sign_in().await?;
        Ok(etcd)
    }

    async fn sign_in(&self) -> Result<(), Error> {
        let Some((name, password)) = &self.user else { return Ok(()) };
        let path = "/v3/auth/authenticate";
        let answer = Box::pin(self.ask::<Value>(path, &json!({ "name": name, "password": password }))).await?;
        let mut token = HeaderValue::try_from(answer["token"].as_str().unwrap_or_default()).map_err(strange)?;
        token.set_sensitive(true);
        *self.token.lock() = Some(token);
        Ok(())
    }

    async fn try_once(&self, path: &str, body: &Value) -> Result<reqwest::Response, RequestError> {
        let mut request = self.http.post(format!("{}{path}", self.url)).body(body.to_string());
        if let Some(token) = self.token.lock().clone() {
            request = request.header(AUTHORIZATION, token);
        }
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, request.send()).await;
        let answer =
            answer.map_err(|_| RequestError::Lost(format!("no response within {} s", ANSWER_TIMEOUT.as_secs())))?;
        let answer = answer.map_err(|error| RequestError::Lost(root_cause(&error)))?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let text = answer.text().await.unwrap_or_default();
        let told: Option<Value> = serde_json::from_str(&text).ok();
        let told = told.as_ref().and_then(|told| told["message"].as_str().or(told["error"].as_str()));
        let excerpt: String =
            text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(EXCERPT_CHARS_MAX).collect();
        Err(RequestError::Refused(status, told.map_or(excerpt, str::to_owned)))
    }

    /// Does what takes an answer, again where it is lost, and after signing in anew where that has run out.
    async fn again<T>(&self, work: impl AsyncFn() -> Result<T, RequestError>) -> Result<T, Error> {
        let (mut last, mut signed_in) = (String::new(), false);
        for _ in 0..TRIES {
            match work().await {
                Ok(done) => return Ok(done),
                Err(RequestError::Refused(StatusCode::UNAUTHORIZED, _)) if self.user.is_some() && !signed_in => {
                    signed_in = true;
                    self.token.lock().take();
                    Box::pin(self.sign_in()).await?;
                    continue;
                }
                Err(RequestError::Refused(status, why)) if !status.is_server_error() => {
                    return Err(Error::Usage(format!("{}: {status}: {why}", redact_url(&self.url))));
                }
                Err(RequestError::Refused(status, why)) => last = format!("{}: {status}: {why}", redact_url(&self.url)),
                Err(RequestError::Lost(why)) => last = format!("{}: {why}", redact_url(&self.url)),
            }
            tokio::time::sleep(TRY_PAUSE).await;
        }
        Err(Error::Unavailable { attempts: TRIES, last, problem: None })
    }

    async fn ask<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, Error> {
        let text = self.again(async || self.whole(path, body).await).await?;
        serde_json::from_slice(&text).map_err(strange)
    }

    async fn whole(&self, path: &str, body: &Value) -> Result<BytesMut, RequestError> {
        let (mut answer, mut text) = (self.try_once(path, body).await?, BytesMut::new());
        loop {
            match tokio::time::timeout(ANSWER_TIMEOUT, answer.chunk()).await {
                Ok(Ok(Some(chunk))) => text.extend_from_slice(&chunk),
                Ok(Ok(None)) => return Ok(text),
                Ok(Err(error)) => return Err(RequestError::Lost(error.to_string())),
                Err(_) => return Err(RequestError::Lost("the response stalled".to_owned())),
            }
        }
    }

    /// The keys behind one, or the first of all, as they were at a revision, or are now.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn page(&self, behind: Option<&[u8]>, revision: u64) -> Result<EtcdPage, Error> {
        let from = behind.map_or_else(|| OPEN.to_vec(), |key| [key, &[0]].concat());
        let [from, open] = [&from[..], OPEN].map(|key| STANDARD.encode(key));
        let text = self.again(async || {
            let mut limit = PAGE_KEYS;
            loop {
                let body = json!({ "key": from, "range_end": open, "limit": limit, "revision": revision });
                match self.whole("/v3/kv/range", &body).await {
                    // Older gateways pass on 4 MiB at most.
                    Err(RequestError::Refused(StatusCode::TOO_MANY_REQUESTS, _)) if limit > 1 => limit /= 4,
                    done => return done,
                }
            }
        });
        let RangeReply { header, kvs, more } = serde_json::from_slice(&text.await?).map_err(strange)?;
        if header.revision.is_empty() {
            return Err(strange("it has no revision"));
        }
        let keys = kvs.iter().map(Stored::read).collect::<Result<_, _>>()?;
        Ok(EtcdPage { keys, revision: number(&header.revision)?, more })
    }

    /// The newest revision.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn revision(&self) -> Result<u64, Error> {
        // Of a key that nobody has, which costs nothing.
        let body = json!({ "key": STANDARD.encode(OPEN), "count_only": true });
        let RangeReply { header, .. } = self.ask("/v3/kv/range", &body).await?;
        number(&header.revision)
    }

    /// Every change behind a revision.
    #[must_use]
    pub fn changes(&self, behind: u64) -> EtcdChanges {
        EtcdChanges { etcd: self.clone(), given: behind, answer: None }
    }
}

impl EtcdChanges {
    /// The next changes, in order. Cancelled while it waits, it loses none.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Usage`] if etcd has given up the history that is needed.
    pub async fn next(&mut self) -> Result<Vec<EtcdChange>, Error> {
        loop {
            let Some((answer, text)) = &mut self.answer else {
                let open = STANDARD.encode(OPEN);
                let from = json!({
                    "key": open, "range_end": open, "start_revision": self.given + 1, "prev_kv": true, "fragment": true,
                });
                let body = json!({ "create_request": from });
                let answer = self.etcd.again(async || self.etcd.try_once("/v3/watch", &body).await).await?;
                self.answer = Some((answer, BytesMut::new()));
                continue;
            };
            if let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line = text.split_to(end + 1);
                let WatchReply { result, error } = serde_json::from_slice(&line).map_err(strange)?;
                if !error.is_null() {
                    // It ends with that; the next one tells whether it lasts.
                    self.answer = None;
                    tokio::time::sleep(TRY_PAUSE).await;
                    continue;
                }
                if result.canceled {
                    let (given, oldest) = (self.given, number(&result.compact_revision)?);
                    let why = match oldest {
                        0 => format!("etcd cancelled the watch: {}", result.cancel_reason),
                        oldest => format!(
                            "etcd has compacted its history up to revision {oldest}, but the changes after {given} are \
                             needed; start the import again"
                        ),
                    };
                    return Err(Error::Usage(why));
                }
                let Some(last) = result.events.last() else { continue };
                let given = number(&last.kv.mod_revision)?;
                let changes = result.events.iter().filter_map(|event| event.read().transpose());
                let changes = changes.collect::<Result<_, _>>()?;
                // Of a revision that came in part all comes again, if it breaks off here.
                self.given = if result.fragment { self.given } else { given };
                return Ok(changes);
            }
            match answer.chunk().await {
                Ok(Some(chunk)) if text.len() + chunk.len() <= MESSAGE_BYTES_MAX => text.extend_from_slice(&chunk),
                Ok(Some(_)) => return Err(strange(format!("a message has more than {MESSAGE_BYTES_MAX} bytes"))),
                // What had come of a message comes again, whole.
                Ok(None) | Err(_) => {
                    self.answer = None;
                    tokio::time::sleep(TRY_PAUSE).await;
                }
            }
        }
    }
}
