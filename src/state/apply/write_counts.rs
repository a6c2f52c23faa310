//! Counts the applied writes for the metrics, as etcd counts them. No result of `apply` depends on the counts.

use crate::state::command::OpReply;
use crate::state::mvcc::record::{Change, VersionedRecord};

/// The leases that one transaction grants and removes.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::state) struct LeaseCounts {
    pub(in crate::state) grants: u64,
    pub(in crate::state) revocations: u64,
}

/// Sums over applied transactions. Rejected ones, and retries with a stored response, do not count.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteCounts {
    pub(crate) puts: u64,
    pub(crate) put_bytes: u64,
    /// Delete operations, and keys that were deleted without one, such as those of a lease.
    pub(crate) deletes: u64,
    /// Transactions with more than one read, put or delete.
    pub(crate) txns: u64,
    pub(crate) lease_grants: u64,
    pub(crate) lease_revocations: u64,
}

impl WriteCounts {
    /// Adds one transaction.
    pub(in crate::state) fn note(&mut self, responses: &[OpReply], records: &[VersionedRecord], leases: LeaseCounts) {
        let mut puts = 0_u64;
        for record in records.iter().filter(|record| matches!(record.change, Change::Put { .. })) {
            puts += 1;
            self.put_bytes += record.payload_len() as u64;
        }
        // An expiry or a mirror deletes keys without a response.
        let (reads, deletes) =
            if responses.is_empty() { (0, records.len() as u64 - puts) } else { reads_and_deletes(responses) };
        self.puts += puts;
        self.deletes += deletes;
        self.txns += u64::from(reads + puts + deletes > 1);
        self.lease_grants += leases.grants;
        self.lease_revocations += leases.revocations;
    }
}

fn reads_and_deletes(responses: &[OpReply]) -> (u64, u64) {
    let counts = responses.iter().map(|response| match response {
        OpReply::Get { .. } | OpReply::Found { .. } => (1, 0),
        OpReply::Delete { .. } | OpReply::Taken { .. } => (0, 1),
        OpReply::Revoked { deleted, .. } => (0, *deleted),
        OpReply::Txn { responses, .. } => reads_and_deletes(responses),
        OpReply::Put { .. } | OpReply::Updated { .. } | OpReply::Granted { .. } => (0, 0),
    });
    counts.fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1))
}
