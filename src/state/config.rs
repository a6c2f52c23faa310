//! The memory limits of the state machine: the sizes of its overlay and its cache, and when a checkpoint starts.

/// A checkpoint starts at the overlay's limit divided by this. A later start would write less in total, because a
/// checkpoint writes every page with a changed pointer. But the overlay needs capacity for the writes that arrive
/// meanwhile.
const CHECKPOINT_DIVISOR: usize = 4;

/// The memory limits of the state. They affect no result.
#[derive(Clone, Debug)]
pub struct StateConfig {
    /// A checkpoint starts once the changes since the last one reach this many bytes.
    pub overlay_bytes_soft: usize,
    /// Nothing more should be applied once the overlay takes this much, in bytes. At least the soft limit. One
    /// large delete may take as much again.
    pub overlay_bytes_hard: usize,
    /// The size of the cache of newest values, in bytes; 0 disables it. Internal records have a separate cache, an
    /// eighth as large.
    pub cache_bytes: usize,
}

impl StateConfig {
    /// A configuration with the given sizes of the overlay and the cache.
    pub fn new(overlay_bytes: usize, cache_bytes: usize) -> Self {
        Self { overlay_bytes_soft: overlay_bytes / CHECKPOINT_DIVISOR, overlay_bytes_hard: overlay_bytes, cache_bytes }
    }
}

impl Default for StateConfig {
    /// 256 MiB for the overlay, 64 MiB for newest values.
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self::new(256 * MIB, 64 * MIB)
    }
}
