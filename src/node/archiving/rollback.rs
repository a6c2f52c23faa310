//! Keeps revisions, and so fencing tokens, rising after an archive has shown that the cluster runs on an older copy.
//!
//! The cluster skips to the revision that a restore would take (`types::fencing`). So a second rollback to the same
//! copy repeats no revision either. The skip is recorded as the fault of a replica, so feeds report a gap.

use std::time::Duration;

use futures::future::join_all;

use crate::clock;
use crate::node::cluster::level_gate;
use crate::raft::RaftNode;
use crate::state::command::Command;
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::{Revision, WallTime};

/// How far one command skips. `apply` ignores a skip of [`UNSEEN_REVISIONS`] or more.
const SKIP_STEP: u64 = UNSEEN_REVISIONS - 1;

/// How many commands are proposed together, and the time that they get.
const SKIP_STEPS_AT_ONCE: usize = 256;
const SKIP_TIMEOUT: Duration = Duration::from_secs(10);

/// Skips the revisions that the cluster may have issued before its rollback. `archived` is the highest one in the
/// archive. An earlier skip is enough if it has reached the time `written`. Returns whether the skip is complete.
pub(super) async fn skip_lost_revisions(raft: RaftNode, archived: Revision, written: WallTime) -> bool {
    // Older format levels ignore a skip.
    level_gate::opened(&raft).await;
    let _ = raft.read_barrier(clock::now() + SKIP_TIMEOUT).await;
    let applied = raft.reader().applied();
    // Another member or target has caused the skip. A second one would give feeds another gap.
    if applied.mirrors.fault_revision() >= archived.above_unseen(written) {
        return true;
    }
    // An interrupted skip has only raised the floor of the next revision.
    let from = applied.revision.max(applied.mirrors.fault_revision());
    let target = archived.max(from).above_unseen(raft.clocks().stamp()).get();
    let mut reached = from.get();
    while reached < target {
        let steps = std::iter::successors(Some(reached), |at| (*at < target).then(|| target.min(at + SKIP_STEP)));
        let deadline = clock::now() + SKIP_TIMEOUT;
        let skip = |to| raft.submit(Command::replica_fault(Revision::new(to), false), deadline);
        join_all(steps.skip(1).take(SKIP_STEPS_AT_ONCE).map(skip)).await;
        let _ = raft.read_barrier(deadline).await;
        let revision = raft.reader().applied().mirrors.fault_revision().get();
        if revision <= reached {
            tracing::warn!(revision, target, "can't skip the revisions that a rollback has lost");
            return false;
        }
        reached = revision;
    }
    tracing::warn!(from = from.get(), to = reached, "skipped the revisions that a rollback has lost");
    true
}
