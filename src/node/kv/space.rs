//! Rejects commands that add data while disks are nearly full. Deletes, reads and compaction continue.
//!
//! A node exits if it can't write its log. So each member reports in its probe replies what its disk allows
//! ([`DiskReport`]), and a command that adds data is rejected if no majority of the voters is reachable and has space.
//! A member in the minority transfers the leadership, rejects entries and lags.
//!
//! Reports are seconds old, so the bytes written since are subtracted from the reported free space. A command that may
//! not fit for that reason waits for newer reports. So does one for which a member is about to free space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::host;
use crate::node::cluster::probes::{INTERVAL, Prober};
use crate::node::request::WriteError;
use crate::raft::{DiskReport, RaftNode};
use crate::state::command::Command;
use crate::state::{CopyEstimate, INLINE_COST_MAX, TxnOp};
use crate::types::NodeId;

const COPIES: u64 = DiskReport::COPIES;

/// The bytes that are counted for each operation, beside its key and value.
const OPERATION_BYTES: usize = 64;

/// The interval at which a waiting command looks for newer reports.
const WAIT_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a command fits on a member's disk. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Yes,
    /// Depends on how much space was used or freed since the report.
    Unknown,
    No,
}

/// The bytes that a command adds, and the bytes of earlier writes that a disk report may not include yet.
#[derive(Debug, Clone, Copy)]
struct Demand {
    own: u64,
    in_flight: u64,
    /// See [`RaftNode::added_bytes`].
    added: u64,
}

impl Demand {
    fn fit(self, report: DiskReport) -> Fit {
        let unmeasured = self.in_flight + self.added.saturating_sub(report.measured_at);
        if report.is_short || self.own * COPIES > report.spare {
            if report.is_freeing { Fit::Unknown } else { Fit::No }
        } else if (self.own + unmeasured) * COPIES > report.spare {
            Fit::Unknown
        } else {
            Fit::Yes
        }
    }

    /// The voters that block the command because their `Fit` is `fit` or worse. An unreachable voter counts as full,
    /// because it can't stand in for a voter that exits on a full disk.
    fn blockers(self, voters: &[(NodeId, Option<DiskReport>)], fit: Fit) -> Vec<NodeId> {
        let mut lacking = voters.to_vec();
        lacking.retain(|(_, report)| report.is_none_or(|report| self.fit(report) >= fit));
        if lacking.len() * 2 < voters.len() {
            return Vec::new();
        }
        lacking.into_iter().map(|(id, _)| id).collect()
    }
}

/// The bytes that a command adds; `None` if it only deletes or compacts, or is one of the small admin commands.
fn added_bytes(command: &Command) -> Option<u64> {
    let bytes = match command.operation.txn() {
        Some(txn) => {
            let adds = |op: &TxnOp| match op {
                TxnOp::Put { .. } | TxnOp::Update { .. } | TxnOp::PutFor { .. } | TxnOp::Grant { .. } => true,
                // With an idempotency key, the response is stored and takes space. A delete's response is negligible.
                TxnOp::Get { .. } | TxnOp::Query(_) | TxnOp::Take { .. } => command.request.is_some(),
                TxnOp::Delete { .. } | TxnOp::Revoke { .. } | TxnOp::Txn(_) => false,
            };
            let size = txn.has(&adds).then(|| txn.size())?;
            size.bytes
                + size.parts * OPERATION_BYTES
                + command.request.as_ref().map_or(0, |request| request.logged_key().len())
        }
        None => command.carried_values().iter().map(|(key, value)| key.len() + value.len() + OPERATION_BYTES).sum(),
    };
    (bytes > 0).then_some(bytes as u64)
}

/// Estimates the bytes of existing data that applying a command copies. A read error counts as zero bytes, because it
/// must not fail the write.
async fn bytes_to_copy(raft: &RaftNode, command: &Command) -> CopyEstimate {
    let reader = raft.reader();
    if !command.keeps_values() || command.cost() <= INLINE_COST_MAX {
        return reader.bytes_to_copy(command).unwrap_or_default();
    }
    let command = command.clone();
    host::blocking(move || reader.bytes_to_copy(&command).unwrap_or_default()).await.unwrap_or_default()
}

/// Checks commands against the free disk space of this node and of the other voters.
pub(in crate::node) struct SpaceCheck {
    prober: Arc<Prober>,
    /// The bytes of the commands that were admitted here and have no outcome yet.
    in_flight: AtomicU64,
}

/// Counts a command as in flight until it is dropped.
pub(super) struct InFlight<'a> {
    total: &'a AtomicU64,
    pub(super) bytes: u64,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl SpaceCheck {
    pub(in crate::node) fn new(prober: Arc<Prober>) -> Self {
        Self { prober, in_flight: AtomicU64::new(0) }
    }

    /// Admits a command, unless it adds data for which there is no space. Waits for at most half of the time left.
    pub(super) async fn admit(
        &self,
        raft: &RaftNode,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<InFlight<'_>>, WriteError> {
        let Some(bytes) = added_bytes(command) else { return Ok(None) };
        let mut copies = bytes_to_copy(raft, command).await;
        let mut waited = Duration::ZERO;
        while !self.fits(raft, bytes + copies.current)? {
            waited += WAIT_INTERVAL;
            if clock::now() + waited + WAIT_INTERVAL >= deadline {
                return Err(WriteError::Overloaded { retry_after: INTERVAL });
            }
            Box::pin(tokio::time::sleep(WAIT_INTERVAL)).await;
            copies = bytes_to_copy(raft, command).await;
        }
        // The worst-case size counts only against later commands, so that this one still fits on a small disk.
        let bytes = bytes + copies.max;
        self.in_flight.fetch_add(bytes, Ordering::Relaxed);
        Ok(Some(InFlight { total: &self.in_flight, bytes }))
    }

    /// Whether the command fits; `false` if that is not known yet. Fails if it does not fit.
    fn fits(&self, raft: &RaftNode, bytes: u64) -> Result<bool, WriteError> {
        let own = raft.disk().report();
        let others = self.prober.disk_reports();
        // Every member admits writes, and the others may have as many in flight.
        let in_flight = self.in_flight.load(Ordering::Relaxed) * (others.len() as u64 + 1);
        let demand = Demand { own: bytes, in_flight, added: raft.added_bytes() };
        let worst = others.into_iter().map(|report| demand.fit(report)).fold(demand.fit(own), Fit::max);
        if worst == Fit::Yes {
            return Ok(true);
        }
        let roster = raft.storing_roster();
        let report =
            |id| if id == raft.id() { Some(own) } else { self.prober.recent_reply(id).map(|reply| reply.disk) };
        let voters: Vec<_> = roster.voters.iter().map(|id| (*id, report(*id))).collect();
        let full = demand.blockers(&voters, Fit::No);
        if worst < Fit::No || full.is_empty() {
            // A leader can't reject entries, so writes must not outrun the measurement at which it transfers leadership.
            let leader = if raft.leads() { Some(raft.id()) } else { raft.status().leader() };
            let outruns_leader =
                leader.and_then(report).is_some_and(|report| !report.is_short && demand.fit(report) == Fit::Unknown);
            return Ok(!outruns_leader && demand.blockers(&voters, Fit::Unknown).is_empty());
        }
        let names = full.iter().filter_map(|id| roster.members.get(id)).map(|member| member.name.clone());
        Err(WriteError::NoRoom { members: names.collect::<Vec<_>>().join(", ") })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::command::Operation;
    use crate::state::{MirrorChange, MirrorProgress, MirrorStep, Principal};
    use crate::types::WallTime;

    const FREE: DiskReport = DiskReport { is_short: false, is_freeing: false, spare: 1_000, measured_at: 500 };
    const DEMAND: Demand = Demand { own: 100, in_flight: 0, added: 500 };

    #[test]
    fn bytes_written_since_a_disk_report_are_subtracted_from_its_free_space() {
        assert_eq!(Demand { in_flight: 50, added: 600, ..DEMAND }.fit(FREE), Fit::Yes);
        assert_eq!(Demand { in_flight: 51, added: 600, ..DEMAND }.fit(FREE), Fit::Unknown);
        assert_eq!(Demand { own: 251, ..DEMAND }.fit(FREE), Fit::No);
        assert_eq!(DEMAND.fit(DiskReport { is_short: true, ..FREE }), Fit::No);
        assert_eq!(DEMAND.fit(DiskReport { is_short: true, is_freeing: true, ..FREE }), Fit::Unknown);
    }

    #[test]
    fn only_a_majority_of_full_or_unreachable_voters_blocks_writes() {
        let full = DiskReport { is_short: true, ..FREE };
        let free = Some(FREE);
        let full = Some(full);
        for (reports, expected) in [
            ([free, free, full], &[][..]),
            ([free, free, None], &[]),
            ([free, full, full], &[2, 3]),
            ([None, free, full], &[1, 3]),
        ] {
            let voters: Vec<_> = (1..).map(NodeId::new).zip(reports).collect();
            let blockers: Vec<u64> = DEMAND.blockers(&voters, Fit::No).iter().map(|id| id.get()).collect();
            assert_eq!(blockers, expected, "{reports:?}");
        }
    }

    #[test]
    fn the_puts_of_a_mirror_add_data_and_its_deletes_do_not() {
        let added = |value: Option<&'static str>| {
            let step =
                MirrorStep { now: MirrorProgress::default(), writes: vec![("k".into(), value.map(Bytes::from))] };
            let take = MirrorChange::Take { name: "m".into(), was: MirrorProgress::default(), steps: vec![step] };
            let principal = Principal::System;
            let operation = Operation::Mirror(take);
            added_bytes(&Command { proposed_at: WallTime::ZERO, principal, request: None, operation })
        };
        assert_eq!([Some("value"), None].map(added), [Some(6 + OPERATION_BYTES as u64), None]);
    }
}
