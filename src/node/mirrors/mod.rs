//! Mirrors and feeds on this node: their status, metrics, and the commands that change them.
//!
//! Only the leader knows how far a source is ahead. `sync` fetches the data, and `health` has the checks and alarms.

mod health;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

pub(crate) use self::health::{StandbyWarning, SyncCheck};
use super::context::Context;
use super::request::WriteError;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::node::Node;
use crate::node::scrape::Scrape;
use crate::node::scrape::on_scrape;
use crate::state::command::Operation;
use crate::state::{Mirror, MirrorChange, MirrorRejection, Mirrors, Rejection};
use crate::telemetry::Metrics;
use crate::types::{Revision, WallTime};

/// The status of a sync's source, as known to the leader that runs the sync.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceStatus {
    /// The newest known revision of the source.
    pub revision: Revision,
    /// The time of the last contact; `None` if there was none since this node became leader.
    pub at: Option<WallTime>,
    /// The revision up to which the sync is complete. The replicated progress is saved only periodically.
    pub reached: Revision,
    /// Since when the sync has been lagging.
    pub behind_since: Option<Instant>,
    /// The average size of a revision in bytes.
    pub revision_bytes: u64,
    /// The clusters whose data arrives through the source.
    pub upstream: Vec<u64>,
    /// How often changes were compacted before they were delivered to the sink.
    pub gaps: u64,
    /// Why the sync is stuck, if it is.
    pub trouble: Option<String>,
}

impl SourceStatus {
    /// The estimated lag in bytes of a sync that is complete up to `reached`.
    pub(crate) fn bytes_behind(&self, reached: Revision) -> u64 {
        self.revision.get().saturating_sub(reached.get()).saturating_mul(self.revision_bytes)
    }

    /// False for a mirror that was caught up when it became stuck: its source may have accepted writes since.
    pub(crate) fn knows_lag(&self, is_feed: bool) -> bool {
        is_feed || self.trouble.is_none() || self.behind_since.is_some()
    }
}

impl MirrorManager {
    pub(super) fn register_metrics(self: &Arc<Self>, metrics: &Metrics) {
        let weak = Arc::downgrade(self);
        on_scrape(metrics, move |scrape| weak.upgrade().map_or(Ok(()), |manager| manager.write_metrics(scrape)));
    }

    fn write_metrics(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let mirrors = self.mirrors();
        let synced = |name: &str| mirrors.get(name).map(|mirror| self.synced_revision(name, mirror).get() as f64);
        let status = |name: &str| self.source_status(name).filter(|status| status.at.is_some());
        let lagging = |name: &str| {
            let is_feed = mirrors.get(name)?.is_feed();
            status(name).filter(|status| status.knows_lag(is_feed))
        };
        let bytes =
            |name: &str| Some(lagging(name)?.bytes_behind(self.synced_revision(name, mirrors.get(name)?)) as f64);
        let behind = |name: &str| Some(lagging(name)?.behind_since.map_or(0.0, |since| since.elapsed().as_secs_f64()));
        type Gauge<'a> = &'a dyn Fn(&str) -> Option<f64>;
        let gauges: [(_, _, Gauge<'_>); 5] = [
            (
                "sync_revision",
                "Source revision up to which a mirror is complete, or a feed has delivered to its sink",
                &synced,
            ),
            ("sync_source_revision", "Newest revision of the source, as known to the leader", &|name| {
                Some(status(name)?.revision.get() as f64)
            }),
            ("sync_behind_seconds", "How long a sync has been behind its source, as known to the leader", &behind),
            ("sync_behind_bytes", "Estimated bytes that a sync is behind its source, as known to the leader", &bytes),
            (
                "sync_gaps",
                "Times that changes were compacted before they reached the sink, since this node became leader",
                &|name| Some(status(name)?.gaps as f64),
            ),
        ];
        for (metric, help, gauge) in gauges {
            scrape.gauges(
                metric,
                help,
                mirrors.iter().filter_map(|(name, _)| Some(([("sync", name)], gauge(name)?))),
            )?;
        }
        Ok(())
    }
}

/// The unreplicated status of mirrors and feeds.
pub(crate) struct MirrorManager {
    context: Arc<Context>,
    by_name: Mutex<BTreeMap<String, SourceStatus>>,
    health: health::Health,
}

impl MirrorManager {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context, by_name: Mutex::default(), health: health::Health::default() }
    }

    pub(in crate::node) fn mirrors(&self) -> Mirrors {
        self.context.started().map_or_else(Mirrors::default, |raft| raft.reader().applied().mirrors.clone())
    }

    pub(in crate::node) fn leads(&self) -> bool {
        self.context.raft().is_ok_and(crate::raft::RaftNode::leads)
    }

    /// The source revision up to which a sync is complete, as far as this node knows.
    pub(crate) fn synced_revision(&self, name: &str, mirror: &Mirror) -> Revision {
        let status = self.source_status(name).filter(|_| mirror.progress.comparing.is_none());
        status.map_or(Revision::ZERO, |status| status.reached).max(mirror.progress.revision)
    }

    /// The status of a sync's source; `None` unless this node runs the sync.
    pub(crate) fn source_status(&self, mirror: &str) -> Option<SourceStatus> {
        let mut status = self.leads().then(|| self.by_name.lock().get(mirror).cloned()).flatten()?;
        status.trouble = status.trouble.or_else(|| self.user_copy_problem(mirror));
        Some(status)
    }

    /// Records the status of a sync's source; `None` when this node stops running the sync.
    pub(crate) fn set_source_status(&self, mirror: &str, status: Option<SourceStatus>) {
        set_entry(&self.by_name, mirror, status);
    }
}

impl Node {
    /// The status of mirrors and feeds on this node.
    pub(crate) fn syncs(&self) -> &MirrorManager {
        &self.0.mirrors
    }

    /// All mirrors; none while the node starts.
    #[must_use]
    pub fn mirrors(&self) -> Mirrors {
        self.0.mirrors.mirrors()
    }

    /// Whether this node leads, and reaches a quorum. Cheap.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.0.mirrors.leads()
    }

    /// Subscribes to changes of the mirrors; `None` while the node starts.
    pub(crate) fn subscribe_mirrors(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.0.context.started().map(crate::raft::RaftNode::mirrors)
    }

    /// The timestamp that a command would get now. It follows the other members' clocks if this node's is wrong.
    pub(crate) fn command_time(&self) -> WallTime {
        self.0.context.started().map_or_else(clock::wall, |raft| raft.clocks().stamp())
    }

    /// The advertised client URLs of the members.
    #[must_use]
    pub fn client_urls(&self) -> Vec<String> {
        let members = self.0.context.started().map(|raft| raft.roster().members).unwrap_or_default();
        let urls = members.into_values().map(|member| member.client_url);
        urls.filter(|url| !url.is_empty()).collect()
    }

    /// Changes mirrors. On return the change is applied on this node.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn change_mirrors(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        self.0.context.raft().map_err(WriteError::NotReady)?;
        change.check_keys()?;
        match change {
            MirrorChange::Remove { .. } | MirrorChange::CompleteSwitch { .. } | MirrorChange::RemovePaused { .. } => {
                self.promote_mirror(change, deadline).await
            }
            change => self.propose_mirror_change(change, deadline).await.map(drop),
        }
    }

    /// Commits a mirror change, and returns whether this node has applied it too.
    async fn propose_mirror_change(&self, change: MirrorChange, deadline: Instant) -> Result<bool, WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        self.1.command(Operation::Mirror(change), deadline).await?;
        // The change is committed even if the barrier fails.
        Ok(raft.leads() || raft.read_barrier(deadline).await.is_ok())
    }

    /// Promotes a mirror by proposing its removal until it is gone. One command may not be enough, because each
    /// attaches only a limited number of leases to the mirrored keys.
    async fn promote_mirror(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        let name = change.name();
        let mut is_current = self.propose_mirror_change(change.clone(), deadline).await?;
        let is_unfinished = |mirror: &Mirror| mirror.is_paused || mirror.is_switching;
        while !is_current || self.mirrors().get(name).is_some_and(is_unfinished) {
            is_current = match self.propose_mirror_change(change.clone(), deadline).await {
                Ok(is_current) => is_current,
                Err(WriteError::Rejected(Rejection::Mirror(MirrorRejection::Unknown { .. }))) => break,
                Err(error) => {
                    let why = format!(
                        "the promotion of the sync {name} has begun and may be unfinished; repeat it ({error})"
                    );
                    return Err(WriteError::OutcomeUnknown(why));
                }
            };
        }
        Ok(())
    }

    /// Removes a mirror only if it is paused.
    pub(crate) async fn remove_paused_mirror(&self, name: &str, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(super::kv::read::barrier_error(error)))?;
        let name = name.to_owned();
        if self.mirrors().get(&name).is_some_and(|mirror| !mirror.is_paused) {
            return Err(Rejection::from(MirrorRejection::Moved { name }).into());
        }
        self.change_mirrors(MirrorChange::RemovePaused { name }, deadline).await
    }
}

/// Sets the entry of a sync, or removes it.
fn set_entry<T>(entries: &Mutex<BTreeMap<String, T>>, name: &str, value: Option<T>) {
    match value {
        Some(value) => entries.lock().insert(name.to_owned(), value),
        None => entries.lock().remove(name),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_mirror_is_never_reported_as_caught_up() {
        let stuck = SourceStatus { trouble: Some("the source is down".to_owned()), ..SourceStatus::default() };
        assert!(!stuck.knows_lag(false));
        assert!(stuck.knows_lag(true), "the source of a feed is this cluster");
        assert!(SourceStatus { behind_since: Some(clock::now()), ..stuck }.knows_lag(false));
        assert!(SourceStatus::default().knows_lag(false));
    }
}
