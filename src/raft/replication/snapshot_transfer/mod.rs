//! Transfers a snapshot file to a member that needs purged entries: announce, send in checksummed parts, verify,
//! install.
//!
//! - Several parts are in flight on one connection (`window`). The member handles them in order.
//! - An interrupted transfer resumes after the last byte received, and so loses only what was in flight.
//! - A transfer keeps its file when newer snapshots appear, as long as the log continues that file.
//! - A shared snapshot is sent in its self-contained form, which is produced while it is sent.
//! - All transfers of a node share one bandwidth limit, if there is one.
//! - Parts use their own channel, and are read, checksummed and written off the serving threads.
//! - The receiver loads the file while it arrives (`replica::preload`).
//! - A file is installed only if its SHA-256 matches that of the file the sender verified. A shared snapshot is
//!   announced by its header instead, and the receiver verifies every record against the state hash in that header.
//!
//! Parts are not compressed, because the file already consists of zstd frames (`state::snapshot`). The test
//! `a_part_does_not_shrink_by_compressing_it_once_more` checks that.

mod holds;
mod metrics;
mod partial_file;
mod parts;
mod receiver;
mod sender;
mod throttle;
mod window;

pub(in crate::raft) use holds::LogHolds;
pub(in crate::raft) use metrics::TransferMetrics;
pub(in crate::raft) use receiver::{ReceivedFile, Receiver};
pub(in crate::raft) use sender::send;

use throttle::Throttle;

use crate::replica::integrity::Integrity;

/// The progress that a member reports for a stream whose entries it has already applied.
pub(in crate::raft) const ALREADY_APPLIED: u64 = u64::MAX;

/// The smallest part, in bytes. Below it, the overhead per call dominates.
const PART_BYTES_MIN: usize = 64 * 1024;

/// The largest part, in bytes. Each is held in memory a few times over on both sides.
const PART_BYTES_MAX: usize = 1024 * 1024;

/// The state that all outgoing transfers of this node share.
#[derive(Debug)]
pub(in crate::raft) struct OutgoingTransfers {
    throttle: Throttle,
    holds: LogHolds,
    metrics: TransferMetrics,
    integrity: Integrity,
}

impl OutgoingTransfers {
    /// Transfers that share a bandwidth limit, retain the log that they need with `holds`, and count in `metrics`.
    /// They send nothing while the replica is out of service, and log a warning after sending a disputed one.
    pub(in crate::raft) fn new(
        bytes_per_second: u64,
        holds: LogHolds,
        metrics: TransferMetrics,
        integrity: Integrity,
    ) -> Self {
        Self { throttle: Throttle::new(bytes_per_second), holds, metrics, integrity }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::store::membership::encode_membership;
    use crate::replica::snapshot_store::SnapshotStore;
    use crate::state::command::{Command, Operation};
    use crate::state::{Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

    fn position(index: u64) -> LogPosition {
        LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    /// A put of a typical record: JSON text that differs little from the next.
    fn put(number: u64) -> Command {
        let id = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let value = format!(
            "{{\"id\":{id},\"name\":\"customer {number}\",\"status\":\"active\",\"city\":\"town {}\"}}",
            id >> 50
        );
        let key = Key::new(format!("customers/{id:020}")).unwrap();
        let op = TxnOp::Put { key, value: value.into(), lease: LeaseId::ZERO };
        let operation = Operation::Txn(Txn { success: vec![op], ..Txn::default() });
        Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation }
    }

    #[test]
    fn a_part_does_not_shrink_by_compressing_it_once_more() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        machine.apply_membership(position(1), encode_membership(&Default::default()));
        let commands: Vec<Command> = (0..20_000).map(put).collect();
        let plain: usize = commands.iter().map(|command| format!("{command:?}").len()).sum();
        machine.apply_entry(position(2), &commands).unwrap();
        machine.publish();
        let file = SnapshotStore::open(dir.path(), ClusterId::new(7)).unwrap().write(&machine.pin()).unwrap();
        let bytes = std::fs::read(file.path()).unwrap();
        assert!(bytes.len() * 2 < plain, "the file itself is compressed: {} bytes of {plain}", bytes.len());
        for part in bytes.chunks(PART_BYTES_MIN) {
            let again = zstd::bulk::compress(part, 3).unwrap().len();
            assert!(again * 100 >= part.len() * 98, "{again} bytes of {}", part.len());
        }
    }
}
