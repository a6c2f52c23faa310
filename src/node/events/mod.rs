//! Recent elections, membership changes, alarms and starts of the cluster's members.
//!
//! One member records each event: the leader its election and the membership changes (`observer`), and every member its
//! own alarms and its start. The members copy each other's events (`exchange`), so an event outlives the process that
//! recorded it. Events do not go through Raft, because those without a quorum matter most.

pub(super) mod exchange;
pub(super) mod log;
pub(super) mod observer;
