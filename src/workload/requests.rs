//! Builds the requests of a load run.
//!
//! A request is a write of one key, a linearizable or stale read of one key, or a comparison with a write and a read.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, header};
use http_body_util::Full;
use rand::RngExt;
use serde_json::json;

use super::plan::{Endpoint, Plan};
use super::{Error, Kind};

/// The digits of a timestamp, in microseconds since the start of the run.
pub(super) const TIMESTAMP_DIGITS: usize = 16;

/// Whether a request is counted as a read or a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Read,
    Write,
}

impl Plan {
    /// The next request of the workload, on random keys. `moment` is the time since the start of the run.
    pub(super) fn request(
        &self,
        endpoint: &Endpoint,
        moment: Duration,
        random: &mut impl RngExt,
    ) -> (Effect, Result<Request<Full<Bytes>>, Error>) {
        let kind = match self.config.kind {
            Kind::Mixed { reads_per_write } if random.random_range(0..=reads_per_write) == 0 => Kind::Put,
            kind => kind,
        };
        let key = self.key(random);
        let path = |query: &str| format!("/v1/kv/{}{query}", Self::name(&self.path_prefix, key));
        let (method, target, body) = match kind {
            Kind::Put => (Method::PUT, path(""), self.value(random)),
            Kind::Get | Kind::Mixed { .. } => (Method::GET, path(""), Bytes::new()),
            Kind::Stale => (Method::GET, path("?consistency=stale"), Bytes::new()),
            Kind::Watch { .. } => {
                let timestamp = format!("{:0TIMESTAMP_DIGITS$}", moment.as_micros());
                (Method::PUT, path(""), [timestamp.as_bytes(), &self.value(random)].concat().into())
            }
            Kind::Txn => {
                let own = self.text(key);
                let other = self.text(self.key(random));
                let value = self.value(random);
                let body = json!({
                    "compare": [{"key": own, "target": "version", "op": ">=", "value": 0}],
                    "success": [{"put": {"key": own, "value": text(&value)}}, {"get": {"key": other}}],
                });
                (Method::POST, "/v1/txn".to_owned(), body.to_string().into())
            }
        };
        (if method == Method::GET { Effect::Read } else { Effect::Write }, build(endpoint, method, target, body))
    }

    /// The request that watches all keys of the run.
    pub(super) fn watch(&self, endpoint: &Endpoint) -> Result<Request<Full<Bytes>>, Error> {
        let target = format!("/v1/watch?prefix={}", self.path_prefix.replace('+', "%2B"));
        let mut request = build(endpoint, Method::GET, target, Bytes::new())?;
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static("application/x-ndjson"));
        Ok(request)
    }

    /// The request that writes a few keys at once, before a run.
    pub(super) fn fill(
        &self,
        keys: std::ops::Range<u64>,
        endpoint: &Endpoint,
        random: &mut impl RngExt,
    ) -> Result<Request<Full<Bytes>>, Error> {
        let put = |key| json!({"put": {"key": self.text(key), "value": text(&self.value(random))}});
        let body = json!({"success": keys.map(put).collect::<Vec<_>>()});
        build(endpoint, Method::POST, "/v1/txn".to_owned(), body.to_string().into())
    }

    fn text(&self, key: u64) -> String {
        Self::name(&self.config.key_prefix, key)
    }
}

/// The pool that values are cut from is ASCII.
fn text(value: &Bytes) -> &str {
    std::str::from_utf8(value).unwrap_or_default()
}

fn build(endpoint: &Endpoint, method: Method, target: String, body: Bytes) -> Result<Request<Full<Bytes>>, Error> {
    let is_json = method == Method::POST;
    let mut request = Request::builder().method(method).uri(target).header(header::HOST, endpoint.authority.clone());
    if is_json {
        request = request.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    request.body(Full::new(body)).map_err(|error| Error::Usage(format!("a request can't be built: {error}")))
}
