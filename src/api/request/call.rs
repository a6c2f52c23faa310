//! The state of one request: its head, its deadline, and the headers of its response.
//!
//! [`Call::finish`] sets the headers that every response carries.

use std::sync::OnceLock;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use http_body::Body as _;
use xxhash_rust::xxh3::Xxh3;

use super::freshness;
use super::precondition::{Form, etag};
use super::query::{Query, shown};
use crate::api::context::Api;
use crate::api::response::problem::{Failure, HttpError};
use crate::clock::Instant;
use crate::node::{Consistency, WriteError};
use crate::service::{Caller, Freshness, Permit, Request, ResponseBudget, ServiceError, TIMEOUT_MAX, Write};
use crate::state::{KeySpan, OpReply, Permission, RequestId, StateView, Txn, TxnReply};
use crate::types::Revision;
use crate::types::units::format_duration;
use crate::wire::{Invalid, LeaderHint, Problem};

pub(super) const REVISION: HeaderName = HeaderName::from_static("quorate-revision");
const STALENESS: HeaderName = HeaderName::from_static("quorate-staleness-ms");
const TIMEOUT: HeaderName = HeaderName::from_static("quorate-timeout");
const DETAILS: HeaderName = HeaderName::from_static("quorate-details");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const PREFER: HeaderName = HeaderName::from_static("prefer");

/// The `WWW-Authenticate` header of a 401 response: the supported authentication schemes.
const CHALLENGE: HeaderValue =
    HeaderValue::from_static("Bearer realm=\"quorate\", Basic realm=\"quorate\", charset=\"UTF-8\"");

/// For the console's requests, which carry `X-Requested-With`: `Basic` would make the browser open its own password
/// box.
const BEARER_CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer realm=\"quorate\"");

const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");
pub(in crate::api) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The query parameter that sets the durability of a write.
pub(in crate::api) const DURABILITY: &str = "durability";

const IDEMPOTENCY_KEY_CHARS_MAX: usize = 128;

/// The longest `X-Request-Id` that is accepted from a client. A longer one is replaced.
const REQUEST_ID_CHARS_MAX: usize = 128;

/// A request without its body, and the values collected for the headers of its response.
pub(in crate::api) struct Call {
    pub(in crate::api) head: Parts,
    pub(in crate::api) caller: Caller,
    /// The revision in `Quorate-Revision`; the node's newest by default.
    pub(in crate::api) revision: Option<Revision>,
    /// The bound on the age of the data, if the response must report one. `Some(None)` means that no bound is proven.
    pub(in crate::api) staleness: Option<Option<Duration>>,
    /// Whether the response to a write waits until the write is archived off-site.
    pub(in crate::api) offsite: bool,
    /// The consistency of a read.
    pub(in crate::api) consistency: Option<&'static str>,
    /// The client's own id, or the one that was generated for a problem document.
    pub(in crate::api) request_id: Option<HeaderValue>,
    pub(in crate::api) idempotency_key: Option<RequestId>,
    /// Counts the request against the in-flight limit.
    pub(in crate::api) permit: Option<Permit>,
    /// The body of an admin request, for the audit record.
    pub(in crate::api) admin_body: OnceLock<Bytes>,
    /// See [`Self::budget`].
    pub(in crate::api) budget: OnceLock<ResponseBudget>,
}

impl Call {
    pub(in crate::api) fn new(head: Parts) -> Self {
        let is_valid = |id: &&HeaderValue| {
            (1..=REQUEST_ID_CHARS_MAX).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic)
        };
        let request_id = head.headers.get(&REQUEST_ID).filter(is_valid).cloned();
        Self {
            head,
            caller: Caller::default(),
            revision: None,
            staleness: None,
            offsite: false,
            consistency: None,
            request_id,
            idempotency_key: None,
            permit: None,
            admin_body: OnceLock::new(),
            budget: OnceLock::new(),
        }
    }

    pub(in crate::api) fn headers(&self) -> &HeaderMap {
        &self.head.headers
    }

    pub(in crate::api) fn query(&self, allowed: &'static [&'static str]) -> Result<Query<'_>, Invalid> {
        Query::parse(self.head.uri.query(), allowed)
    }

    /// Parses the query of a write, and records its [`DURABILITY`].
    pub(in crate::api) fn note_durability(&mut self, allowed: &'static [&'static str]) -> Result<(), Invalid> {
        self.offsite = match self.query(allowed)?.text(DURABILITY)? {
            None | Some("quorum") => false,
            Some("offsite") => true,
            Some(other) => {
                return Err(Invalid::request(format!(
                    "the query parameter \"{DURABILITY}\" is \"{}\"; it must be quorum (the default) or offsite",
                    shown(other.as_bytes())
                )));
            }
        };
        Ok(())
    }

    /// The deadline if the caller's timeout starts now.
    pub(in crate::api) fn deadline(&self, api: &Api) -> Result<Instant, Invalid> {
        Ok(api.service().deadline(self.timeout()?))
    }

    /// Wraps an operation with the caller and the deadline, for the service.
    pub(in crate::api) fn request<O>(&self, api: &Api, operation: O) -> Result<Request<O>, Invalid> {
        Ok(Request { caller: self.caller.clone(), deadline: self.deadline(api)?, operation })
    }

    /// The timeout in `Quorate-Timeout`, if any.
    pub(in crate::api) fn timeout(&self) -> Result<Option<Duration>, Invalid> {
        let mut values = self.headers().get_all(&TIMEOUT).iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            return Err(Invalid::request("the header quorate-timeout is given twice"));
        }
        let parsed = value.to_str().ok().and_then(|text| crate::types::units::parse_duration(text).ok());
        parsed.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX).map(Some).ok_or_else(|| {
            Invalid::request(format!(
                "the header quorate-timeout is \"{}\"; it must be a duration such as 5s or 500ms, at most {}",
                shown(value.as_bytes()),
                format_duration(TIMEOUT_MAX)
            ))
        })
    }

    /// Whether the client asked for this preference (RFC 7240).
    pub(in crate::api) fn prefers(&self, preference: &str) -> bool {
        let lines = self.headers().get_all(&PREFER).iter().filter_map(|line| line.to_str().ok());
        lines.flat_map(|line| line.split(',')).any(|one| one.trim().eq_ignore_ascii_case(preference))
    }

    /// The query of a request that takes no idempotency key, such as an admin request, which is idempotent by itself.
    pub(in crate::api) fn plain_query(&self, allowed: &'static [&'static str]) -> Result<Query<'_>, Invalid> {
        let query = self.query(allowed)?;
        match self.headers().contains_key(&IDEMPOTENCY_KEY) {
            true => Err(Invalid::request(
                "the header idempotency-key is supported only for writes of keys, transactions and leases; remove it",
            )),
            false => Ok(query),
        }
    }

    /// Records the idempotency key, if there is one, with a fingerprint of the method, target, preconditions and body.
    pub(in crate::api) fn note_idempotency_key(&mut self, body: &[u8]) -> Result<(), Invalid> {
        let mut names = self.headers().get_all(&IDEMPOTENCY_KEY).iter();
        let Some(name) = names.next() else { return Ok(()) };
        if names.next().is_some() {
            return Err(Invalid::request("the header idempotency-key is given twice"));
        }
        let has_valid_length = |name: &&str| (1..=IDEMPOTENCY_KEY_CHARS_MAX).contains(&name.len());
        let name = name.to_str().ok().map(|name| name.trim_matches('"')).filter(has_valid_length).ok_or_else(|| {
            Invalid::request(format!(
                "the header idempotency-key must have 1 to {IDEMPOTENCY_KEY_CHARS_MAX} ASCII characters"
            ))
        })?;
        let mut digest = Xxh3::new();
        let target = self.head.uri.path_and_query().map_or("", |target| target.as_str());
        let conditions = [header::IF_MATCH, header::IF_NONE_MATCH].map(|name| self.headers().get(name));
        let conditions = conditions.map(|value| value.map_or(&b""[..], HeaderValue::as_bytes));
        for part in [self.head.method.as_str().as_bytes(), target.as_bytes(), conditions[0], conditions[1], body] {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        self.idempotency_key = Some(RequestId::new(name, digest.digest128()));
        Ok(())
    }

    /// The request id for logs and problem documents: the client's, or a generated one.
    fn request_id(&mut self) -> HeaderValue {
        self.request_id
            .get_or_insert_with(|| {
                let generated = format!("{:016x}", rand::random::<u64>());
                HeaderValue::try_from(generated).unwrap_or(HeaderValue::from_static("-"))
            })
            .clone()
    }

    /// A redirect to the leader, if the client sent `Prefer: redirect` and another node is the leader.
    pub(in crate::api) fn redirect(&self, api: &Api) -> Option<Response> {
        if !self.prefers("redirect") {
            return None;
        }
        let leader = api.service().monitoring.other_leader().filter(|leader| !leader.client_url.is_empty())?;
        let path = self.head.uri.path_and_query().map_or("/", |path| path.as_str());
        let location = format!("{}{path}", leader.client_url.trim_end_matches('/'));
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(header::LOCATION, HeaderValue::from_bytes(location.as_bytes()).ok()?);
        Some(response)
    }

    /// Turns a failure into its problem document, and sets the headers that every response carries.
    pub(in crate::api) fn finish(
        &mut self,
        api: &Api,
        result: Result<Response, Failure>,
    ) -> (Response, Option<Failure>) {
        let (mut response, failure) = match result {
            Ok(response) => (response, None),
            Err(failure) => (self.problem(api, &failure), Some(failure)),
        };
        let details = self.headers().get(&DETAILS).is_some_and(|value| value.as_bytes() == b"1");
        let is_unauthenticated = response.status() == StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        let revision = self.revision.unwrap_or_else(|| api.service().revision());
        headers.insert(REVISION, HeaderValue::from(revision.get()));
        if let Some(proven) = self.staleness {
            let unknown = HeaderValue::from_static("unknown");
            // Rounded up, so that the reported bound holds.
            let millis = |age: Duration| HeaderValue::from(age.as_micros().div_ceil(1_000).min(u64::MAX.into()) as u64);
            headers.insert(STALENESS, proven.map_or(unknown, millis));
        }
        if let Some(id) = &self.request_id {
            headers.insert(REQUEST_ID, id.clone());
        }
        if self.head.method == Method::GET {
            // Otherwise a browser runs a value that a foreign page loads as a script.
            headers.insert(header::X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
        }
        if is_unauthenticated {
            let is_from_page = self.head.headers.contains_key("x-requested-with");
            headers.insert(header::WWW_AUTHENTICATE, if is_from_page { BEARER_CHALLENGE } else { CHALLENGE });
        }
        if details {
            self.details(api, headers);
        }
        if self.head.method == Method::HEAD {
            leave_out_body(&mut response);
        }
        (response, failure)
    }

    fn details(&self, api: &Api, headers: &mut HeaderMap) {
        let Some(status) = api.service().monitoring.response_details(&self.caller) else { return };
        let mut set = |name: &'static str, value: HeaderValue| headers.insert(HeaderName::from_static(name), value);
        set("quorate-term", status.term.get().into());
        set("quorate-cluster", status.cluster_id.get().into());
        set("quorate-consistency", HeaderValue::from_static(self.consistency.unwrap_or("linearizable")));
        if let Ok(name) = HeaderValue::from_bytes(status.member.name.as_bytes()) {
            set("quorate-served-by", name);
        }
        let leader = status.leader.map_or_else(|| "none".to_owned(), |(_, leader)| leader.name);
        if let Ok(name) = HeaderValue::from_bytes(leader.as_bytes()) {
            set("quorate-leader", name);
        }
    }

    fn problem(&mut self, api: &Api, failure: &Failure) -> Response {
        let class = failure.class();
        let unavailable = matches!(class.status.as_u16(), 429 | 503 | 504);
        let leader = unavailable.then(|| api.service().monitoring.leader()).flatten();
        let leader =
            leader.map(|(id, member)| LeaderHint { id: id.get(), name: member.name, client_url: member.client_url });
        let problem = Problem { leader, ..failure.problem(self.request_id().to_str().unwrap_or_default().to_owned()) };
        let mut response = json(class.status, &problem).unwrap_or_else(|_| Response::new(Body::empty()));
        *response.status_mut() = class.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, PROBLEM_JSON);
        if let Some(after) = class.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(after.as_millis().div_ceil(1_000).max(1) as u64));
        }
        match failure {
            Failure::Http(HttpError::PreconditionFailed { current: Some(current), .. }) => {
                headers.insert(header::ETAG, etag(*current, Form::Value));
            }
            Failure::Http(HttpError::MethodNotAllowed { allowed, .. }) => {
                headers.insert(header::ALLOW, HeaderValue::from_static(allowed));
            }
            _ => {}
        }
        response
    }

    /// Proposes a transaction. `bytes` is the size of the request, for the adaptive write limit.
    pub(in crate::api) async fn write(&mut self, api: &Api, txn: Txn, bytes: usize) -> Result<TxnReply, Failure> {
        let idempotency_key = self.idempotency_key.clone();
        let operation = Write { txn, bytes, offsite: self.offsite, idempotency_key };
        let outcome = api.service().keys.write(self.request(api, operation)?).await;
        if let Ok(TxnReply { revision, .. }) | Err(ServiceError::Write(WriteError::NotOffsite { revision, .. })) =
            &outcome
        {
            self.revision = Some(*revision);
        }
        Ok(outcome?)
    }

    /// A view at the requested consistency level. The caller needs permission to read `keys`.
    pub(in crate::api) async fn read(
        &mut self,
        api: &Api,
        asked: Freshness,
        keys: KeySpan<'_>,
    ) -> Result<StateView, Failure> {
        let read = api.service().read(self.request(api, asked)?, Some((&[Permission::Read][..], keys))).await?;
        self.note_read(asked, read.view.revision(), read.staleness);
        Ok(read.view)
    }

    /// Records the revision, consistency and staleness of a read, for the response headers.
    pub(in crate::api) fn note_read(&mut self, freshness: Freshness, revision: Revision, staleness: Option<Duration>) {
        self.revision = Some(revision);
        self.consistency = Some(freshness::name(freshness.consistency));
        if freshness.consistency != Consistency::Linearizable {
            self.staleness = Some(staleness);
        }
    }
}

/// Drops the body of a response to `HEAD`, and sets `Content-Length`. hyper would do so too, but omits the length of an
/// empty body.
fn leave_out_body(response: &mut Response) {
    let body = std::mem::take(response.body_mut());
    // In a 304 response, `Content-Length` would describe the unchanged value, so it must not be 0.
    if let Some(length) = body.size_hint().exact().filter(|_| response.status() != StatusCode::NOT_MODIFIED) {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
}

/// A response with the status 200.
pub(in crate::api) fn typed(content_type: HeaderValue, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// A response whose body is already encoded as JSON.
pub(in crate::api) fn json_bytes(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = typed(JSON, body);
    *response.status_mut() = status;
    response
}

pub(in crate::api) fn json(status: StatusCode, value: &impl serde::Serialize) -> Result<Response, Failure> {
    let body = serde_json::to_vec(value).map_err(|error| HttpError::Internal(error.to_string()))?;
    Ok(json_bytes(status, body))
}

/// The response of a transaction with a single operation.
pub(in crate::api) fn only(reply: TxnReply) -> Result<OpReply, Failure> {
    <[OpReply; 1]>::try_from(reply.responses).map(|[only]| only).map_err(|_| mismatched_response())
}

pub(in crate::api) fn mismatched_response() -> Failure {
    HttpError::InternalInWrite("the response belongs to another operation".to_owned()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(headers: &[(&str, &str)]) -> Call {
        let mut request = http::Request::builder().uri("/");
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        Call::new(request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn a_valid_request_id_is_kept_and_an_invalid_one_is_replaced() {
        assert_eq!(call(&[("x-request-id", "a-1")]).request_id(), "a-1");
        for bad in ["", "with space", "ü", &"x".repeat(129)] {
            let mut call = call(&[("x-request-id", bad)]);
            let generated = call.request_id();
            assert_eq!(generated.len(), 16, "{bad}");
            assert_eq!(call.request_id(), generated);
        }
    }

    #[test]
    fn timeouts_are_durations_up_to_a_minute() {
        assert_eq!(call(&[]).timeout(), Ok(None));
        assert_eq!(call(&[("quorate-timeout", "250ms")]).timeout(), Ok(Some(Duration::from_millis(250))));
        assert!(call(&[("quorate-timeout", "1s"), ("quorate-timeout", "2s")]).timeout().is_err());
        for bad in ["", "5", "0s", "61s", "-1s", "soon"] {
            assert!(call(&[("quorate-timeout", bad)]).timeout().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_preference_is_found_in_a_comma_separated_prefer_header() {
        let call = call(&[("prefer", "wait=1, Local")]);
        assert!(call.prefers("local") && !call.prefers("redirect"));
    }
}
