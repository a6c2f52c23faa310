//! How a node becomes a running member: start, bootstrap, rejoin, disaster recovery and restore.

pub(super) mod bootstrap;
mod identity;
pub(super) mod recover;
mod rejoin;
pub(super) mod restore;
pub(super) mod start;
