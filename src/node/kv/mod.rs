//! Key-value operations on this node: reads, writes, compaction, leases and quotas.

pub(super) mod compaction;
pub(super) mod key_count;
pub(super) mod leases;
pub(super) mod quotas;
pub(super) mod read;
pub(super) mod space;
pub(super) mod submit;
