//! The local files of a recovery: encryption keys, temporary directories and converted snapshots.

pub(crate) mod key;
pub(crate) mod scratch;
pub(crate) mod snapshot;
