//! The limits on requests that all front ends share. Their defaults and valid ranges are in `api::config`.

use std::time::Duration;

/// The longest a caller may ask a request to be waited for.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The most watches of a node at a time. They take some memory each, and next to nothing while nothing changes.
pub(crate) const WATCHES_MAX: usize = 20_000;

/// The limits of a service; `ApiConfig` tells what each is for.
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
