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

/// The kind of a single request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Put,
    Get,
    Stale,
    Txn,
    /// A put whose value starts with its start time.
    TimestampedPut,
}

impl Operation {
    pub(super) fn choose(kind: Kind, random: &mut impl RngExt) -> Self {
        match kind {
            Kind::Put => Self::Put,
            Kind::Get => Self::Get,
            Kind::Stale => Self::Stale,
            Kind::Txn => Self::Txn,
            Kind::Watch { .. } => Self::TimestampedPut,
            Kind::Mixed { reads_per_write } => match random.random_range(0..=reads_per_write) {
                0 => Self::Put,
                _ => Self::Get,
            },
        }
    }

    pub(super) fn effect(self) -> Effect {
        match self {
            Self::Put | Self::Txn | Self::TimestampedPut => Effect::Write,
            Self::Get | Self::Stale => Effect::Read,
        }
    }
}

impl Plan {
    /// The request of an operation on random keys.
    pub(super) fn request(
        &self,
        operation: Operation,
        endpoint: &Endpoint,
        moment: Duration,
        random: &mut impl RngExt,
    ) -> Result<Request<Full<Bytes>>, Error> {
        let key = self.key(random);
        let timestamped = |random| {
            let moment = format!("{:0TIMESTAMP_DIGITS$}", moment.as_micros());
            Bytes::from([moment.as_bytes(), &self.value(random)].concat())
        };
        let path = |query: &str| format!("/v1/kv/{}{query}", Self::name(&self.path_prefix, key));
        match operation {
            Operation::Put => build(endpoint, Method::PUT, path(""), self.value(random)),
            Operation::TimestampedPut => build(endpoint, Method::PUT, path(""), timestamped(random)),
            Operation::Get => build(endpoint, Method::GET, path(""), Bytes::new()),
            Operation::Stale => build(endpoint, Method::GET, path("?consistency=stale"), Bytes::new()),
            Operation::Txn => {
                let own = self.text(key);
                let other = self.text(self.key(random));
                let value = self.value(random);
                let body = json!({
                    "compare": [{"key": own, "target": "version", "op": ">=", "value": 0}],
                    "success": [{"put": {"key": own, "value": text(&value)}}, {"get": {"key": other}}],
                });
                build(endpoint, Method::POST, "/v1/txn".to_owned(), body.to_string().into())
            }
        }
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
