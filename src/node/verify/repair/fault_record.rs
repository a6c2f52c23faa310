//! Has the cluster record that a replica was wrong, once that replica has stopped serving (`state::command::replica_fault`).
//!
//! A quarantined member reports itself. The others report a member that differed and no longer answers. The state
//! machine ignores all but the first report.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::node::verify::{DifferenceReport, Verifier};
use crate::raft::RaftNode;
use crate::state::command::Command;
use crate::types::Revision;

/// A differing member is asked every second. It counts as gone after this long without an answer.
const GONE_AFTER: Duration = Duration::from_secs(10);

/// The revisions that a wrong replica may have served.
pub(in crate::node::verify) struct FaultRecord(Mutex<Revisions>);

struct Revisions {
    /// The highest revision that this replica may have served while it was wrong.
    served_wrong: Revision,
    /// When another member last answered with a different hash, and its revision then.
    last_differing: Option<(Instant, Revision)>,
    /// The revision in this member's last committed report of a fault.
    reported: Revision,
}

impl FaultRecord {
    /// `report` is that of the last quarantine.
    pub(in crate::node::verify) fn at_startup(raft: &RaftNode, report: Option<&DifferenceReport>) -> Self {
        let found_at = report.map_or(Revision::ZERO, |report| report.revision);
        let applied = raft.reader().applied();
        // The replica kept serving for a moment after the difference was found.
        let is_unrecorded = raft.integrity().is_out_of_service() && applied.mirrors.fault_revision() <= found_at;
        let served_wrong = if is_unrecorded { found_at.max(applied.revision) } else { found_at };
        Self(Mutex::new(Revisions { served_wrong, last_differing: None, reported: Revision::ZERO }))
    }

    /// Records that this replica has stopped serving at a revision.
    pub(in crate::node::verify) fn note_quarantine(&self, revision: Revision) {
        self.0.lock().served_wrong = revision;
    }

    /// Records that another member has a different hash at a revision.
    pub(in crate::node::verify) fn note_differing(&self, revision: Revision) {
        self.0.lock().last_differing = Some((clock::now(), revision));
    }

    /// The revision to report, unless it was reported. Also returns whether the faulty member is gone.
    fn unreported(&self) -> Option<(Revision, bool)> {
        let revisions = self.0.lock();
        let gone = revisions.last_differing.filter(|(at, _)| at.elapsed() >= GONE_AFTER);
        let gone = gone.map_or(Revision::ZERO, |(_, revision)| revision);
        let highest = revisions.served_wrong.max(gone);
        (highest != revisions.reported).then_some((highest, gone > revisions.served_wrong))
    }
}

impl Verifier {
    /// Tries once to commit a record of a replica fault, if one is unrecorded. It is called regularly instead of by the
    /// repair, because a repair must work without a quorum.
    pub(in crate::node::verify) async fn record_fault(&self) {
        let unreported = {
            // A quarantine and its revision are set under this lock.
            let _state = self.state();
            self.fault.unreported()
        };
        let Some((returned, is_lost)) = unreported else { return };
        let command = Command::replica_fault(returned, is_lost);
        if command.fault_revision(&self.raft.reader().applied()).is_some() {
            let deadline = clock::now() + self.peers.timers.election_max;
            match Box::pin(self.raft.submit(command, deadline)).await {
                Ok(_) => self.fault.0.lock().reported = returned,
                Err(error) => tracing::debug!(%error, "can't record the fault of a replica yet"),
            }
        }
    }
}
