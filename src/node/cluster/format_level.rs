//! The format level of the cluster: the current level, the levels that members support, and raising it.
//!
//! Members report their newest level in probe replies ([`super::probes`]); a member that reports none supports only the
//! first. The level is raised on request, by a feature that needs it, or by the leader once all members have supported
//! it for [`SETTLED`]. Until then every member can be downgraded. A new cluster whose members all support the level is
//! raised at once. After a raise, each member marks its data directory, so that older versions refuse it.
//!
//! The level is never raised while a member does not support it or does not respond.

use std::sync::Arc;
use std::time::Duration;

use super::probes::silence;
use crate::clock::{self, Instant};
use crate::node::Node;
use crate::node::kv::read::barrier_error;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::request::WriteError;
use crate::node::tasks::Tasks;
use crate::raft::RaftNode;
use crate::state::{Level, Operation, Rejection};
use crate::types::NodeId;

/// A leader raises the level by itself once all members have known the next one for so long.
const SETTLED: Duration = Duration::from_secs(24 * 60 * 60);

/// How long raising may take that nobody waits for.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Before members that were silent are asked again.
pub(in crate::node) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How the format level stands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Levels {
    /// The one that the cluster is at.
    pub level: Level,
    /// The newest that this node knows.
    pub newest: Level,
    /// Members that do not know it, or were not heard from lately, by name with the newest that they know.
    pub held_back_by: Vec<(String, Option<Level>)>,
}

impl Levels {
    /// Who holds the level back, for people; empty if nobody does.
    #[must_use]
    pub fn reasons(&self) -> Vec<String> {
        let reason = |(name, knows): &(String, Option<Level>)| match knows {
            Some(level) => format!("{name} runs a version that supports level {level} at most"),
            None => format!("{name} does not answer"),
        };
        self.held_back_by.iter().map(reason).collect()
    }
}

impl Node {
    /// How the format level stands, as far as this node has heard.
    #[must_use]
    pub fn levels(&self) -> Levels {
        self.levels_up_to(Level::NEWEST)
    }

    /// Refuses what takes a level that the cluster is not at, as far as this node has applied the log.
    ///
    /// # Errors
    /// [`Rejection::LevelTooLow`], or this node is not ready.
    pub fn has_level(&self, needed: Level) -> Result<(), WriteError> {
        let level = self.raft().map_err(WriteError::NotReady)?.reader().applied().level;
        if level < needed { Err(Rejection::LevelTooLow { level, needed }.into()) } else { Ok(()) }
    }

    fn levels_up_to(&self, newest: Level) -> Levels {
        let silence = silence(self.0.timers);
        self.levels_by(newest, |id| self.0.cluster.probe_replies.lately(id, silence).map(|said| said.level))
    }

    fn levels_by(&self, newest: Level, known_by: impl Fn(NodeId) -> Option<Level>) -> Levels {
        let Some(raft) = self.0.raft.get() else { return Levels { newest, ..Levels::default() } };
        let others = raft.roster().members.into_iter().filter(|(id, _)| *id != raft.id());
        let known = others.map(|(id, member)| (member.name, known_by(id)));
        let known = known.chain([(self.0.member.name.clone(), Some(Level::NEWEST))]);
        let level = raft.reader().applied().level;
        let held_back_by = known.filter(|(_, knows)| level < newest && *knows < Some(newest)).collect();
        Levels { level, newest, held_back_by }
    }

    /// Raises the format level, and returns where it is; it never falls. From then on no member can go back to a program that does
    /// not know it.
    ///
    /// # Errors
    /// As [`Self::write`]; [`WriteError::LevelHeldBack`] if a member does not know it, or does not answer.
    pub async fn raise_level(&self, to: Level, deadline: Instant) -> Result<Level, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        let levels = loop {
            // Whoever has said so before may be down by now, and come back with an older program.
            let told = self.ask_others(raft, deadline.min(clock::now() + self.0.timers.election_min)).await;
            let known_by = |id: NodeId| told.get(&id).map(|said| said.level);
            let mut levels = self.levels_by(to, known_by);
            if levels.level < to && levels.held_back_by.is_empty() {
                // A node that has just started, or is behind, does not know all members.
                raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
                levels = self.levels_by(to, known_by);
            }
            // Who was silent may have been busy, but who has answered will say the same again.
            let is_sure = levels.level >= to || levels.held_back_by.iter().all(|(_, knows)| knows.is_some());
            if is_sure || clock::now() + RETRY_PAUSE * 2 >= deadline {
                break levels;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        if levels.level >= levels.newest {
            return Ok(levels.level);
        }
        if !levels.held_back_by.is_empty() {
            self.note_older(&levels);
            return Err(WriteError::LevelHeldBack { newest: levels.newest, why: levels.reasons().join(", ") });
        }
        self.command(Operation::Raise(to), deadline).await?;
        tracing::info!(level = to.get(), "the format level was raised");
        Ok(to)
    }

    /// A member with an older program has a way back to keep, and so has the cluster.
    fn note_older(&self, levels: &Levels) -> bool {
        let is_any_older = levels.held_back_by.iter().any(|(_, knows)| knows.is_some());
        if is_any_older {
            self.0.cluster.mark_established();
        }
        is_any_older
    }

    /// Raises the level once this node has seen for long enough that all know it, if it leads.
    pub(super) async fn raise_in_time(&self, raft: &RaftNode, known_since: &mut Option<Instant>) {
        // Before it has heard who the members are, nobody seems to hold the level back.
        if !raft.roster().members.contains_key(&raft.id()) {
            return;
        }
        let levels = self.levels();
        let Levels { level, newest, held_back_by } = &levels;
        let (level, newest) = (*level, *newest);
        if level >= newest || self.note_older(&levels) {
            self.0.cluster.mark_established();
            *known_since = None;
            return;
        }
        // One that is silent for a while changes nothing, but all must be there when it counts.
        if held_back_by.is_empty()
            && (known_since.get_or_insert_with(clock::now).elapsed() >= SETTLED || self.0.cluster.is_new())
            && raft.leads()
            && let Err(error) = self.raise_level(newest, clock::now() + TIMEOUT).await
        {
            tracing::debug!(%error, "the format level was not raised");
        }
    }
}

/// Records the applied format level in the identity file whenever it rises, so that older versions refuse the directory.
pub(in crate::node) fn spawn_level_marker(tasks: &Tasks, raft: &RaftNode, local: Arc<LocalIdentity>) {
    let mut levels = raft.levels();
    let work = async move {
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
    };
    tasks.spawn_until_stopped(work);
}
