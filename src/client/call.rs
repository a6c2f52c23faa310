//! Retries of one call across the endpoints.
//!
//! A write is sent again only if the previous attempt certainly changed nothing, or if it has an idempotency key.
//! Attempts are limited by [`ATTEMPTS_MAX`] and the deadline. There is exponential backoff with jitter between rounds
//! over all endpoints.

use std::fmt;
use std::time::Duration;

use backon::BackoffBuilder;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::credentials::Credentials;
use super::{Client, Error, Response};
use crate::clock::{self, Instant};
use crate::net::http_resolver;
use crate::tls;
use crate::types::Revision;
use crate::types::units::format_duration;
use crate::wire::{Code, OutcomeKind, Problem, Reason};

/// The most attempts of one call.
pub(super) const ATTEMPTS_MAX: u32 = 100;

/// The wait before the second round over the endpoints; doubles from round to round, plus jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The longest wait between two rounds.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long the client waits beyond the server's timeout, so that the server's own timeout error can arrive.
const RESPONSE_GRACE: Duration = Duration::from_millis(250);

/// The longest timeout that a node accepts for one request.
const SERVER_TIME_MAX: Duration = Duration::from_secs(60);

/// The minimum timeout of one attempt of a read, before another endpoint is tried.
const READ_ATTEMPT_MIN: Duration = Duration::from_millis(500);

/// The time that each endpoint gets in the first round of an urgent call.
const URGENT_ATTEMPT_MAX: Duration = Duration::from_secs(1);

/// The largest response that is read into memory. It is twice the limit that a node keeps to.
const RESPONSE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The most characters of a non-Quorate response that an error quotes.
const EXCERPT_CHARS_MAX: usize = 120;

/// The start of the error message for a non-Quorate response.
pub(super) const FOREIGN_RESPONSE: &str = "the response is not from Quorate";

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The server-side timeout, in whole milliseconds with the unit: `1500ms`.
const TIMEOUT_HEADER: HeaderName = HeaderName::from_static("quorate-timeout");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
pub(super) const REVISION_HEADER: HeaderName = HeaderName::from_static("quorate-revision");
const STALENESS_HEADER: HeaderName = HeaderName::from_static("quorate-staleness-ms");

/// The effect of a request, which decides whether it is safe to retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Effect {
    /// Changes nothing.
    #[default]
    Read,
    /// May change something.
    Write,
    /// May change something, but only once, however often it is sent.
    Once,
}

/// A request and its retry policy.
#[derive(Debug, Clone, Default)]
pub(super) struct Call {
    pub(super) effect: Effect,
    pub(super) method: Method,
    /// Path and query, encoded.
    pub(super) target: String,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) body: Bytes,
    pub(super) timeout: Option<Duration>,
    /// If not zero, a node may work on the request for as long as it responds to probes. The call's timeout then only
    /// limits the time to reach a node, and a lost attempt is retried within this time.
    pub(super) work_timeout: Duration,
    /// Whether `key_not_found` is a normal result instead of an error.
    pub(super) may_be_absent: bool,
    /// Whether the cluster accepts an idempotency key for this request.
    pub(super) takes_idempotency_key: bool,
    /// Whether a conflict (409) fails the call at once, even if it is retryable.
    pub(super) fails_on_conflict: bool,
    /// Whether the first round gives each endpoint only a short timeout. Only for calls that are safe to repeat.
    pub(super) is_urgent: bool,
}

/// A successful response. Its body is either in `body`, or still to be read from `stream`.
#[derive(Debug)]
pub(super) struct Reply {
    /// Whether the key does not exist. The body must then be ignored.
    pub(super) absent: bool,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    stream: Option<reqwest::Response>,
}

/// Why one attempt failed.
#[derive(Debug)]
enum AttemptError {
    /// The request was not sent, because no connection was established.
    Unsent(String),
    /// The TLS handshake failed because of the client certificate, so the request was not processed.
    CertificateRejected(&'static str),
    /// The request may have been sent, but no complete response arrived.
    Lost(String),
    /// A problem document and its `Retry-After`.
    Problem(Box<Problem>, Option<Duration>),
    /// A response that is not from a Quorate node, but for example from a proxy.
    Foreign(StatusCode, String),
}

impl AttemptError {
    fn of_transport(error: &reqwest::Error) -> Self {
        match tls::certificate_rejection(error) {
            Some(why) => Self::CertificateRejected(why),
            None if error.is_connect() || error.is_builder() => Self::Unsent(root_cause(error)),
            None => Self::Lost(format!("the connection broke: {}", root_cause(error))),
        }
    }

    /// How informative the error is. Across endpoints, a call reports the error with the highest rank.
    fn rank(&self) -> u8 {
        match self {
            Self::Unsent(_) | Self::Lost(_) => 0,
            Self::CertificateRejected(_) | Self::Foreign(..) => 1,
            Self::Problem(..) => 2,
        }
    }

    /// Whether a write may have been applied.
    fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Unsent(_) | Self::CertificateRejected(_) => false,
            Self::Lost(_) => true,
            Self::Problem(problem, _) => problem.outcome == OutcomeKind::Unknown,
            Self::Foreign(status, _) => !status.is_client_error(),
        }
    }

    /// Whether the credentials were rejected, and nothing was changed.
    fn is_unauthenticated(&self) -> bool {
        let Self::Problem(problem, _) = self else { return false };
        problem.code == Code::Unauthenticated && !matches!(problem.outcome, OutcomeKind::Unknown | OutcomeKind::Applied)
    }

    fn problem(&self) -> Option<Box<Problem>> {
        if let Self::Problem(problem, _) = self { Some(problem.clone()) } else { None }
    }
}

/// Whether this rejection proves that no earlier attempt with the same idempotency key was applied. That holds for a
/// failed precondition or a missing key, because the cluster stores those responses.
fn is_final_outcome(problem: &Problem) -> bool {
    matches!(problem.code, Code::PreconditionFailed | Code::KeyNotFound)
}

impl fmt::Display for AttemptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsent(why) | Self::Lost(why) => f.write_str(why),
            Self::CertificateRejected(why) => f.write_str(why),
            Self::Problem(problem, _) => f.write_str(&problem.detail),
            Self::Foreign(status, excerpt) => {
                write!(f, "{FOREIGN_RESPONSE}: status {}, '{excerpt}'", status.as_u16())
            }
        }
    }
}

impl Call {
    pub(super) fn read(method: Method, target: String) -> Self {
        Self { method, target, ..Self::default() }
    }

    pub(super) fn write(method: Method, target: String) -> Self {
        Self { effect: Effect::Write, ..Self::read(method, target) }
    }

    pub(super) fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub(super) fn body(mut self, body: Bytes) -> Self {
        self.body = body;
        self
    }

    pub(super) fn json(self, body: &impl Serialize) -> Result<Self, Error> {
        let body = serde_json::to_vec(body).map_err(|error| Error::Usage(error.to_string()))?;
        Ok(self.header(header::CONTENT_TYPE, JSON).body(body.into()))
    }

    /// Appends encoded parameters to the query.
    pub(super) fn query(mut self, parameters: &[String]) -> Self {
        for parameter in parameters {
            self.target.push(if self.target.contains('?') { '&' } else { '?' });
            self.target.push_str(parameter);
        }
        self
    }

    pub(super) fn may_be_absent(mut self) -> Self {
        self.may_be_absent = true;
        self
    }

    pub(super) fn idempotent(mut self, takes_idempotency_key: bool) -> Self {
        self.takes_idempotency_key = takes_idempotency_key;
        self
    }

    pub(super) fn fails_on_conflict(mut self) -> Self {
        self.fails_on_conflict = true;
        self
    }

    pub(super) fn urgent(mut self) -> Self {
        self.is_urgent = true;
        self
    }

    pub(super) fn timeout(mut self, timeout: Option<Duration>) -> Self {
        self.timeout = timeout;
        self
    }

    pub(super) fn work_timeout(mut self, work_timeout: Duration) -> Self {
        self.work_timeout = work_timeout;
        self
    }
}

impl Client {
    /// Makes the call and reads the whole response body.
    pub(super) async fn call(&self, call: Call) -> Result<Reply, Error> {
        self.attempts(&call, true).await
    }

    /// Makes the call and returns the response, for the caller to stream its body.
    pub(super) async fn open(&self, call: Call) -> Result<(HeaderMap, reqwest::Response), Error> {
        let response = self.attempts(&call, false).await?;
        match response.stream {
            Some(stream) => Ok((response.headers, stream)),
            None => unreachable!("an attempt that does not collect the body leaves the stream"),
        }
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> Result<reqwest::Response, AttemptError> {
        let failed = |error| AttemptError::of_transport(&error);
        match &self.inner.network {
            None => request.send().await.map_err(failed),
            Some(network) => network.0(request.build().map_err(failed)?).await.map_err(AttemptError::Lost),
        }
    }

    async fn attempts(&self, call: &Call, collect: bool) -> Result<Reply, Error> {
        if call.takes_idempotency_key && self.inner.retry_writes {
            let name = format!("{:016x}{:016x}", rand::random::<u64>(), rand::random::<u64>());
            let name = HeaderValue::try_from(name).map_err(|error| Error::Usage(error.to_string()))?;
            let with_key = Call { effect: Effect::Once, ..call.clone() }.header(IDEMPOTENCY_KEY, name);
            match self.retry_loop(&with_key, collect).await {
                // Nothing was applied, or the error would be `OutcomeUnknown`. It is safe to retry without the
                // idempotency key.
                Err(Error::Refused(problem)) if problem.reason == Some(Reason::StoredResponseTooLarge) => {}
                done => return done.map_err(|error| self.explain_empty_secret(call, error)),
            }
        }
        self.retry_loop(call, collect).await.map_err(|error| self.explain_empty_secret(call, error))
    }

    async fn retry_loop(&self, call: &Call, collect: bool) -> Result<Reply, Error> {
        let now = clock::now();
        let timeout = call.timeout.unwrap_or(self.inner.timeout);
        let mut deadline = now + timeout;
        let end = now + timeout.max(call.work_timeout);
        let endpoints = &self.inner.endpoints;
        let mut waits = backoff();
        let first = endpoints.preferred();
        let mut authorization = self.authorization(call).await;
        let mut attempts = 0;
        let mut rejections = 0;
        let mut unknown = None;
        let mut reported: Option<(&str, AttemptError)> = None;
        loop {
            let index = first + attempts as usize;
            let endpoint = endpoints.at(index);
            attempts += 1;
            let began = clock::now();
            let failure = match self.attempt(call, authorization.as_ref(), (endpoint, attempts), end, collect).await {
                Ok(response) => {
                    endpoints.prefer(index);
                    self.inner.credentials.iter().for_each(Credentials::mark_accepted);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            // During the rotation of a CA, another node may accept the certificate.
            rejections = if matches!(failure, AttemptError::CertificateRejected(_)) { rejections + 1 } else { 0 };
            if rejections == endpoints.len() && unknown.is_none() {
                return Err(unauthenticated(format!("{endpoint}: {failure}")));
            }
            // Don't renew credentials after an unknown outcome. Idempotency keys are per user, so a retry as another
            // user could apply the write twice.
            let may_renew = unknown.is_none() && failure.is_unauthenticated() && attempts < ATTEMPTS_MAX;
            if may_renew
                && let Some(renewed) = Box::pin(self.renew_authorization(call, authorization.as_ref(), end)).await
            {
                authorization = Some(renewed);
                continue;
            }
            if call.fails_on_conflict
                && let AttemptError::Problem(problem, _) = &failure
                && problem.status == StatusCode::CONFLICT.as_u16()
            {
                return Err(Error::Refused(problem.clone()));
            }
            let pause = match retry_delay(call.effect, endpoint, &failure, attempts) {
                Ok(pause) => pause,
                Err(Error::Refused(problem)) if unknown.is_some() && !is_final_outcome(&problem) => {
                    let (why, problem) = unknown.unwrap_or_default();
                    return Err(Error::OutcomeUnknown { why, problem });
                }
                Err(error) => return Err(error),
            };
            if call.effect == Effect::Once && failure.is_outcome_unknown() {
                unknown = Some((format!("{endpoint}: {failure}"), failure.problem()));
            }
            if matches!(failure, AttemptError::Lost(_)) && !call.work_timeout.is_zero() {
                // The node was reached and was working, so this attempt does not count against the timeout.
                deadline = (deadline + (clock::now() - began)).min(end);
            }
            // Back off only after a whole round over the endpoints: the failure is probably that of a single node.
            let round_is_over = (attempts as usize).is_multiple_of(endpoints.len());
            let wait = if round_is_over { waits.next().unwrap_or(BACKOFF_MAX).max(pause) } else { Duration::ZERO };
            // Prefer to report the error of a node that responded over that of a node that is down.
            let is_better = |(other, known): &(&str, AttemptError)| *other != endpoint && known.rank() > failure.rank();
            let best = reported.take().filter(is_better).unwrap_or((endpoint, failure));
            let (endpoint, failure) = reported.insert(best);
            if attempts >= self.inner.attempts_max || clock::now() + wait >= deadline {
                // An earlier attempt may have applied the write, whatever error the last one got.
                let unknown = unknown.map(|(why, problem)| Error::OutcomeUnknown { why, problem });
                return Err(unknown.unwrap_or_else(|| unavailable(endpoint, failure, attempts)));
            }
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Whether a node responds at all, with any status.
    async fn responds(&self, endpoint: &str) -> bool {
        let probe = self.send(self.inner.http.get(format!("{endpoint}/healthz")));
        matches!(tokio::time::timeout(self.inner.timeout, probe).await, Ok(Ok(_)))
    }

    /// Whether a node can serve linearizable reads, and its revision; `None` if it does not respond in time.
    pub(super) async fn readiness(&self, endpoint: &str, timeout: Duration) -> Option<(bool, u64)> {
        let request = self.inner.http.get(format!("{endpoint}/readyz"));
        let probe = self.send(request.header(TIMEOUT_HEADER, format!("{}ms", timeout.as_millis().max(1))));
        let response = tokio::time::timeout(timeout + RESPONSE_GRACE, probe).await.ok()?.ok()?;
        Some((response.status().is_success(), number(response.headers(), REVISION_HEADER.as_str())?))
    }

    /// Sends the request once. Attempts are numbered from 1.
    async fn attempt(
        &self,
        call: &Call,
        authorization: Option<&HeaderValue>,
        (endpoint, attempt): (&str, u32),
        until: Instant,
        collect: bool,
    ) -> Result<Reply, AttemptError> {
        // With several endpoints, the connect timeout moves on to the next one, and the lookup continues.
        if self.inner.endpoints.len() == 1 && self.inner.network.is_none() {
            let prepared = Box::pin(tokio::time::timeout_at(until, http_resolver::prepare(endpoint))).await;
            let prepared = prepared.map_err(|_| AttemptError::Unsent("no name server responded in time".into()))?;
            prepared.map_err(|error| AttemptError::Unsent(error.to_string()))?;
        }
        let left = until.saturating_duration_since(clock::now());
        let budget = match call.effect {
            // A write that was sent must be waited for: giving up on it early would only make its outcome unknown.
            Effect::Write => left,
            // Keep half of the time for a retry, which learns the outcome.
            Effect::Once => READ_ATTEMPT_MIN.max(left / 2).min(left),
            // Keep half of the time to try another node if this one does not respond.
            Effect::Read if self.inner.endpoints.len() > 1 => left.min(READ_ATTEMPT_MIN.max(left / 2)),
            Effect::Read => left,
        };
        let endpoints = self.inner.endpoints.len();
        let is_last = attempt >= self.inner.attempts_max;
        let is_brief = call.is_urgent && !is_last && endpoints > 1 && attempt as usize <= endpoints;
        let budget = budget.min(if is_brief { URGENT_ATTEMPT_MAX } else { SERVER_TIME_MAX });
        let mut attempt_deadline = clock::now() + budget + RESPONSE_GRACE;
        let mut request = self.inner.http.request(call.method.clone(), format!("{endpoint}{}", call.target));
        if call.work_timeout.is_zero() {
            request = request.header(TIMEOUT_HEADER, format!("{}ms", budget.as_millis().max(1)));
        }
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        for (name, value) in &call.headers {
            request = request.header(name, value);
        }
        if !call.body.is_empty() || call.method == Method::PUT || call.method == Method::POST {
            request = request.body(call.body.clone());
        }
        let mut sending = std::pin::pin!(self.send(request));
        let response = loop {
            if let Ok(response) = tokio::time::timeout_at(attempt_deadline, &mut sending).await {
                break response?;
            }
            if call.work_timeout.is_zero() || !Box::pin(self.responds(endpoint)).await {
                let waited = format_duration(truncate_to_millis(budget));
                return Err(AttemptError::Lost(format!("no answer within {waited}")));
            }
            attempt_deadline = clock::now() + SERVER_TIME_MAX;
        };
        let status = response.status();
        let headers = response.headers().clone();
        if status.is_success() && !collect {
            return Ok(Reply { absent: false, headers, body: Bytes::new(), stream: Some(response) });
        }
        let body = match tokio::time::timeout_at(attempt_deadline, read_body(response)).await {
            Ok(body) => body?,
            Err(_) => return Err(AttemptError::Lost("the response was not complete within the timeout".to_owned())),
        };
        // A node always sends its revision. A success without it comes from another server at that address.
        if status.is_success() && headers.contains_key(REVISION_HEADER) {
            return Ok(Reply { absent: false, headers, body, stream: None });
        }
        match problem_of(status, &headers, &body) {
            AttemptError::Problem(problem, _) if call.may_be_absent && problem.code == Code::KeyNotFound => {
                Ok(Reply { absent: true, headers, body, stream: None })
            }
            failure => Err(failure),
        }
    }
}

/// The waits between rounds over the endpoints.
fn backoff() -> backon::ExponentialBackoff {
    let builder = backon::ExponentialBuilder::new().with_min_delay(BACKOFF_MIN).with_max_delay(BACKOFF_MAX);
    builder.without_max_times().with_jitter().with_jitter_seed(crate::host::random()).build()
}

/// The minimum delay before the call is retried after this failure, or the final error if it must not be retried.
fn retry_delay(effect: Effect, endpoint: &str, failure: &AttemptError, attempts: u32) -> Result<Duration, Error> {
    let unknown = |problem| Error::OutcomeUnknown { why: format!("{endpoint}: {failure}"), problem };
    match (effect, failure) {
        (_, AttemptError::Unsent(_) | AttemptError::CertificateRejected(_))
        | (Effect::Read | Effect::Once, AttemptError::Lost(_)) => Ok(Duration::ZERO),
        (Effect::Once, AttemptError::Problem(problem, pause)) if problem.outcome == OutcomeKind::Unknown => {
            Ok(pause.unwrap_or_default())
        }
        (Effect::Write, AttemptError::Lost(_)) => Err(unknown(None)),
        (Effect::Write, AttemptError::Problem(problem, _)) if problem.outcome == OutcomeKind::Unknown => {
            Err(unknown(Some(problem.clone())))
        }
        (_, AttemptError::Problem(problem, _)) if problem.outcome == OutcomeKind::Applied => {
            Err(Error::Incomplete(problem.clone()))
        }
        (_, AttemptError::Problem(problem, pause)) if problem.retryable => Ok(pause.unwrap_or_default()),
        (_, AttemptError::Problem(problem, _)) if problem.code == Code::Internal => {
            Err(unavailable(endpoint, failure, attempts))
        }
        (_, AttemptError::Problem(problem, _)) => Err(Error::Refused(problem.clone())),
        (Effect::Read | Effect::Once, AttemptError::Foreign(status, _)) if status.is_server_error() => {
            Ok(Duration::ZERO)
        }
        // A proxy that rejected the request with a 4xx status did not forward it.
        (_, AttemptError::Foreign(status, _)) if effect == Effect::Read || status.is_client_error() => {
            Err(unavailable(endpoint, failure, attempts))
        }
        (_, AttemptError::Foreign(..)) => Err(unknown(None)),
    }
}

/// The refusal for a client that could not authenticate in the TLS handshake, where no problem document can be sent.
fn unauthenticated(detail: String) -> Error {
    Error::Refused(Box::new(Problem::new(
        StatusCode::UNAUTHORIZED.as_u16(),
        Code::Unauthenticated,
        detail,
        String::new(),
    )))
}

fn unavailable(endpoint: &str, failure: &AttemptError, attempts: u32) -> Error {
    let problem = match failure {
        AttemptError::Problem(problem, _) => Some(problem.clone()),
        _ => None,
    };
    Error::Unavailable { attempts, last: format!("{endpoint}: {failure}"), problem }
}

/// Reads the body into memory, up to [`RESPONSE_BYTES_MAX`].
async fn read_body(mut response: reqwest::Response) -> Result<Bytes, AttemptError> {
    let mut body = BytesMut::new();
    loop {
        match response.chunk().await {
            Ok(Some(chunk)) if body.len() + chunk.len() > RESPONSE_BYTES_MAX => {
                return Err(AttemptError::Lost(format!("the response has more than {RESPONSE_BYTES_MAX} bytes")));
            }
            Ok(Some(chunk)) => body.extend_from_slice(&chunk),
            Ok(None) => return Ok(body.freeze()),
            Err(error) => {
                return Err(AttemptError::Lost(format!("the response was interrupted: {}", root_cause(&error))));
            }
        }
    }
}

fn problem_of(status: StatusCode, headers: &HeaderMap, body: &Bytes) -> AttemptError {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => {
            let retry_after = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            AttemptError::Problem(Box::new(problem), retry_after.map(Duration::from_secs))
        }
        Err(_) => {
            let text = String::from_utf8_lossy(body);
            let excerpt = text.split_whitespace().collect::<Vec<_>>().join(" ");
            AttemptError::Foreign(status, excerpt.chars().take(EXCERPT_CHARS_MAX).collect())
        }
    }
}

/// The innermost cause of an error, without the layers around it.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    tls::explain(cause).unwrap_or_else(|| cause.to_string())
}

fn truncate_to_millis(duration: Duration) -> Duration {
    Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a numeric header, which may be quoted like an `ETag`.
pub(super) fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.trim_matches('"').parse().ok()
}

impl Reply {
    /// Wraps `value` with the revision and the staleness from the headers.
    pub(super) fn response<T>(&self, value: T) -> Response<T> {
        Response {
            value,
            revision: Revision::new(number(&self.headers, REVISION_HEADER.as_str()).unwrap_or_default()),
            staleness: number(&self.headers, STALENESS_HEADER.as_str()).map(Duration::from_millis),
        }
    }

    /// Parses the body as JSON. Even if that fails, a write has been applied.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<Response<T>, Error> {
        let value = serde_json::from_slice(&self.body)
            .map_err(|error| Error::Integrity(format!("the cluster's response can't be parsed: {error}")))?;
        Ok(self.response(value))
    }
}
