//! The format level of the cluster: the current level, the levels that members support, and raising it.
//!
//! Older data is raised to [`Level::LOWEST_SERVED`] at once, and a quorum is enough for that ([`super::level_gate`]). So
//! is a new cluster, to the level that all its initial members have supported during the bootstrap.
//!
//! A higher level needs all members to support it, which they report in probe replies ([`super::probes`]). It is raised
//! on request, or by the leader after [`AUTO_RAISE_DELAY`]. Until then every member can be downgraded. After any raise,
//! each member marks its data directory, so that older versions refuse it.

use std::sync::Arc;
use std::time::Duration;

use super::probes::Prober;
use crate::clock::{self, Instant};
use crate::host::tasks::{Task, Tasks};
use crate::node::context::Context;
use crate::node::kv::read::barrier_error;
use crate::node::kv::submit::Submitter;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::request::{ReadError, WriteError};
use crate::raft::{Leader, RaftNode};
use crate::state::command::{Command, Operation};
use crate::state::{Level, Principal};
use crate::types::{NodeId, WallTime};

/// The leader raises the level automatically once all members have supported the new one for this long.
const AUTO_RAISE_DELAY: Duration = Duration::from_hours(24);

/// The timeout of an automatic raise.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before a raise, or the marking of the directory, is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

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

    fn marked_level(&self) -> Level {
        self.context.local.directory().level()
    }

    /// The current level, and the members that block a raise according to their latest probe replies.
    pub(in crate::node) fn status(&self) -> FormatLevels {
        self.levels_by(Level::NEWEST, |id| self.prober.recent_reply(id).map(|reply| reply.level))
    }

    fn levels_by(&self, newest: Level, supported_by: impl Fn(NodeId) -> Option<Level>) -> FormatLevels {
        let Some(raft) = self.context.started() else { return FormatLevels { newest, ..FormatLevels::default() } };
        let others = raft.roster().members.into_iter().filter(|(id, _)| *id != raft.id());
        let known = others.map(|(id, member)| (member.name, supported_by(id)));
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
        let level = raft.reader().applied().level;
        if level >= to {
            return Ok(level);
        }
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
        let levels = self.status();
        if levels.level >= levels.newest || levels.has_older_member() {
            *supported_since = None;
            return;
        }
        // A member that is unreachable for a while does not restart the wait, but all must respond for the raise.
        if levels.held_back_by.is_empty()
            && supported_since.get_or_insert_with(clock::now).elapsed() >= AUTO_RAISE_DELAY
            && raft.leads()
            && let Err(error) = self.raise(submitter, levels.newest, clock::now() + TIMEOUT).await
        {
            tracing::debug!(%error, "the format level was not raised");
        }
    }

    /// Returns once this node has applied the level that opens the gate, or the higher one of its bootstrap.
    pub(super) async fn raise_at_start(&self, raft: &RaftNode) {
        let to = self.marked_level().max(Level::LOWEST_SERVED);
        let mut changes = raft.changes();
        while raft.reader().applied().level < to {
            // A leader that runs 0.4.0 would wait for all members, and for a day.
            let must_propose = match raft.leader() {
                Leader::Other(id, _) => self.runs_0_4_0(id),
                Leader::Me | Leader::None => raft.leads(),
            };
            if must_propose && let Err(error) = Box::pin(self.raise_with_quorum(raft, to)).await {
                tracing::debug!(%error, "the format level was not raised");
            }
            let _ = tokio::time::timeout(RETRY_PAUSE, changes.changed()).await;
        }
    }

    /// The commit proves a quorum that supports the level, because no entry is sent to an outdated member.
    async fn raise_with_quorum(&self, raft: &RaftNode, to: Level) -> Result<(), ReadError> {
        let deadline = clock::now() + TIMEOUT;
        self.context.raft_at_any_level().map_err(ReadError::NotReady)?;
        self.context.resumed(raft, deadline).await?;
        // The log may have the raise already.
        raft.read_barrier(deadline).await.map_err(barrier_error)?;
        if raft.reader().applied().level >= to {
            return Ok(());
        }
        if self.marked_level() < to
            && let Some(voter) = self.needed_voter_on_0_4_0(raft).await
        {
            // That voter still serves clients, and a leader behind the gate would not expire their leases.
            let is_short = self.prober.recent_reply(voter).is_some_and(|reply| reply.disk.is_short);
            if raft.leads() && !is_short && !raft.is_unfit(voter) {
                if let Err(error) = raft.transfer_leadership(voter, deadline).await {
                    tracing::debug!(%error, "the leadership was not transferred to a member that serves");
                }
                // If it comes back, the cluster must not spend its time on elections.
                tokio::time::sleep(TIMEOUT).await;
            }
            return Ok(());
        }
        let operation = Operation::Raise(to);
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        match raft.submit(command, deadline).await {
            Ok(_) => tracing::info!(format_level = to.get(), "the format level was raised"),
            Err(error) => tracing::debug!(%error, "the format level was not raised"),
        }
        Ok(())
    }

    /// A voter that runs 0.4.0, if the quorum needs one while a member is missing. The missing one may return with an
    /// earlier release, and as the leader, 0.4.0 would send it entries that it misreads.
    async fn needed_voter_on_0_4_0(&self, raft: &RaftNode) -> Option<NodeId> {
        let replies = self.prober.probe_all(raft, None).await;
        let roster = raft.roster();
        let responds = |id: &NodeId| *id == raft.id() || replies.contains_key(id);
        let upgraded = roster.voters.iter().filter(|id| responds(id) && !self.runs_0_4_0(**id)).count();
        let is_needed = !roster.members.keys().all(responds) && upgraded * 2 <= roster.voters.len();
        replies.keys().copied().find(|id| is_needed && self.runs_0_4_0(*id) && roster.voters.contains(id))
    }

    /// Later releases have a report in each probe reply, and earlier ones get no probe.
    fn runs_0_4_0(&self, id: NodeId) -> bool {
        self.prober.profiles().get(&id).is_some_and(|profile| profile.resumption.is_none())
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
