//! etcd's health checks over HTTP: `/health`, `/livez` and `/readyz`, with their parameters and sub-paths.
//!
//! A member that starts, stops or repairs its replica is alive, because a restart would only delay that work.

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri};
use serde_json::json;
use tonic::Code;

use super::error::Error;
use super::gateway;
use crate::node::Role;
use crate::service::Service;

const HEALTH: &str = "/health";
const READYZ: &str = "/readyz";
const METHODS: &str = "GET, HEAD, OPTIONS";

#[derive(Clone, Copy)]
enum Check {
    /// The member's threads respond.
    Alive,
    NotCorrupt,
    LocalRead,
    LinearizableRead,
    NotLearner,
}

/// Checks, with etcd's names for them.
type Checks = &'static [(&'static str, Check)];

const LIVENESS: Checks = &[("serializable_read", Check::Alive)];
const READINESS: Checks = &[
    ("data_corruption", Check::NotCorrupt),
    ("serializable_read", Check::LocalRead),
    ("linearizable_read", Check::LinearizableRead),
    ("non_learner", Check::NotLearner),
];

/// The checks of `/livez` or `/readyz`, or the one that a sub-path names.
fn checks_at(path: &str) -> Option<Checks> {
    let (checks, rest) = match path.strip_prefix("/livez") {
        Some(rest) => (LIVENESS, rest),
        None => (READINESS, path.strip_prefix(READYZ)?),
    };
    if rest.is_empty() {
        return Some(checks);
    }
    checks.iter().find(|(name, _)| rest.strip_prefix('/') == Some(*name)).map(std::slice::from_ref)
}

/// The values of a query parameter. As in etcd, other parameters are ignored.
fn values<'a>(uri: &'a Uri, name: &str) -> Vec<Cow<'a, str>> {
    let parameters = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    parameters.filter(|(found, _)| found == name).map(|(_, value)| value).collect()
}

fn has_value(uri: &Uri, name: &str, value: &str) -> bool {
    values(uri, name).iter().any(|found| found == value)
}

/// Serves etcd's health checks. Cloning it is cheap.
#[derive(Clone)]
pub(crate) struct HealthChecks {
    /// The member's service, or the reason why the member does not serve.
    pub(crate) service: Result<Arc<Service>, &'static str>,
    /// Whether etcd's behaviour also applies where Quorate has its own: alarms fail `/health`, and `/readyz` without
    /// parameters is served here.
    pub(crate) prefers_etcd: bool,
}

impl HealthChecks {
    /// Whether [`Self::serve`] is responsible for a request.
    pub(crate) fn accepts(&self, request: &Request) -> bool {
        let uri = request.uri();
        match uri.path() {
            HEALTH => true,
            // HAProxy's default check is `OPTIONS /`.
            "/" | "/version" | "/metrics" | READYZ if request.method() == Method::OPTIONS => true,
            READYZ if !values(uri, "redundant").is_empty() => false,
            READYZ => self.prefers_etcd || ["verbose", "exclude"].iter().any(|name| !values(uri, name).is_empty()),
            path => checks_at(path).is_some(),
        }
    }

    pub(crate) async fn serve(self, head: Parts) -> Response {
        if !matches!(head.method, Method::GET | Method::HEAD) {
            return allowed_methods(&head.method);
        }
        let ((has_passed, body), content_type) = match checks_at(head.uri.path()) {
            Some(checks) => (self.run_all(checks, &head.uri).await, "text/plain; charset=utf-8"),
            None => {
                let reason = self.health(&head.uri).await.err();
                let is_healthy = reason.is_none();
                let body = json!({"health": is_healthy.to_string(), "reason": reason.unwrap_or_default()});
                ((is_healthy, body.to_string()), "application/json")
            }
        };
        let length = HeaderValue::from(body.len());
        let mut response = Response::new(if head.method == Method::HEAD { Body::empty() } else { Body::from(body) });
        *response.status_mut() = if has_passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response.headers_mut().insert(CONTENT_LENGTH, length);
        response
    }

    /// Fails with the `reason` of `/health`.
    async fn health(&self, uri: &Uri) -> Result<(), String> {
        let is_local = has_value(uri, "serializable", "true");
        if let Ok(service) = &self.service
            && self.prefers_etcd
        {
            let is_full = service.quotas.has_no_space();
            // Older versions of kubeadm use `serializable=true` as the liveness probe.
            let is_corrupt = !is_local && service.monitoring.is_quarantined();
            for (alarm, is_active) in [("NOSPACE", is_full), ("CORRUPT", is_corrupt)] {
                if is_active && !has_value(uri, "exclude", alarm) {
                    return Err(format!("ALARM {alarm}"));
                }
            }
        }
        if is_local {
            return self.run(Check::Alive).await;
        }
        if !self.service.as_ref().is_ok_and(|service| service.monitoring.has_leader()) {
            return Err("RAFT NO LEADER".to_owned());
        }
        self.run(Check::LinearizableRead).await.map_err(|error| format!("RANGE ERROR:{error}"))
    }

    /// Returns whether all checks have passed, and the body of the response.
    async fn run_all(&self, checks: Checks, uri: &Uri) -> (bool, String) {
        let mut has_passed = true;
        let mut report = String::new();
        for &(name, check) in checks {
            if has_value(uri, "exclude", name) && !uri.path().ends_with(name) {
                continue;
            }
            let result = self.run(check).await;
            has_passed &= result.is_ok();
            report += &match result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(reason) => format!("[-]{name} failed: {reason}\n"),
            };
        }
        match has_passed {
            true if values(uri, "verbose").is_empty() => (true, "ok\n".to_owned()),
            true => (true, report + "ok\n"),
            false => (false, report),
        }
    }

    async fn run(&self, check: Check) -> Result<(), String> {
        let service = match (&self.service, check) {
            (Ok(service), _) => service,
            (Err(_), Check::Alive) => return Ok(()),
            (Err(reason), _) => return Err((*reason).to_owned()),
        };
        let monitoring = &service.monitoring;
        let failure = match check {
            Check::Alive => {
                monitoring.ping_raft_thread().await;
                None
            }
            Check::NotCorrupt => monitoring.is_quarantined().then(|| "alarm activated: CORRUPT".to_owned()),
            Check::LocalRead => monitoring.unavailable_reason(),
            Check::LinearizableRead => {
                monitoring.ready(service.deadline(None)).await.err().map(|error| error.to_string())
            }
            Check::NotLearner => (monitoring.role() == Role::Learner).then(|| "not supported for learner".to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }
}

/// The response to `OPTIONS`, for which etcd runs no check, or to a method that is not allowed.
fn allowed_methods(method: &Method) -> Response {
    let mut response = Response::new(Body::empty());
    if method != Method::OPTIONS {
        response = gateway::error_response(&Error::fixed(Code::Unimplemented, "Method Not Allowed"));
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    }
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(METHODS));
    response
}
