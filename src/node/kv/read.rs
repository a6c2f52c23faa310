//! Serves reads from local state at the requested consistency level.
//!
//! A linearizable read sees every write that any node acknowledged before the read began. A bounded read is served only
//! if its staleness bound is proven.

use std::time::Duration;

use crate::clock::Instant;
use crate::node::context::Context;
use crate::node::request::{Consistency, ReadError, ReadOptions, ReadView};
use crate::raft::{AppliedTo, BarrierError, RaftNode};
use crate::state::ViewError;
use crate::types::Revision;

/// Returns a view of the state that is as fresh as requested.
pub(in crate::node) async fn read(context: &Context, options: ReadOptions) -> Result<ReadView, ReadError> {
    let raft = context.raft().map_err(ReadError::NotReady)?;
    // Wait first: a staleness bound that was proven before a wait no longer holds after it.
    if let Some(revision) = options.min_revision {
        wait_for_revision(raft, revision, options.deadline).await?;
    }
    let staleness = match options.consistency {
        Consistency::Linearizable => {
            context.resumed(raft, options.deadline).await?;
            raft.read_barrier(options.deadline).await.map_err(barrier_error)?;
            Some(Duration::ZERO)
        }
        Consistency::Stale => raft.staleness(),
        Consistency::Bounded { max_staleness } => bounded(context, raft, max_staleness, &options).await?,
    };
    // The replica may have been quarantined during a wait.
    context.check_not_quarantined().map_err(ReadError::NotReady)?;
    let reader = raft.reader();
    let view = match options.at_revision {
        None => reader.view(),
        Some(revision) => reader.view_at(revision).map_err(|error| match error {
            ViewError::Compacted { requested, oldest } => ReadError::Compacted { requested, oldest },
            ViewError::Future { requested, newest } => ReadError::FutureRevision { requested, newest },
        })?,
    };
    Ok(ReadView { view, staleness })
}

/// Returns the staleness if it is proven to be within the bound. Otherwise runs a read barrier, as a linearizable read
/// does.
async fn bounded(
    context: &Context,
    raft: &RaftNode,
    bound: Duration,
    options: &ReadOptions,
) -> Result<Option<Duration>, ReadError> {
    let proven = raft.staleness();
    if proven.is_some_and(|proven| proven <= bound) {
        return Ok(proven);
    }
    let beyond = ReadError::StaleBeyondBound { bound, proven };
    if options.local_only || context.resumed(raft, options.deadline).await.is_err() {
        return Err(beyond);
    }
    match raft.read_barrier(options.deadline).await {
        Ok(()) => Ok(Some(Duration::ZERO)),
        Err(BarrierError::Stopping) => Err(barrier_error(BarrierError::Stopping)),
        Err(_) => Err(beyond),
    }
}

async fn wait_for_revision(raft: &RaftNode, revision: Revision, deadline: Instant) -> Result<(), ReadError> {
    let mut applied = raft.applied();
    let reached = |applied: &AppliedTo| applied.revision >= revision;
    let waited = tokio::select! {
        biased;
        waited = tokio::time::timeout_at(deadline, applied.wait_for(reached)) => waited.ok().map(|waited| waited.is_ok()),
        () = raft.cut_off() => None,
    };
    match waited {
        Some(true) => Ok(()),
        Some(false) => Err(ReadError::NotReady("it is stopping".into())),
        None => {
            let newest = raft.applied().borrow().revision;
            Err(ReadError::NotReady(format!("revision {revision} has not arrived here; the newest is {newest}")))
        }
    }
}

pub(in crate::node) fn barrier_error(error: BarrierError) -> ReadError {
    match error {
        BarrierError::NoLeader => ReadError::NoLeader,
        BarrierError::NoQuorum => ReadError::NoQuorum,
        BarrierError::Lagging | BarrierError::Overloaded | BarrierError::Stopping => {
            ReadError::NotReady(error.to_string())
        }
    }
}
