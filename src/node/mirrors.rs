//! Mirrors, as this node knows them, and changes of them.
//!
//! Guarantees: what is known here is as new as what is applied here; how far a source is ahead is known only where somebody asks it.
//! Leaves out: fetching the data (`sync`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;

use super::alarms::{Cause, Found};
use super::request::WriteError;
use super::{Inner, Node};
use crate::clock::Instant;
use crate::state::{Level, Mirror, MirrorChange, Mirrors, Operation};
use crate::types::{Revision, WallTime};
use crate::watch;

/// What the node that brings a mirror further knows of its source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceSeen {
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

impl SourceSeen {
    /// About how many bytes are missing where everything up to a revision has arrived.
    #[must_use]
    pub fn bytes_behind(&self, reached: Revision) -> u64 {
        self.revision.get().saturating_sub(reached.get()).saturating_mul(self.revision_bytes)
    }
}

/// Mirrors that do not come further, as the leader tells.
pub(super) fn causes(node: &Node) -> Found {
    let mirrors = node.mirrors();
    let stuck = mirrors.iter().filter_map(|(name, _)| Some((name.to_owned(), node.source_seen(name)?.trouble?)));
    let cause = |detail| Cause {
        name: "sync_stuck",
        since: None,
        detail,
        action: "'quorate sync list' tells how far it is; docs/syncs.md what to do",
    };
    stuck.map(|(name, detail)| (name, cause(detail))).collect()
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
            ("sync_revision", "Revision up to which everything is here, or the sink was told", &here),
            ("sync_source_revision", "Newest revision there is, as the leader knows it", &|name| {
                Some(seen(name)?.revision.get() as f64)
            }),
            ("sync_behind_seconds", "Since when something is missing, as the leader knows it", &behind),
            ("sync_behind_bytes", "About how much is missing, as the leader knows it", &bytes),
            ("sync_gaps", "How often changes were given up before a sink was told, since this node leads", &|name| {
                Some(seen(name)?.gaps as f64)
            }),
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

/// What was seen of all sources, by the names of the mirrors.
pub(super) type SourcesSeen = Mutex<BTreeMap<String, SourceSeen>>;

impl Node {
    /// All mirrors; none while the node starts.
    #[must_use]
    pub fn mirrors(&self) -> Mirrors {
        self.0.raft.get().map_or_else(Mirrors::default, |raft| raft.reader().applied().mirrors.clone())
    }

    /// News of mirrors; `None` while the node starts.
    #[must_use]
    pub fn mirror_news(&self) -> Option<watch::Receiver<Mirrors>> {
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

    /// Changes mirrors; raises the format level where that takes it. It is so on return, and known here.
    ///
    /// # Errors
    /// As [`Self::write`], and as [`Self::raise_level`].
    pub async fn change_mirrors(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        let needed = match &change {
            MirrorChange::Add { prefixes, .. } if prefixes.is_empty() => Level::FEEDS,
            MirrorChange::Declare { .. } => Level::FEEDS,
            _ => Level::MIRRORS,
        };
        if raft.reader().applied().level < needed {
            self.raise_level(needed, deadline).await?;
        }
        self.command(Operation::Mirror(change), deadline).await?;
        if !raft.leads() {
            // Where this fails it is done all the same.
            let _ = raft.read_barrier(deadline).await;
        }
        Ok(())
    }

    /// Up to which revision of its source a mirror has everything, as far as that is known here.
    #[must_use]
    pub fn mirror_reached(&self, name: &str, mirror: &Mirror) -> Revision {
        let seen = self.source_seen(name).filter(|_| mirror.progress.comparing.is_none());
        seen.map_or(Revision::ZERO, |seen| seen.reached).max(mirror.progress.revision)
    }

    /// What is known here of the source of a mirror; `None` if another node brings it further.
    #[must_use]
    pub fn source_seen(&self, mirror: &str) -> Option<SourceSeen> {
        self.leads().then(|| self.0.sources.lock().get(mirror).cloned()).flatten()
    }

    /// Takes note of the source of a mirror; `None` once another node brings it further.
    pub fn note_source(&self, mirror: &str, seen: Option<SourceSeen>) {
        let mut sources = self.0.sources.lock();
        match seen {
            Some(seen) => drop(sources.insert(mirror.to_owned(), seen)),
            None => drop(sources.remove(mirror)),
        }
    }
}
