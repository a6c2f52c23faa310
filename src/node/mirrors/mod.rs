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
use crate::types::{Revision, WallTime};

/// What the node that brings a mirror further knows of its source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceStatus {
    /// Its newest revision that was heard of.
    pub revision: Revision,
    /// When it was last heard of; `None` if not since this node brings the mirror further.
    pub at: Option<WallTime>,
    /// Up to where nothing is missing here. What changes no key of the mirror is noted in the state now and then only.
    pub reached: Revision,
    /// Since when it has something that is missing here.
    pub behind_since: Option<Instant>,
    /// About how many bytes a revision of it brings.
    pub revision_bytes: u64,
    /// Clusters whose data comes by way of it.
    pub upstream: Vec<u64>,
    /// How often changes were given up before a sink was told.
    pub gaps: u64,
    /// Why the mirror does not come further, if so.
    pub trouble: Option<String>,
}

impl SourceStatus {
    /// About how many bytes are missing where everything up to a revision has arrived.
    #[must_use]
    pub fn bytes_behind(&self, reached: Revision) -> u64 {
        self.revision.get().saturating_sub(reached.get()).saturating_mul(self.revision_bytes)
    }
}

/// Tells how far mirrors are, at each scrape, as long as the node is there.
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
        let here = |name: &str| mirrors.get(name).map(|mirror| node.mirror_reached(name, mirror).get() as f64);
        let seen = |name: &str| node.source_seen(name).filter(|seen| seen.at.is_some());
        let bytes = |name: &str| Some(seen(name)?.bytes_behind(node.mirror_reached(name, mirrors.get(name)?)) as f64);
        let behind = |name: &str| Some(seen(name)?.behind_since.map_or(0.0, |since| since.elapsed().as_secs_f64()));
        type Figure<'a> = &'a dyn Fn(&str) -> Option<f64>;
        let figures: [(_, _, Figure<'_>); 5] = [
            (
                "sync_revision",
                "Source revision up to which a mirror is complete, or a feed has delivered to its sink",
                &here,
            ),
            ("sync_source_revision", "Newest revision of the source, as known to the leader", &|name| {
                Some(seen(name)?.revision.get() as f64)
            }),
            ("sync_behind_seconds", "How long a sync has been behind its source, as known to the leader", &behind),
            ("sync_behind_bytes", "Estimated bytes that a sync is behind its source, as known to the leader", &bytes),
            (
                "sync_gaps",
                "Times that changes were compacted before they reached the sink, since this node became leader",
                &|name| Some(seen(name)?.gaps as f64),
            ),
        ];
        for (metric, help, figure) in figures {
            let mut family = encoder.encode_descriptor(metric, help, None, ConstGauge::new(0.0_f64).metric_type())?;
            for (name, value) in mirrors.iter().filter_map(|(name, _)| Some((name, figure(name)?))) {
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

    /// News of mirrors; `None` while the node starts.
    #[must_use]
    pub fn mirror_news(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.0.raft.get().map(crate::raft::RaftNode::mirrors)
    }

    /// Whether this node leads, and reaches a quorum. Cheap.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.0.raft.get().is_some_and(crate::raft::RaftNode::leads)
    }

    /// Where clients reach the members, as far as they have told it.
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
            MirrorChange::Add { prefixes, .. } if prefixes.is_empty() => Level::FEEDS,
            change => change.level(),
        };
        if needed >= Level::CHECKED_APPLY {
            self.has_level(needed)?;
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

    /// Up to which revision of its source a mirror has everything, as far as that is known here.
    #[must_use]
    pub fn mirror_reached(&self, name: &str, mirror: &Mirror) -> Revision {
        let seen = self.source_seen(name).filter(|_| mirror.progress.comparing.is_none());
        seen.map_or(Revision::ZERO, |seen| seen.reached).max(mirror.progress.revision)
    }

    /// What is known here of the source of a mirror; `None` if another node brings it further.
    #[must_use]
    pub fn source_seen(&self, mirror: &str) -> Option<SourceStatus> {
        self.leads().then(|| self.0.mirrors.by_name.lock().get(mirror).cloned()).flatten()
    }

    /// Takes note of the source of a mirror; `None` once another node brings it further.
    pub fn note_source(&self, mirror: &str, seen: Option<SourceStatus>) {
        let mut sources = self.0.mirrors.by_name.lock();
        match seen {
            Some(seen) => drop(sources.insert(mirror.to_owned(), seen)),
            None => drop(sources.remove(mirror)),
        }
    }
}
