//! Has the cluster record that a replica was wrong, once that replica has stopped serving (`state::command::replica_fault`).
//!
//! A quarantined member reports itself. The others report a member that differed and no longer answers. The state
//! machine ignores all but the first report.

use std::time::Duration;

use super::{DifferenceReport, Verifier};
use crate::clock;
use crate::raft::RaftNode;
use crate::state::command::Command;
use crate::types::Revision;

/// A differing member is asked every second. It counts as gone after this long without an answer.
const GONE_AFTER: Duration = Duration::from_secs(10);

/// The highest revision that this replica served before its last quarantine.
pub(super) fn served_before_restart(raft: &RaftNode, report: Option<&DifferenceReport>) -> Revision {
    let found_at = report.map_or(Revision::ZERO, |report| report.revision);
    let applied = raft.reader().applied();
    // The replica kept serving for a moment after the difference was found.
    let is_unrecorded = raft.integrity().is_fenced() && applied.mirrors.fault_revision() <= found_at;
    if is_unrecorded { found_at.max(applied.revision) } else { found_at }
}

impl Verifier {
    /// Tries once to commit a record of a replica fault, if one is unrecorded. It is called regularly instead of by the
    /// repair, because a repair must work without a quorum.
    pub(super) async fn record_fault(&self) {
        let (returned, is_lost) = {
            let state = self.state();
            let gone = state.last_differing.filter(|(at, _)| at.elapsed() >= GONE_AFTER);
            let gone = gone.map_or(Revision::ZERO, |(_, revision)| revision);
            (state.served_wrong.max(gone), gone > state.served_wrong)
        };
        let command = Command::replica_fault(returned, is_lost);
        let is_reported = returned == self.state().reported_wrong;
        if !is_reported && command.fault_revision(&self.raft.reader().applied()).is_some() {
            let deadline = clock::now() + self.peers.timers.election_max;
            match Box::pin(self.raft.submit(command, deadline)).await {
                Ok(_) => self.state().reported_wrong = returned,
                Err(error) => tracing::debug!(%error, "can't record the fault of a replica yet"),
            }
        }
    }
}
