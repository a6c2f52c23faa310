//! Requests and their outcomes as typed values, the same for every front end and protocol.

use std::time::Duration;

use super::{Caller, Credentials, ServiceError};
use crate::audit::Record;
use crate::clock::Instant;
use crate::node::{Consistency, ReadOptions};
use crate::state::{RequestId, Txn};
use crate::types::Revision;

/// An operation with its caller and deadline. Consistency and durability are part of the operation, because reads and
/// writes have different options.
#[derive(Debug)]
pub(crate) struct Request<O> {
    pub(crate) caller: Caller,
    /// When the caller stops waiting.
    pub(crate) deadline: Instant,
    pub(crate) operation: O,
}

/// The consistency options of a read. They select a view, from which the caller then reads keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Freshness {
    pub(crate) consistency: Consistency,
    /// Wait until this revision is applied here.
    pub(crate) min_revision: Option<Revision>,
    /// Read the store as it was at this revision.
    pub(crate) at_revision: Option<Revision>,
    /// Fail instead of contacting the leader.
    pub(crate) local_only: bool,
}

impl Freshness {
    pub(super) fn options(self, deadline: Instant) -> ReadOptions {
        ReadOptions {
            consistency: self.consistency,
            min_revision: self.min_revision,
            at_revision: self.at_revision,
            local_only: self.local_only,
            deadline,
        }
    }
}

/// A transaction to propose, with its options.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) txn: Txn,
    /// The size of the request, for the adaptive write limit.
    pub(crate) bytes: usize,
    /// Whether the response waits until the write is archived off-site.
    pub(crate) offsite: bool,
    /// A retry with the same key is not applied again.
    pub(crate) idempotency_key: Option<RequestId>,
}

/// How a request ended, in the terms of its front end.
pub(crate) trait Outcome: Sync {
    /// The HTTP status, or its equivalent; `None` if the client stopped waiting.
    fn status(&self) -> Option<u16>;

    /// The protocol's own status, for the slow-request log.
    fn status_name(&self) -> String;

    /// The status for the audit log.
    fn audit_status(&self) -> Option<u16> {
        self.status()
    }

    /// The request id, if the response carries one.
    fn request_id(&self) -> Option<&str> {
        None
    }

    /// The service's error, if the request failed with one.
    fn cause(&self) -> Option<&ServiceError>;

    /// The request, its body, its error code, its revision and the user of its certificate. It must have no secrets.
    fn audit_record(&self) -> Record;

    /// The unverified credentials, for the record of a denial.
    fn credentials(&self) -> Credentials;

    /// Updates the protocol's own metrics, and writes its log line.
    fn report(&self, took: Duration);
}
