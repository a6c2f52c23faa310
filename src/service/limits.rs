//! The limits on requests that all front ends share. Their defaults and valid ranges are in `api::config`.

use std::time::Duration;

/// The longest timeout that a caller may set for a request.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The most open watches on a node. Each takes some memory, and almost no CPU time while its keys do not change.
pub(crate) const WATCHES_MAX: usize = 20_000;

/// The limits of a service. `ApiConfig` documents each field.
#[derive(Debug, Clone)]
pub(crate) struct Limits {
    pub(crate) in_flight_max: usize,
    pub(crate) in_flight_bytes_max: usize,
    pub(crate) answer_bytes_max: usize,
    pub(crate) write_time_target: Duration,
    pub(crate) scans_max: usize,
    pub(crate) streams_max: usize,
    pub(crate) default_timeout: Duration,
}
