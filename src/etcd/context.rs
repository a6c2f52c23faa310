//! The state that all calls of this front end share.

use std::sync::Arc;

use http::request::Parts;

use super::metrics::Metrics;
use crate::net::Trust;
use crate::service::{Credentials, EventThrottle, Sender, Service};

/// How the HTTP front end identifies a client.
pub(crate) struct HttpIdentity {
    /// Reads the credentials of a request that has no token in etcd's form.
    pub(crate) credentials: fn(&Parts) -> Credentials,
    /// Returns the sender of a request to the JSON gateway.
    pub(crate) sender: fn(Trust, &Parts) -> Sender<'_>,
}

pub(super) struct FrontEndState {
    pub(super) service: Arc<Service>,
    pub(super) http: HttpIdentity,
    pub(super) metrics: Metrics,
    pub(super) log_throttle: EventThrottle,
}
