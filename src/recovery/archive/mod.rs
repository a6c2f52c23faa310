//! Reads archives for a recovery: opens the stores, chooses the cluster and the source, and downloads it.

pub(crate) mod catalogues;
pub(super) mod comparison;
pub(crate) mod replay;
pub(super) mod source;
pub(super) mod stores;
