//! Rejects writes that add data while no majority of the voters has free disk space.
//!
//! A node exits if it can't write its log, and equally full members would exit together. So each member reports in its
//! probe replies whether its disk is nearly full. Deletes, reads and compaction continue.

use std::sync::Arc;

use crate::node::cluster::probes::Prober;
use crate::node::datadir::free_space::FreeSpace;
use crate::node::request::WriteError;
use crate::raft::RaftNode;
use crate::state::{Txn, TxnOp};

/// Checks transactions against the free disk space of this node and of the other voters.
pub(in crate::node) struct SpaceCheck {
    local: FreeSpace,
    prober: Arc<Prober>,
}

impl SpaceCheck {
    pub(in crate::node) fn new(local: FreeSpace, prober: Arc<Prober>) -> Self {
        Self { local, prober }
    }

    /// Rejects a transaction that may add data, unless a majority has free disk space.
    pub(super) fn check(&self, raft: &RaftNode, txn: &Txn, has_idempotency_key: bool) -> Result<(), WriteError> {
        let own = self.local.is_short();
        if !own && !self.prober.is_any_disk_nearly_full() {
            return Ok(());
        }
        let roster = raft.roster();
        // An unreachable member can't take the place of one that exits.
        let is_short = |id| {
            if id == raft.id() { own } else { self.prober.recent_reply(id).is_none_or(|reply| reply.is_short) }
        };
        let short: Vec<_> = roster.voters.iter().copied().filter(|id| is_short(*id)).collect();
        // The response to a request with an idempotency key is stored. That of a delete is small.
        let returns_values = |op: &TxnOp| matches!(op, TxnOp::Get { .. } | TxnOp::Query(_) | TxnOp::Take { .. });
        let grows = has_idempotency_key && txn.has(&returns_values)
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
