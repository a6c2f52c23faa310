//! Builds data directories of stopped members, without an identity, for tests here and in `node`. It uses the real
//! stores.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;

use crate::raft::log_store::{LogConfig, LogStore};
use crate::raft::store::membership::encode_membership;
use crate::raft::types::{Entry, LeaderId, LogId, Membership, Payload, StoredMembership, TypeConfig, Vote};
use crate::replica::snapshot_store::{SnapshotHandle, SnapshotStore};
use crate::state::command::{Command, Operation};
use crate::state::{Batch, Level, Principal, StateConfig, StateMachine, Txn, TxnOp};
use crate::storage::MemoryEngine;
use crate::types::{ClusterId, Key, LeaseId, LogPosition, Member, NodeId, Term, WallTime};

/// The cluster that has lost its quorum.
pub(crate) const OLD: ClusterId = ClusterId::new(7);

/// The term of every entry, and the one that the member has voted in since then.
pub(crate) const TERM: Term = Term::new(2);
pub(crate) const VOTED: Term = Term::new(5);

/// The data of a stopped member. Entry 0 sets the membership; entry `i` puts `key-i` and creates revision `i`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoppedMember {
    /// The number of voters. Their ids start at 1.
    pub(crate) voters: u64,
    /// The entries that snapshots end with.
    pub(crate) snapshots: &'static [u64],
    /// The last entry that was removed from the log.
    pub(crate) purged: Option<u64>,
    /// The last entry that is marked as committed.
    pub(crate) committed: u64,
    /// The last entry.
    pub(crate) last: u64,
}

impl Default for StoppedMember {
    fn default() -> Self {
        Self { voters: 3, snapshots: &[8, 10], purged: Some(5), committed: 17, last: 20 }
    }
}

pub(crate) fn log_id(index: u64) -> LogId {
    LogId { leader_id: LeaderId { term: TERM, node_id: NodeId::new(1) }, index }
}

pub(crate) fn member(id: u64) -> Member {
    let name = format!("n{id}");
    let peer_addr = format!("n{id}:1");
    let client_url = format!("http://n{id}:2");
    let zone = format!("dc{id}");
    Member { name, peer_addr, client_url, zone, ..Member::default() }
}

fn membership(voters: u64) -> Membership {
    Membership::from((1..=voters).map(|id| (NodeId::new(id), member(id))).collect::<BTreeMap<_, _>>())
}

pub(crate) fn put(index: u64, proposed_at: WallTime) -> Command {
    let key = Key::new(Bytes::from(format!("key-{index}"))).unwrap();
    let put = TxnOp::Put { key, value: Bytes::from(format!("value {index}")), lease: LeaseId::ZERO };
    let operation = Operation::Txn(Txn { success: vec![put], ..Txn::default() });
    Command { proposed_at, principal: Principal::Anonymous, request: None, operation }
}

/// One entry of the old cluster's log; it is proposed at second `index`.
pub(crate) fn entry(index: u64, voters: u64) -> Entry {
    let payload = match index {
        0 => Payload::Membership(membership(voters)),
        _ => Payload::Normal(Batch::new(&[put(index, WallTime::new(1_000 * index))])),
    };
    Entry { log_id: log_id(index), payload }
}

/// Writes the log and the snapshots of a stopped member into `dir`.
pub(crate) async fn leave(dir: &Path, left: StoppedMember) {
    let mut log = LogStore::open(&dir.join("log"), LogConfig::default()).unwrap();
    let (flushed, done) = TypeConfig::oneshot();
    let entries: Vec<Entry> = (0..=left.last).map(|index| entry(index, left.voters)).collect();
    log.append(entries, IOFlushed::signal(flushed)).await.unwrap();
    done.await.unwrap().unwrap();
    log.save_vote(&Vote::new(VOTED, NodeId::new(2))).await.unwrap();
    log.save_committed(Some(log_id(left.committed))).await.unwrap();
    if let Some(purged) = left.purged {
        log.purge(log_id(purged)).await.unwrap();
    }
    log.sync().await.unwrap();
    for last in left.snapshots {
        snapshot(&dir.join("snapshots"), OLD, *last, left.voters);
    }
}

/// Truncates the log `kept` bytes into the record of entry `index`. Returns the number of bytes from the start of that
/// record to the end mark.
pub(crate) fn lose_end(dir: &Path, index: u64, kept: usize) -> u64 {
    let chunks = std::fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let path = chunks.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let id = [TERM.get(), 1, index].map(u64::to_be_bytes).concat();
    let at = bytes.windows(24).position(|window| window == id).unwrap() - 4;
    let mark = std::fs::read(dir.join("log/end")).unwrap();
    let lost = u64::from_le_bytes(mark[5..13].try_into().unwrap()) - at as u64;
    bytes.truncate(at + kept);
    std::fs::write(path, bytes).unwrap();
    lost
}

/// Writes a snapshot of the state after entry `last`.
pub(crate) fn snapshot(dir: &Path, cluster: ClusterId, last: u64, voters: u64) -> SnapshotHandle {
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    for index in 0..=last {
        let position = LogPosition::from(log_id(index));
        if index == 0 {
            let stored = StoredMembership::new(Some(log_id(0)), membership(voters));
            machine.apply_membership(position, encode_membership(&stored));
        } else {
            let outcomes = machine.apply_entry(position, &[put(index, WallTime::ZERO)]).unwrap();
            assert!(outcomes[0].is_ok());
        }
    }
    SnapshotStore::open(dir, cluster).unwrap().write(&machine.pin()).unwrap()
}

/// Like [`snapshot`], at this format level and with values of 32 KiB that don't compress.
pub(crate) fn snapshot_of_long_values(dir: &Path, level: Level, keys: u64) -> SnapshotHandle {
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    let stored = StoredMembership::new(Some(log_id(0)), membership(3));
    machine.apply_membership(log_id(0).into(), encode_membership(&stored));
    let puts = (1..=keys).map(|index| {
        let key = Key::new(format!("key-{index}")).unwrap();
        let mut value = vec![0_u8; 32 * 1024];
        rand::fill(&mut value[..]);
        let success = vec![TxnOp::Put { key, value: value.into(), lease: LeaseId::ZERO }];
        Operation::Txn(Txn { success, ..Txn::default() })
    });
    for (index, operation) in (1..).zip([Operation::Raise(level)].into_iter().chain(puts)) {
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        assert!(machine.apply_entry(log_id(index).into(), &[command]).unwrap()[0].is_ok());
    }
    SnapshotStore::open(dir, OLD).unwrap().write(&machine.pin()).unwrap()
}
