//! What a call does at a member that has no leader, is starting, or was removed.
//!
//! etcd's clients do not retry a failed write. So a call waits out a short outage here, and a removed member answers
//! with the one error after which they do retry. Both apply only after a failure that is known to have changed nothing.

use std::time::Duration;

use tonic::Code;

use super::error::Error;
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::service::{Service, ServiceError};

/// A call waits this long at most, because only this member may be cut off. etcd waits 7 s with its default timers.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Heartbeats cause no notification, so a waiting call polls for the leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The error of a removed member. After exactly this text, etcd's Go client sends even a write to its next endpoint.
pub(super) const REMOVED: Error = Error::fixed(Code::Unavailable, "there is no connection available");

fn lacks_leader(error: &Error) -> bool {
    error.cause.as_deref().is_some_and(ServiceError::lacks_leader)
}

fn is_not_ready(error: &Error) -> bool {
    matches!(
        error.cause.as_deref(),
        Some(ServiceError::Read(ReadError::NotReady(_)) | ServiceError::Write(WriteError::NotReady(_)))
    )
}

/// Whether a call has changed nothing, and another member may be able to serve it.
pub(super) fn is_unserved(error: &Error) -> bool {
    lacks_leader(error) || is_not_ready(error)
}

/// How long one call waits for this member to have a leader.
#[derive(Clone, Copy)]
pub(super) struct LeaderWait {
    until: Instant,
    /// Whether it also waits for this member to start. A client retries a read at another member by itself.
    awaits_start: bool,
    /// How long a call that stays open waits in each later outage.
    pub(super) per_outage: Duration,
}

impl LeaderWait {
    /// Leaves a tenth of the client's time, so that the client learns that nothing was changed.
    pub(super) fn new(started: Instant, deadline: Option<Instant>, awaits_start: bool) -> Self {
        let allowed = deadline.map_or(WAIT_MAX, |deadline| deadline.saturating_duration_since(started) / 10 * 9);
        Self { until: started + allowed.min(WAIT_MAX), awaits_start, per_outage: WAIT_MAX }
    }

    pub(super) const fn none(started: Instant) -> Self {
        Self { until: started, awaits_start: false, per_outage: Duration::ZERO }
    }

    /// Call it after an attempt has failed. If an outage caused that, waits for its end, and returns whether to run the
    /// call again.
    pub(super) async fn wait_to_retry(self, service: &Service, error: &Error) -> bool {
        let is_starting = || self.awaits_start && is_not_ready(error) && service.monitoring.is_starting_or_removed();
        (lacks_leader(error) || is_starting()) && self.wait(service).await
    }

    /// Returns whether this member got a leader in time.
    pub(super) async fn wait(self, service: &Service) -> bool {
        let waits = &service.admission().leader_waits;
        while clock::now() + CHECK_INTERVAL < self.until && !service.monitoring.is_removed() {
            waits.pause(CHECK_INTERVAL, self.until).await;
            if service.monitoring.has_leader() {
                waits.open();
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Revision;

    #[test]
    fn a_write_that_may_have_been_applied_is_never_repeated() {
        let error = |error: WriteError| Error::from(ServiceError::Write(error));
        assert!(is_unserved(&error(WriteError::NoLeader)));
        let not_offsite = WriteError::NotOffsite { revision: Revision::new(7), copies: 0, wanted: 1 };
        let unknown = WriteError::OutcomeUnknown(String::new());
        for error in [error(unknown), error(not_offsite), ServiceError::DeadlinePassed.into(), Error::PANICKED] {
            assert!(!is_unserved(&error), "{error:?}");
        }
    }
}
