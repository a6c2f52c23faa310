//! Gives the archiver access to this node's Raft log and snapshots.
//!
//! Implements `backup::archiver::LogSource`, which states the guarantees.

use std::time::Duration;

use crate::backup::archiver::{AppliedState, LogSource, SourceError, SourceSnapshot};
use crate::backup::segment::StateMark;
use crate::clock;
use crate::raft::{CommittedError, RaftNode};
use crate::state::LogEntry;
use crate::types::{LogIndex, LogPosition};

/// How long a snapshot may take to be made.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// This node.
pub(super) struct RaftSource(pub(super) RaftNode);

impl RaftSource {
    fn check_not_quarantined(&self) -> Result<(), SourceError> {
        if self.0.integrity().is_fenced() {
            Err(SourceError::Failed("this replica is quarantined".into()))
        } else {
            Ok(())
        }
    }
}

impl LogSource for RaftSource {
    fn reached(&self) -> Option<AppliedState> {
        let applied = *self.0.applied().borrow();
        self.check_not_quarantined().ok()?;
        let position = applied.position?;
        Some(AppliedState { position, state: StateMark { revision: applied.revision, hash: applied.hash } })
    }

    fn log_begins_behind(&self) -> Option<LogPosition> {
        self.0.log_starts_after()
    }

    fn written_bytes(&self) -> u64 {
        self.0.log_written_bytes()
    }

    async fn entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, SourceError> {
        self.check_not_quarantined()?;
        self.0.committed_entries(after, upto, bytes_max).await.map_err(|error| match error {
            CommittedError::Gone { purged } => SourceError::Gone { purged },
            other => SourceError::Failed(other.to_string()),
        })
    }

    async fn snapshot(&self) -> Result<SourceSnapshot, SourceError> {
        self.check_not_quarantined()?;
        let made = self.0.snapshot(clock::now() + SNAPSHOT_TIMEOUT).await;
        self.check_not_quarantined()?;
        let held = made.map_err(|error| SourceError::Failed(format!("cannot create a snapshot: {error}")))?;
        Ok(SourceSnapshot { path: held.path().to_owned(), meta: held.meta().clone(), held: Box::new(held) })
    }
}
