//! Mirrors and feeds on this node: their status, metrics, and the commands that change them.
//!
//! Only the leader knows how far a source is ahead. `sync` fetches the data, and `health` has the checks and alarms.

mod health;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;

pub(crate) use self::health::SyncCheck;
pub(super) use self::health::causes;
use super::request::WriteError;
use super::{Inner, Node};
use crate::clock::Instant;
use crate::latest_value;
use crate::state::{Level, Mirror, MirrorChange, MirrorRefusal, Mirrors, Operation, Rejection};
use crate::types::{Revision, Sink, WallTime};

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
    #[must_use]
    pub fn bytes_behind(&self, reached: Revision) -> u64 {
        self.revision.get().saturating_sub(reached.get()).saturating_mul(self.revision_bytes)
    }
}

/// Collects the metrics of all syncs at each scrape.
pub(super) struct MirrorCollector(Weak<Inner>);

impl MirrorCollector {
    pub(super) fn new(node: &Node) -> Self {
        Self(Arc::downgrade(&node.0))
    }
}

impl fmt::Debug for MirrorCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MirrorCollector").finish_non_exhaustive()
    }
}

impl Collector for MirrorCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Some(node) = self.0.upgrade().map(Node::from_inner) else { return Ok(()) };
        let mirrors = node.mirrors();
        let synced = |name: &str| mirrors.get(name).map(|mirror| node.synced_revision(name, mirror).get() as f64);
        let status = |name: &str| node.source_status(name).filter(|status| status.at.is_some());
        let bytes =
            |name: &str| Some(status(name)?.bytes_behind(node.synced_revision(name, mirrors.get(name)?)) as f64);
        let behind = |name: &str| Some(status(name)?.behind_since.map_or(0.0, |since| since.elapsed().as_secs_f64()));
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
            let mut family = encoder.encode_descriptor(metric, help, None, ConstGauge::new(0.0_f64).metric_type())?;
            for (name, value) in mirrors.iter().filter_map(|(name, _)| Some((name, gauge(name)?))) {
                ConstGauge::new(value).encode(family.encode_family(&[("sync", name)])?)?;
            }
        }
        Ok(())
    }
}

/// What this node knows about syncs beyond the replicated state.
#[derive(Default)]
pub(super) struct MirrorState {
    by_name: Mutex<BTreeMap<String, SourceStatus>>,
    health: health::Health,
}

impl Node {
    /// All mirrors; none while the node starts.
    #[must_use]
    pub fn mirrors(&self) -> Mirrors {
        self.0.raft.get().map_or_else(Mirrors::default, |raft| raft.reader().applied().mirrors.clone())
    }

    /// Subscribes to changes of the mirrors; `None` while the node starts.
    #[must_use]
    pub fn subscribe_mirrors(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.0.raft.get().map(crate::raft::RaftNode::mirrors)
    }

    /// Whether this node leads, and reaches a quorum. Cheap.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.0.raft.get().is_some_and(crate::raft::RaftNode::leads)
    }

    /// The advertised client URLs of the members.
    #[must_use]
    pub fn client_urls(&self) -> Vec<String> {
        let members = self.0.raft.get().map(|raft| raft.roster().members).unwrap_or_default();
        let urls = members.into_values().map(|member| member.client_url);
        urls.filter(|url| !url.is_empty()).collect()
    }

    /// The format level that this node has applied.
    pub(crate) fn applied_level(&self) -> Level {
        self.0.raft.get().map_or(Level::FIRST, |raft| raft.reader().applied().level)
    }

    /// Changes mirrors, and raises the format level up to [`Level::FEEDS`] if the change needs it. On return the change is applied on
    /// this node.
    ///
    /// # Errors
    /// As [`Self::write`], and as [`Self::raise_level`].
    pub async fn change_mirrors(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        self.raft().map_err(WriteError::NotReady)?;
        change.check_keys()?;
        let needed = match &change {
            MirrorChange::Add { declaration, .. } | MirrorChange::Declare { declaration, .. }
                if has_sink_options(declaration) =>
            {
                Level::CHECKED_APPLY
            }
            MirrorChange::Add { prefixes, .. } if prefixes.is_empty() => Level::FEEDS,
            change => change.level(),
        };
        if needed >= Level::CHECKED_APPLY {
            self.require_level(needed)?;
        } else if self.applied_level() < needed {
            self.raise_level(needed, deadline).await?;
        }
        match change {
            MirrorChange::Remove { .. } | MirrorChange::CompleteSwitch { .. } | MirrorChange::RemovePaused { .. } => {
                self.promote_mirror(change, deadline).await
            }
            change => self.propose_mirror_change(change, deadline).await.map(drop),
        }
    }

    /// Returns whether this node has applied the change.
    async fn propose_mirror_change(&self, change: MirrorChange, deadline: Instant) -> Result<bool, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        self.command(Operation::Mirror(change), deadline).await?;
        // The change is committed even if the barrier fails.
        Ok(raft.leads() || raft.read_barrier(deadline).await.is_ok())
    }

    /// Repeats a removal until the mirror is gone: each command attaches a limited number of leases.
    async fn promote_mirror(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        let name = change.name();
        let mut is_current = self.propose_mirror_change(change.clone(), deadline).await?;
        let is_unfinished = |mirror: &Mirror| mirror.is_paused || mirror.is_switching;
        while self.applied_level() >= Level::CHECKED_APPLY
            && (!is_current || self.mirrors().get(name).is_some_and(is_unfinished))
        {
            is_current = match self.propose_mirror_change(change.clone(), deadline).await {
                Ok(is_current) => is_current,
                Err(WriteError::Rejected(Rejection::Mirror(MirrorRefusal::Unknown { .. }))) => break,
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
        let raft = self.raft().map_err(WriteError::NotReady)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(super::kv::read::barrier_error(error)))?;
        let name = name.to_owned();
        let change = match self.mirrors().get(&name) {
            Some(mirror) if !mirror.is_paused => return Err(Rejection::from(MirrorRefusal::Moved { name }).into()),
            _ if self.applied_level() >= Level::CHECKED_APPLY => MirrorChange::RemovePaused { name },
            _ => MirrorChange::Remove { name },
        };
        self.change_mirrors(change, deadline).await
    }

    /// The source revision up to which a sync is complete, as far as this node knows.
    #[must_use]
    pub fn synced_revision(&self, name: &str, mirror: &Mirror) -> Revision {
        let status = self.source_status(name).filter(|_| mirror.progress.comparing.is_none());
        status.map_or(Revision::ZERO, |status| status.reached).max(mirror.progress.revision)
    }

    /// The status of a sync's source; `None` unless this node runs the sync.
    #[must_use]
    pub fn source_status(&self, mirror: &str) -> Option<SourceStatus> {
        self.leads().then(|| self.0.mirrors.by_name.lock().get(mirror).cloned()).flatten()
    }

    /// Records the status of a sync's source; `None` when this node stops running the sync.
    pub fn set_source_status(&self, mirror: &str, status: Option<SourceStatus>) {
        let mut sources = self.0.mirrors.by_name.lock();
        match status {
            Some(status) => drop(sources.insert(mirror.to_owned(), status)),
            None => drop(sources.remove(mirror)),
        }
    }
}

/// Whether a declaration has a sink with options, which a member of an earlier release could not run.
fn has_sink_options(declaration: &[u8]) -> bool {
    let json: serde_json::Value = serde_json::from_slice(declaration).unwrap_or_default();
    json["sink"].as_str().and_then(|sink| sink.parse::<Sink>().ok()).is_some_and(|sink| sink.has_options())
}

// Former names, kept for compatibility.
impl Node {
    #[doc(hidden)]
    #[must_use]
    pub fn mirror_news(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.subscribe_mirrors()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn mirror_reached(&self, name: &str, mirror: &Mirror) -> Revision {
        self.synced_revision(name, mirror)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn source_seen(&self, mirror: &str) -> Option<SourceStatus> {
        self.source_status(mirror)
    }

    #[doc(hidden)]
    pub fn note_source(&self, mirror: &str, status: Option<SourceStatus>) {
        self.set_source_status(mirror, status);
    }
}
