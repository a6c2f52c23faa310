//! Adapts the local replica (`crate::replica`) to openraft, and makes it agree with the log at startup.

pub(super) mod membership;
pub(super) mod startup;
pub(super) mod state_store;
