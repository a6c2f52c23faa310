//! `GET /v1/audit`, and the parts of an HTTP request that go into its audit record.
//!
//! A body or query is recorded only if the request was accepted, and without secrets.

use std::net::IpAddr;

use axum::body::Body;
use axum::response::Response;
use futures::stream;
use http::StatusCode;
use http::header::{self, HeaderValue};

use super::users::TOKENS;
use crate::api::context::Api;
use crate::api::request::call::{Call, CompletedRequest, REQUEST_ID};
use crate::api::request::credentials::{self, CertificateUser};
use crate::api::response::problem::Failure;
use crate::audit::Record;
use crate::codec::text;
use crate::service::{AuditEvent, PendingAuditWrite, RequestOutcome, ServiceError};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{redact_url_and_path, redact_urls};
use crate::wire::Problem;

/// The secret fields of admin requests.
const SECRETS: [&str; 2] = ["password", "token"];

/// The most characters of a rejected request's path that are recorded.
const REFUSED_PATH_CHARS_MAX: usize = 256;

const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

/// The method and path to record. A client may put a whole secret token where the token's id belongs, so anything there
/// that is not an id is omitted.
fn line(call: &Call) -> String {
    let method = &call.head.method;
    let path = call.head.uri.path();
    let is_id = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match path.strip_prefix(TOKENS) {
        Some(rest) if !is_id(rest) => format!("{method} {TOKENS}…"),
        _ => format!("{method} {path}"),
    }
}

/// The record of a request that has just arrived.
pub(in crate::api) fn request(call: &Call, client: Option<IpAddr>) -> Record {
    let user = call.head.extensions.get::<CertificateUser>().map(|user| user.0.clone());
    let request = line(call);
    Record { request, user, client, ..Record::default() }
}

/// Records how a request ended, if required.
pub(in crate::api) fn end(
    api: &Api,
    audit_event: Option<AuditEvent>,
    finished: &CompletedRequest,
    client: Option<IpAddr>,
) -> Option<PendingAuditWrite> {
    let CompletedRequest { call, response, failure } = finished;
    let status = response.status();
    let ended = || {
        // Only an accepted request has its body and query recorded: a rejected one may have a secret in any field.
        let is_accepted = status.is_success() || status == StatusCode::GATEWAY_TIMEOUT;
        let mut request = line(call);
        if let Some(query) = call.head.uri.query().filter(|_| is_accepted) {
            request = format!("{request}?{query}");
        }
        if let Some((end, _)) = request.char_indices().nth(REFUSED_PATH_CHARS_MAX).filter(|_| !is_accepted) {
            request.truncate(end);
            request.push('…');
        }
        RequestOutcome {
            request,
            request_id: response.headers().get(REQUEST_ID).and_then(|id| id.to_str().ok()).map(str::to_owned),
            code: failure.as_ref().map(|failure| failure.class().code.to_string()),
            revision: call.revision.unwrap_or_else(|| api.service().revision()).get(),
            admin_body: call
                .admin_body
                .get()
                .filter(|_| is_accepted)
                .and_then(|admin_body| without_secrets(admin_body)),
            jwt_rejection: match failure {
                Some(Failure::Service(ServiceError::Jwt(rejection))) => Some(rejection.clone()),
                _ => None,
            },
        }
    };
    let refused = || (request(call, client), credentials::of(&call.head).unwrap_or_default());
    api.service().audit.end(audit_event, status.as_u16(), ended, refused)
}

fn without_secrets(admin_body: &[u8]) -> Option<serde_json::Value> {
    let mut admin_body: serde_json::Value = serde_json::from_str(&text::read(admin_body).ok()?).ok()?;
    if let Some(fields) = admin_body.as_object_mut() {
        SECRETS.iter().for_each(|secret| drop(fields.remove(*secret)));
        fields.iter_mut().for_each(|(name, value)| redact_strings(value, name == "sink"));
    }
    Some(admin_body)
}

/// Removes credentials from the URLs in a value. The path of a sink is often its credential.
fn redact_strings(value: &mut serde_json::Value, is_sink: bool) {
    match value {
        serde_json::Value::String(text) if is_sink => *text = redact_url_and_path(text),
        serde_json::Value::String(text) => *text = redact_urls(text),
        serde_json::Value::Array(items) => items.iter_mut().for_each(|item| redact_strings(item, is_sink)),
        serde_json::Value::Object(fields) => fields.values_mut().for_each(|field| redact_strings(field, is_sink)),
        _ => {}
    }
}

/// Read the audit log of this node
///
/// One record per line, oldest first. Admin requests, sign-ins and denials are always recorded; with `--audit`, so is
/// access to keys. Each node records only the requests that it receives.
#[utoipa::path(get, path = "/v1/audit", tag = "operations", params(
    ("after" = Option<u64>, Query, description = "only records after this record number"),
), responses(
    (status = 200, description = "the records; a response that ends without its last chunk is incomplete",
        body = String, content_type = "application/x-ndjson"),
    (status = 400, description = "bad_request", body = Problem, content_type = "application/problem+json"),
    (status = 403, description = "permission_denied", body = Problem, content_type = "application/problem+json"),
    (status = 429, description = "too_many_requests", body = Problem, content_type = "application/problem+json"),
    (status = 503, description = "not_ready", body = Problem, content_type = "application/problem+json"),
))]
pub(in crate::api) async fn get_audit(api: &Api, call: &Call) -> Result<Response, Failure> {
    let after = call.query(&["after"])?.number("after", 0..=JSON_INTEGER_MAX)?.unwrap_or_default();
    let reader = api.service().audit.read_audit_log(call.request(api, after)?).await?;
    let pages = stream::try_unfold(reader, |reader| reader.next_page());
    let mut response = Response::new(Body::from_stream(pages));
    response.headers_mut().insert(header::CONTENT_TYPE, LINES);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_records_omit_secrets() {
        let admin_body =
            without_secrets(b"\xef\xbb\xbf{\"user\":\"ada\",\"password\":\"hunter22\",\"token\":\"quorate_1\"}");
        assert_eq!(admin_body, Some(serde_json::json!({"user": "ada"})));
        assert_eq!(without_secrets(b"hunter22"), None);
        let sync = br#"{"sink":"https://hooks.test/hunter22","source":["https://ada:hunter22@n1.test:7480"]}"#;
        let recorded = without_secrets(sync).unwrap().to_string();
        assert!(!recorded.contains("hunter22") && recorded.contains("hooks.test") && recorded.contains("n1.test"));
    }
}
