//! Consensus: openraft and its adapters to the log, the state machine, snapshots and peers. No other module names
//! openraft.
//!
//! [`RaftNode`] is the interface to a running member: propose a command, wait at a read barrier, read the local state,
//! take a snapshot, get the status.
//!
//! - Nothing is acknowledged before a quorum has it on disk.
//! - purged ≤ verified snapshot ≤ applied ≤ committed ≤ last log entry.
//! - An unknown outcome is never reported as a failure.

mod batching;
mod config;
mod context;
mod early_commit;
mod election;
mod health;
mod leader_transfer;
mod leadership;
mod log_store;
mod maintenance;
mod membership;
mod metrics;
mod pacing;
mod peer;
mod proposer;
mod raft_node;
mod read;
mod recover;
mod replication;
mod rollback;
mod runtime;
mod store;
mod suspension;
pub mod types;
mod witness;

pub use crate::host::background::lower_thread_priority;
pub use crate::replica::clocks::{ClockError, ClockReading};
pub(crate) use crate::replica::disks::{lack_at_start, scarce_inodes};
pub use crate::replica::fatal::Fatal;
pub use crate::replica::generations::Engines;
pub(crate) use crate::replica::integrity::{Integrity, StateMark};
pub(crate) use crate::replica::snapshot_store::ExportReader;
pub use crate::replica::snapshot_store::SnapshotHandle;
pub(crate) use crate::replica::space::{DiskGauge, DiskReport, DiskUsage};
pub(crate) use crate::replica::throttle::bulk_pause;
pub use config::{RTT_MAX, RaftConfig, Timers};
pub use leader_transfer::LeaderTransferError;
pub use leadership::Leader;
#[cfg(test)]
pub(crate) use log_store::tests::memory_log::MemoryLog;
pub use log_store::{LOG_CHUNK_EXTENSION, LogConfig, LogError, LogStore, LostEnd, simulated};
pub(crate) use maintenance::mark_catch_up_reserve;
pub use membership::change::ChangeError;
pub use membership::quorum::Roster;
pub use peer::messages::vote_given;
pub use proposer::ProposeError;
pub(crate) use raft_node::WitnessStatus;
pub use raft_node::{CommittedError, OpenError, RaftIdentity, RaftNode, RaftRole, RaftStatus};
pub use read::barrier::BarrierError;
#[cfg(test)]
pub(crate) use recover::tests::fixture;
pub(crate) use recover::{
    Access, FormerMembers, LogOutline, RecoveredState, SalvageReport, create_cluster, stored_auth_status, survey,
};
pub use recover::{
    DataSource, InitialMember, RecoverError, Recovered, RevisionBump, Survey, SurveyedSnapshot, begin_snapshot,
    first_engine,
};
pub use rollback::findings::LostEntries;
pub(crate) use rollback::findings::disputed_entry;
pub use store::state_store::AppliedTo;
pub(crate) use witness::objects::{RaceOutcome, WitnessStore, WitnessStores};
pub(crate) use witness::record::{WitnessLocation, WitnessReport};
