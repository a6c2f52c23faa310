//! Describes the end of an HTTP request to the service: its audit record, its metrics and its log line.
//!
//! A body or query is audited only if the request was accepted, and without secrets. Server errors are logged as
//! warnings, and everything else at debug level. Warnings are throttled, because a cluster without a quorum fails every
//! request of every client.

use std::net::IpAddr;
use std::time::Duration;

use http::StatusCode;

use super::admin::users::TOKENS;
use super::context::Api;
use super::request::call::Call;
use super::request::credentials::{self, CertificateUser};
use super::response::problem::Failure;
use super::routes::Route;
use crate::audit::Record;
use crate::codec::text;
use crate::service::{Credentials, LockError, Outcome, ServiceError};
use crate::types::{redact_url_and_path, redact_urls};

/// The secret fields of admin requests.
const SECRETS: [&str; 2] = ["password", "token"];

/// The most characters of a rejected request's path that are recorded.
const REFUSED_PATH_CHARS_MAX: usize = 256;

/// A request, and how it ended.
pub(super) struct HttpOutcome<'a> {
    pub(super) api: &'a Api,
    /// `None` for a request that was not routed.
    pub(super) route: Option<Route>,
    pub(super) call: &'a Call,
    /// `None` if the client stopped waiting.
    pub(super) status: Option<StatusCode>,
    pub(super) failure: Option<&'a Failure>,
}

impl Outcome for HttpOutcome<'_> {
    fn status(&self) -> Option<u16> {
        self.status.map(|status| status.as_u16())
    }

    fn status_name(&self) -> String {
        self.status().unwrap_or_default().to_string()
    }

    fn request_id(&self) -> Option<&str> {
        self.status.and(self.call.request_id.as_ref())?.to_str().ok()
    }

    fn cause(&self) -> Option<&ServiceError> {
        let (Failure::Service(error) | Failure::Lock(LockError::Service(error))) = self.failure? else { return None };
        Some(error)
    }

    fn audit_record(&self) -> Record {
        let Self { api, call, status, failure, .. } = *self;
        // A rejected request may have a secret in any field.
        let is_accepted = status.is_some_and(|status| status.is_success() || status == StatusCode::GATEWAY_TIMEOUT);
        let mut record = audit_record(call, None);
        if let Some(query) = call.head.uri.query().filter(|_| is_accepted) {
            record.request.extend(["?", query]);
        }
        if let Some((end, _)) = record.request.char_indices().nth(REFUSED_PATH_CHARS_MAX).filter(|_| !is_accepted) {
            record.request.replace_range(end.., "…");
        }
        Record {
            code: failure.map(|failure| failure.class().code.to_string()),
            revision: Some(call.revision.unwrap_or_else(|| api.service().revision()).get()),
            order: call.admin_body.get().filter(|_| is_accepted).and_then(|body| without_secrets(body)),
            ..record
        }
    }

    fn credentials(&self) -> Credentials {
        credentials::of(&self.call.head).unwrap_or_default()
    }

    fn report(&self, took: Duration) {
        let Self { api, route, call, status: Some(status), failure } = *self else { return };
        api.metrics().answered(route.map(|route| route as usize), &call.head.method, status, took);
        // A node logs once that it is not ready. Readiness probes would repeat that every second.
        let has_failed = status.is_server_error() && route != Some(Route::Readyz);
        let admitted = has_failed.then(|| api.log_throttle().admit()).flatten();
        if admitted.is_none() && !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        let request_id = self.request_id();
        let route = route.map_or("unknown", Route::template);
        let method = call.head.method.as_str();
        let status = status.as_u16();
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let left_out = admitted.filter(|count| *count > 0);
        match failure {
            Some(failure) if admitted.is_some() => {
                tracing::warn!(request_id, method, route, status, took_us, left_out, %failure, "request failed");
            }
            Some(failure) => tracing::debug!(request_id, method, route, status, took_us, %failure, "request refused"),
            None => tracing::debug!(request_id, method, route, status, took_us, "request answered"),
        }
    }
}

/// The audit record of a request that has just arrived. A client may put a whole secret token where the token's id
/// belongs, so anything there that is not an id is omitted.
pub(super) fn audit_record(call: &Call, client: Option<IpAddr>) -> Record {
    let method = &call.head.method;
    let path = call.head.uri.path();
    let is_id = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let request = match path.strip_prefix(TOKENS) {
        Some(rest) if !is_id(rest) => format!("{method} {TOKENS}…"),
        _ => format!("{method} {path}"),
    };
    let user = call.head.extensions.get::<CertificateUser>().map(|user| user.0.clone());
    Record { request, user, client, ..Record::default() }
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
