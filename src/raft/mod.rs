//! Consensus: openraft and its adapters to the log, the state machine, snapshots and peers. No other module names
//! openraft.
//!
//! [`RaftNode`] is the interface to a running member: propose a command, wait at a read barrier, read the local state,
//! take a snapshot, get the status.
//!
//! - Nothing is acknowledged before a quorum has it on disk.
//! - purged ≤ verified snapshot ≤ applied ≤ committed ≤ last log entry.
//! - An unknown outcome is never reported as a failure.

mod background;
mod batching;
mod collector;
mod config;
mod early_commit;
mod election;
mod fatal;
mod health;
mod idle;
mod integrity;
mod leader_probe;
mod leader_transfer;
mod leadership;
mod log_store;
mod maintenance;
mod membership_change;
mod membership_step;
mod metrics;
mod pacing;
mod proposer;
mod quorum;
mod raft_node;
mod read;
mod recover;
mod replication;
mod runtime;
mod store;
mod suspension;
pub mod types;
mod witness;

pub use background::lower_thread_priority;
pub use config::{RTT_MAX, RaftConfig, Timers};
pub use fatal::Fatal;
pub(crate) use integrity::{IntegrityStatus, StateMark};
pub use leader_transfer::LeaderTransferError;
pub use leadership::{Leader, LeadershipChanges};
pub use log_store::{LOG_CHUNK_EXTENSION, LogConfig, LogError, LogMedium, LogRecord, LogStore, LostEnd, MemoryLog};
pub use membership_change::{ChangeError, Roster};
pub use proposer::ProposeError;
pub use proposer::clocks::{ClockError, ClockReading, Clocks};
pub(crate) use raft_node::WitnessStatus;
pub use raft_node::{CommittedError, OpenError, RaftIdentity, RaftNode, RaftRole, RaftStatus};
pub use read::barrier::BarrierError;
#[cfg(test)]
pub(crate) use recover::tests::fixture;
pub use recover::{
    DataSource, EntryCounts, InitialMember, RecoverError, Recovered, RevisionBump, Survey, SurveyedSnapshot,
    begin_snapshot, create_cluster, first_engine, recover, survey,
};
pub(crate) use recover::{FormerMembers, LogOutline, RecoveredState, create_cluster_of, survey_except};
pub(crate) use replication::forked_leader::disputed_entry;
pub use replication::lost_entries::LostEntries;
pub use replication::messages::vote_given;
pub use store::generations::Engines;
pub use store::membership::MembershipError;
pub(crate) use store::snapshot_store::ExportReader;
pub use store::snapshot_store::{SnapshotHandle, SnapshotStore, SnapshotStoreError};
pub(crate) use store::space::{DiskGauge, DiskReport, DiskUsage};
pub use store::startup::StartupError;
pub use store::state_store::AppliedTo;
pub(crate) use store::throttle::bulk_pause;
pub(crate) use witness::objects::{RaceOutcome, WitnessStore, WitnessStores};
pub(crate) use witness::record::{WitnessLocation, WitnessReport};

#[doc(hidden)]
pub use crate::compat::names::raft::*;
