//! The format level of the cluster: the current level, the levels that members support, and raising it.
//!
//! Members report their newest level in probe replies ([`super::probes`]); a member that reports none supports only the
//! first. The level is raised on request, by a feature that needs it, or by the leader once all members have supported
//! it for [`AUTO_RAISE_DELAY`]. Until then every member can be downgraded. After a raise, each member marks its data
//! directory, so that older versions refuse it.
//!
//! The level is never raised while a member does not support it or does not respond, with one exception. If all initial
//! members support the newest level, the bootstrap marks their directories in advance. The leader raises the level to
//! that mark at once, and needs no response from an initial member.

use std::sync::Arc;
use std::time::Duration;

use super::probes::Prober;
use crate::clock::{self, Instant};
use crate::host::tasks::{Task, Tasks};
use crate::node::context::Context;
use crate::node::kv::read::barrier_error;
use crate::node::kv::submit::Submitter;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::request::WriteError;
use crate::raft::RaftNode;
use crate::state::command::Operation;
use crate::state::{Level, Rejection};
use crate::types::NodeId;
use crate::types::limits::FIRST_IDS;

/// The leader raises the level automatically once all members have supported the new one for this long.
const AUTO_RAISE_DELAY: Duration = Duration::from_hours(24);

/// The timeout of an automatic raise.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before members that did not respond are probed again.
pub(in crate::node) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The format level of the cluster, and the members that block a raise.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FormatLevels {
    /// The current level of the cluster.
    pub level: Level,
    /// The newest level that this node supports.
    pub newest: Level,
    /// The members that do not support `newest`, each with its newest level, or with `None` if it does not respond.
    pub held_back_by: Vec<(String, Option<Level>)>,
}

impl FormatLevels {
    /// One sentence for each member that blocks a raise.
    #[must_use]
    pub fn reasons(&self) -> Vec<String> {
        let reason = |(name, supported): &(String, Option<Level>)| match supported {
            Some(level) => format!("{name} runs a version that supports level {level} at most"),
            None => format!("{name} does not answer"),
        };
        self.held_back_by.iter().map(reason).collect()
    }

    fn has_older_member(&self) -> bool {
        self.held_back_by.iter().any(|(_, supported)| supported.is_some())
    }
}

/// Reports and raises the format level of the cluster.
pub(in crate::node) struct FormatLevel {
    context: Arc<Context>,
    prober: Arc<Prober>,
}

impl FormatLevel {
    pub(in crate::node) fn new(context: Arc<Context>, prober: Arc<Prober>) -> Self {
        Self { context, prober }
    }

    /// Whether the format level may be raised at once, because the cluster was just bootstrapped.
    pub(in crate::node) fn is_new_cluster(&self) -> bool {
        let levels = self.recent_levels(self.marked_level());
        levels.level < levels.newest && !levels.has_older_member()
    }

    /// The level that this node's directory is marked with. All initial members have reported that they support it.
    fn marked_level(&self) -> Level {
        self.context.local.directory().level()
    }

    /// The current level, and the members that block a raise according to their latest probe replies.
    pub(in crate::node) fn status(&self) -> FormatLevels {
        self.recent_levels(Level::NEWEST)
    }

    fn recent_levels(&self, newest: Level) -> FormatLevels {
        self.levels_by(newest, |id| self.prober.recent_reply(id).map(|reply| reply.level))
    }

    /// Fails unless this node has applied a raise to `needed` or higher.
    pub(in crate::node) fn require(&self, needed: Level) -> Result<(), WriteError> {
        let level = self.context.raft().map_err(WriteError::NotReady)?.reader().applied().level;
        if level < needed { Err(Rejection::LevelTooLow { level, needed }.into()) } else { Ok(()) }
    }

    fn levels_by(&self, newest: Level, supported_by: impl Fn(NodeId) -> Option<Level>) -> FormatLevels {
        let Some(raft) = self.context.started() else { return FormatLevels { newest, ..FormatLevels::default() } };
        let others = raft.roster().members.into_iter().filter(|(id, _)| *id != raft.id());
        let is_marked = self.marked_level() >= newest;
        let agreed_by = |id: NodeId| (is_marked && id.get() <= FIRST_IDS).then_some(newest);
        let known = others.map(|(id, member)| (member.name, supported_by(id).or_else(|| agreed_by(id))));
        let known = known.chain([(self.context.member.name.clone(), Some(Level::NEWEST))]);
        let level = if raft.integrity().is_unloaded() { self.marked_level() } else { raft.reader().applied().level };
        let held_back_by = known.filter(|(_, supported)| level < newest && *supported < Some(newest)).collect();
        FormatLevels { level, newest, held_back_by }
    }

    /// Raises the level to `to` if all members support it, and returns the current level.
    pub(in crate::node) async fn raise(
        &self,
        submitter: &Submitter,
        to: Level,
        deadline: Instant,
    ) -> Result<Level, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        let levels = loop {
            // Earlier replies do not count: a member may have stopped since, and may come back with an older version.
            let replies = self.prober.probe_all(raft, Some(deadline)).await;
            let supported_by = |id: NodeId| replies.get(&id).map(|reply| reply.level);
            let mut levels = self.levels_by(to, supported_by);
            if levels.level < to && levels.held_back_by.is_empty() {
                // A node that has just started, or is behind, does not know all members.
                raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
                levels = self.levels_by(to, supported_by);
            }
            // Retry only if members did not respond, as they may have been busy. A reported level would not change.
            let is_final = levels.level >= to || levels.held_back_by.iter().all(|(_, supported)| supported.is_some());
            if is_final || clock::now() + RETRY_PAUSE * 2 >= deadline {
                break levels;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        if levels.level >= levels.newest {
            return Ok(levels.level);
        }
        if !levels.held_back_by.is_empty() {
            return Err(WriteError::LevelHeldBack { newest: levels.newest, why: levels.reasons().join(", ") });
        }
        submitter.command(Operation::Raise(to), deadline).await?;
        tracing::info!(format_level = to.get(), "the format level was raised");
        Ok(to)
    }

    /// On the leader, raises the level once all members have supported it for long enough.
    pub(super) async fn raise_when_due(
        &self,
        submitter: &Submitter,
        raft: &RaftNode,
        supported_since: &mut Option<Instant>,
    ) {
        // Until this node knows the membership, no member would seem to block the raise.
        if !raft.roster().members.contains_key(&raft.id()) {
            return;
        }
        let is_new = self.is_new_cluster();
        let levels = self.recent_levels(if is_new { self.marked_level() } else { Level::NEWEST });
        let FormatLevels { level, newest, held_back_by } = &levels;
        let level = *level;
        let newest = *newest;
        if level >= newest || levels.has_older_member() {
            *supported_since = None;
            return;
        }
        // A member that is unreachable for a while does not restart the wait, but all must respond for the raise.
        if held_back_by.is_empty()
            && (is_new || supported_since.get_or_insert_with(clock::now).elapsed() >= AUTO_RAISE_DELAY)
            && raft.leads()
            && let Err(error) = self.raise(submitter, newest, clock::now() + TIMEOUT).await
        {
            tracing::debug!(%error, "the format level was not raised");
        }
    }
}

/// Records the applied format level in the identity file whenever it rises, so that older versions refuse the
/// directory.
pub(in crate::node) fn spawn_level_marker(tasks: &Tasks, raft: &RaftNode, local: Arc<LocalIdentity>) {
    let work = Task::restarting("level marker", (raft.levels(), local), |(mut levels, local)| async move {
        loop {
            let level = *levels.borrow_and_update();
            while let Err(error) = local.mark_level(level) {
                tracing::warn!(%error, "can't record the format level in the data directory; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            if levels.changed().await.is_err() {
                return;
            }
        }
    });
    tasks.spawn_until_stopped(work);
}
