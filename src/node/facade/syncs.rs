//! The methods of [`Node`] for syncs, which are mirrors and feeds. Each forwards to `mirrors`.

use crate::node::Node;
use crate::state::Level;

/// Mirrors and feeds.
impl Node {
    /// The format level that this node has applied.
    pub(crate) fn applied_level(&self) -> Level {
        self.0.context.started().map_or(Level::FIRST, |raft| raft.reader().applied().level)
    }
}
