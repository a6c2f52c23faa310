//! Linearizable reads: read barriers (ReadIndex) and the leadership confirmation that they need.

pub(super) mod barrier;
pub(super) mod confirmation;
pub(super) mod lease;
