//! Measures the work that applied writes have left for the checkpointer. `raft` slows writes down by it.

use super::checkpoint::Checkpointer;
use crate::state::mvcc::overlay::Layer;
use crate::state::mvcc::rows::FILE_VALUE_BYTES_MIN;
use crate::state::read::reader::StateReader;

/// The work that waits for the checkpointer. It differs between replicas, and no result depends on it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteBacklog {
    /// The size of the overlay, and its hard limit.
    pub(crate) bytes: usize,
    pub(crate) bytes_max: usize,
    /// The records in the overlay.
    pub(crate) records: usize,
    /// See [`Checkpointer::compaction_lag_percent`].
    pub(crate) compaction_lag_percent: u32,
    /// Above zero while value files grow although they hold too much garbage or compacted history.
    pub(crate) garbage_lag_percent: u32,
}

impl WriteBacklog {
    /// From this garbage lag on, the usual pauses are not enough: the batches are too large, or the node too slow.
    pub(crate) const SEVERE_GARBAGE_LAG: u32 = 450;
}

impl StateReader {
    /// By how much the garbage lag exceeds [`WriteBacklog::SEVERE_GARBAGE_LAG`]. Zero for a write that is too small to
    /// add to the value files.
    pub(crate) fn excess_garbage_lag(&self, write_bytes: usize) -> u32 {
        if write_bytes < FILE_VALUE_BYTES_MIN {
            return 0;
        }
        self.store.compaction.lock().files.garbage_lag_percent().saturating_sub(WriteBacklog::SEVERE_GARBAGE_LAG)
    }

    /// Does not wait for the disk.
    pub(crate) fn write_backlog(&self) -> WriteBacklog {
        let store = &self.store;
        let records = store.spaces().map(|space| space.layers().newest_first().map(Layer::len).sum::<usize>());
        let (compaction_lag_percent, garbage_lag_percent) = {
            let mut compaction = store.compaction.lock();
            (compaction.compaction_lag_percent(), compaction.files.garbage_lag_percent())
        };
        WriteBacklog {
            bytes: store.limited_overlay_bytes(),
            bytes_max: store.config.overlay_bytes_hard,
            records: records.iter().sum(),
            compaction_lag_percent,
            garbage_lag_percent,
        }
    }

    /// Requests a checkpoint, which empties the overlay.
    pub(crate) fn request_checkpoint(&self) {
        Checkpointer::new(self.store.clone()).request();
    }
}
