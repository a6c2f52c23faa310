//! The methods of [`Node`] for syncs, which are mirrors and feeds. Each forwards to `mirrors`.

use crate::node::{Node, SourceStatus};
use crate::state::{Level, Mirror};
use crate::types::Revision;

/// Mirrors and feeds.
impl Node {
    /// The format level that this node has applied.
    pub(crate) fn applied_level(&self) -> Level {
        self.0.context.started().map_or(Level::FIRST, |raft| raft.reader().applied().level)
    }

    /// The source revision up to which a sync is complete, as far as this node knows.
    #[must_use]
    pub fn synced_revision(&self, name: &str, mirror: &Mirror) -> Revision {
        self.0.mirrors.synced_revision(name, mirror)
    }

    /// The status of a sync's source; `None` unless this node runs the sync.
    #[must_use]
    pub fn source_status(&self, mirror: &str) -> Option<SourceStatus> {
        self.0.mirrors.source_status(mirror)
    }

    /// Why a feed is paused, if this node paused it.
    pub(crate) fn pause_reason(&self, name: &str) -> Option<String> {
        self.0.mirrors.pause_reason(name)
    }

    /// Why this node recently rolled back a switchover.
    pub(crate) fn failed_switch(&self, name: &str) -> Option<String> {
        self.0.mirrors.failed_switch(name)
    }
}
