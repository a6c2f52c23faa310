//! Consensus: openraft and its adapters to our log, state, snapshots and peers. The only room that names openraft.
//!
//! The door is [`RaftNode`]: propose a command, pass a read barrier, read the local state, take a snapshot, see the status.
//! Guarantees: nothing is acknowledged before a quorum has it on disk; purged ≤ verified snapshot ≤ applied ≤ committed ≤
//! last log; an outcome nobody knows is never called a failure. Leaves out: clients and their deadlines (`node`, `api`).

mod background;
mod batching;
mod collector;
mod config;
mod fatal;
mod leader_transfer;
mod leadership;
mod log_store;
mod maintenance;
mod membership_change;
mod metrics;
mod proposer;
mod raft_node;
mod read;
mod recover;
mod replication;
mod runtime;
mod store;
pub mod types;

pub use background::stand_back;
pub use config::{RTT_MAX, RaftConfig, Timers};
pub use fatal::Fatal;
pub use leader_transfer::MoveError;
pub use leadership::{Leader, LeadershipChanges};
pub use log_store::{LOG_CHUNK_EXTENSION, LogConfig, LogError, LogMedium, LogRecord, LogStore, LostEnd, MemoryLog};
pub use membership_change::{ChangeError, Roster};
pub use proposer::ProposeError;
pub use proposer::clocks::{ClockError, ClockReading, Clocks};
pub use raft_node::{CommittedError, OpenError, RaftIdentity, RaftNode, RaftRole, RaftStatus};
pub use read::barrier::BarrierError;
#[cfg(test)]
pub(crate) use recover::tests::fixture;
pub use recover::{
    Counted, DataSource, Founder, Raise, RecoverError, Recovered, Survey, SurveyedSnapshot, begin_snapshot,
    first_engine, found, recover, survey,
};
pub use replication::lost_entries::Forgetful;
pub use replication::messages::vote_given;
pub use store::generations::Engines;
pub use store::membership::MembershipError;
// Names of before, for programs that use them.
pub use recover::{RecoverError as RefoundError, Recovered as Refounded, recover as refound};
pub use store::snapshot_store::{SnapshotHandle, SnapshotStore, SnapshotStoreError};
pub use store::startup::{StartupError, StartupError as RecoveryError};
pub use store::state_store::AppliedTo;
