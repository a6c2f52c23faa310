//! etcd mode: what a node does with etcd's data directory, discovery service and recovery procedures.

pub(crate) mod data;
pub(crate) mod launch;
mod plan;
pub(crate) mod restore;
