//! Rejects writes that add data before too many members run out of disk space.
//!
//! A node exits if it can't write its log, and equally full members would exit together. So each member reports in its
//! probe replies whether its disk is nearly full. Puts are rejected while no majority of the voters has free space.
//! Deletes, reads and compaction continue.
//!
//! One full disk stops only its own node while the others are up. A disk that another process fills between two probes
//! is noticed too late.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::host::{self, DiskSpace};
use crate::node::Node;
use crate::node::cluster::probes::silence;
use crate::node::request::WriteError;
use crate::raft::RaftNode;
use crate::state::{Txn, TxnOp};

/// With less than this a disk is nearly full, in bytes, and as a part of a small one, as a divisor: what comes in until all have heard
/// of it, and what deletes and compaction write, must have room.
const RESERVE_BYTES: u64 = 256 * 1024 * 1024;
const RESERVE_PART: u64 = 50;

/// Whether the disk of this node is nearly full, when it was looked at last. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct FreeSpace(Arc<AtomicBool>);

impl FreeSpace {
    pub(super) fn look(&self, data_dir: &Path) {
        self.0.store(host::disk_space(data_dir).is_some_and(is_nearly_full), Ordering::Relaxed);
    }

    pub(in crate::node) fn is_short(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

fn is_nearly_full(DiskSpace { free, size }: DiskSpace) -> bool {
    free < RESERVE_BYTES.min(size / RESERVE_PART)
}

impl Node {
    /// Refuses a transaction that may make the data grow, where too few have room for it.
    pub(in crate::node) fn check_free_space(
        &self,
        raft: &RaftNode,
        txn: &Txn,
        is_named: bool,
    ) -> Result<(), WriteError> {
        let own = self.0.datadir.free_space().is_short();
        // Mostly there is room everywhere, and nothing more to look at.
        if !own && !self.0.cluster.probe_replies().is_any_short() {
            return Ok(());
        }
        let (roster, silence) = (raft.roster(), silence(self.0.timers));
        // Who is away can't stand in for one that ends.
        let is_short = |id| {
            if id == raft.id() {
                own
            } else {
                self.0.cluster.probe_replies().lately(id, silence).is_none_or(|said| said.is_short)
            }
        };
        let short: Vec<_> = roster.voters.iter().copied().filter(|id| is_short(*id)).collect();
        // The answer to one that has a name is kept, and a delete has a short one.
        let answers_much = |op: &TxnOp| matches!(op, TxnOp::Get { .. } | TxnOp::Query(_) | TxnOp::Take { .. });
        let grows = is_named && txn.has(&answers_much)
            || txn.has(&|op| {
                matches!(op, TxnOp::Put { .. } | TxnOp::Update { .. } | TxnOp::PutFor { .. } | TxnOp::Grant { .. })
            });
        if !grows || (roster.voters.len() - short.len()) * 2 > roster.voters.len() {
            return Ok(());
        }
        let names = short.iter().filter_map(|id| roster.members.get(id)).map(|member| member.name.clone());
        Err(WriteError::NoRoom { members: names.collect::<Vec<_>>().join(", ") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_while_there_is_still_room_to_make_room() {
        const GIB: u64 = 1 << 30;
        for (free, size, expected) in [
            (GIB, 500 * GIB, false),
            (GIB / 4, 500 * GIB, false),
            (GIB / 4 - 1, 500 * GIB, true),
            // A small disk is not full from the first day.
            (GIB / 4, GIB, false),
            (GIB / 100, GIB, true),
            (0, 0, false),
        ] {
            assert_eq!(is_nearly_full(DiskSpace { free, size }), expected, "{free} of {size}");
        }
    }
}
