//! Simulated clients. Each runs one operation at a time on a machine of its choice, and records the result.
//!
//! Every write has a unique idempotency key, so that it can be found in the log. Each operation records the newest
//! revision known when it was sent (`floor`). A write with unknown outcome is retried on another machine with the same
//! key. These clients do not use HTTP.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::node::{Consistency, Node, ReadError, ReadOptions, WriteError};
use quorate::internals::state::{
    Compare, CompareOperator, CompareTarget, Principal, RangeRead, Record, RequestId, Txn, TxnOp, TxnReply,
};
use quorate::internals::storage::Order;
use quorate::types::{Key, KeyRange, LeaseId, Revision, Selector};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::sim::machine::Machine;
use crate::sim::network::MachineIndex;
use crate::sim::plan::Plan;
use crate::sim::world::Planted;

/// An operation and all that is known of it.
#[derive(Debug, Clone)]
pub(crate) struct Op {
    pub(crate) id: u64,
    pub(crate) place: MachineIndex,
    pub(crate) what: OpKind,
    pub(crate) called: u64,
    /// The step of the latest attempt. `repeats` counts the earlier ones.
    pub(crate) asked: u64,
    pub(crate) repeats: u32,
    /// The newest revision that any client had seen before the call.
    pub(crate) floor: Revision,
    /// The newest acknowledged compaction before the call.
    pub(crate) oldest: Revision,
    /// The number of steps for which the operation's machine was suspended, with its monotonic clock stopped.
    pub(crate) suspended: u64,
}

/// The request of an operation.
#[derive(Debug, Clone)]
pub(crate) enum OpKind {
    Write(Txn),
    Read {
        consistency: Consistency,
        at: Option<Revision>,
        of: ReadScope,
    },
    /// A lease keepalive.
    Keep(LeaseId),
}

/// The keys that a read covers.
#[derive(Debug, Clone)]
pub(crate) enum ReadScope {
    Key(Key),
    All,
}

/// The outcome of an operation.
#[derive(Debug, Clone)]
pub(crate) enum End {
    Written(TxnReply),
    /// The write was not applied, and never will be.
    Refused(String),
    /// The write may have been applied, or may be applied later.
    Unknown(String),
    Found {
        revision: Revision,
        records: Vec<Record>,
    },
    /// The revision was compacted. Holds the oldest readable one.
    Compacted(Revision),
    /// A read or a keepalive failed.
    Failed(String),
    /// The lease was renewed.
    Kept,
}

/// A short, deterministic form for the trace.
impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Written(reply) => write!(f, "written {} {}", reply.revision, reply.succeeded),
            Self::Found { revision, records } => write!(f, "found {} at {revision}", records.len()),
            Self::Compacted(oldest) => write!(f, "compacted, from {oldest} on"),
            Self::Refused(why) => write!(f, "refused: {why}"),
            Self::Unknown(why) => write!(f, "unknown: {why}"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::Kept => f.write_str("kept"),
        }
    }
}

/// The outcomes of finished operations, by operation id.
pub(crate) type Ends = Arc<Mutex<Vec<(u64, End)>>>;

/// The maximum number of retries of a write.
const REPEATS_MAX: u32 = 6;

/// How long leases last, in milliseconds.
pub(crate) const LEASE_MS: u64 = 700;

/// Keys that have leases of their own. Nobody deletes them.
const LEASED_KEYS: usize = 4;

impl Op {
    /// Whether to retry after this outcome. `None` means that no response arrived.
    pub(crate) fn is_open(&self, end: Option<&End>) -> bool {
        let may_repeat = self.repeats < REPEATS_MAX && matches!(self.what, OpKind::Write(_));
        // A rejected retry says nothing about the earlier attempts.
        may_repeat
            && (self.repeats > 0 && matches!(end, Some(End::Refused(_))) || matches!(end, None | Some(End::Unknown(_))))
    }

    /// The idempotency key. With the planted bug, each attempt has a different one.
    fn request(&self, planted: Option<Planted>) -> RequestId {
        let attempt = if planted == Some(Planted::DoubleApply) { self.repeats } else { 0 };
        RequestId::new(format!("{} {attempt}", self.id), u128::from(self.id))
    }
}

pub(crate) fn key(number: usize) -> Key {
    Key::new(format!("k{number:03}")).expect("short and not empty")
}

/// The prefix of keys that are only put and read, for the black-box linearizability checker.
pub(crate) const PLAIN: &str = "h";

const PLAIN_KEYS: usize = 3;

/// The operation of a client that only writes. It repeats a few keys, which keeps the history small.
pub(crate) fn put(id: u64, operations: usize) -> OpKind {
    let value = Bytes::from(id.to_string());
    let put = |number| TxnOp::Put { key: key(number % 16), value: value.clone(), lease: LeaseId::ZERO };
    OpKind::Write(Txn { success: (0..operations).map(put).collect(), ..Txn::default() })
}

/// The operation of a client that only reads. The response's revision must reflect writes to other keys too.
pub(crate) fn get(consistency: Consistency) -> OpKind {
    OpKind::Read { consistency, at: None, of: ReadScope::Key(key(1)) }
}

/// Generates a random operation.
pub(crate) fn draw(random: &mut SmallRng, id: u64, plan: &Plan, floor: Revision, lease: Option<LeaseId>) -> OpKind {
    let (keys, padding) = (plan.keys, if plan.long_values { "xxxxxxx" } else { "x" });
    let one = key(random.random_range(0..keys));
    let put = |key: &Key, random: &mut SmallRng| TxnOp::Put {
        key: key.clone(),
        value: Bytes::from(format!("{id} {}", padding.repeat(random.random_range(0..300)))),
        lease: LeaseId::ZERO,
    };
    match random.random_range(0..121) {
        115.. => match lease.filter(|_| random.random_bool(0.6)) {
            Some(lease) => OpKind::Keep(lease),
            None => {
                let name = format!("g{}", random.random_range(0..LEASED_KEYS));
                let (key, value) = (Key::new(name).expect("short and not empty"), Bytes::from(id.to_string()));
                let put = TxnOp::PutFor { key, value, lease: LeaseId::new(id), ttl_ms: LEASE_MS };
                OpKind::Write(Txn { success: vec![put], ..Txn::default() })
            }
        },
        100.. => {
            let plain =
                Key::new(format!("{PLAIN}{}", random.random_range(0..PLAIN_KEYS))).expect("short and not empty");
            if random.random_bool(0.4) {
                return OpKind::Write(Txn { success: vec![put(&plain, random)], ..Txn::default() });
            }
            OpKind::Read { consistency: Consistency::Linearizable, at: None, of: ReadScope::Key(plain) }
        }
        0..30 => OpKind::Write(Txn { success: vec![put(&one, random)], ..Txn::default() }),
        30..38 => {
            let selector = Selector::Key(one);
            OpKind::Write(Txn { success: vec![TxnOp::Delete { selector }], ..Txn::default() })
        }
        38..55 => {
            let other = key(random.random_range(0..keys));
            let (target, operator) = if random.random_bool(0.5) {
                (CompareTarget::Version(random.random_range(0..3)), CompareOperator::GreaterOrEqual)
            } else {
                (CompareTarget::ModRevision(floor), CompareOperator::LessOrEqual)
            };
            let compares = vec![Compare { key: one.clone(), target, operator }];
            let success = vec![put(&one, random), put(&other, random)];
            let failure =
                vec![TxnOp::Get { selector: Selector::Key(one), limit: 1, keys_only: false }, put(&other, random)];
            OpKind::Write(Txn { compares, success, failure })
        }
        55..58 => {
            let range = KeyRange::new("k", None).expect("a range");
            OpKind::Write(Txn { success: vec![TxnOp::Delete { selector: Selector::Range(range) }], ..Txn::default() })
        }
        drawn => {
            let consistency = match drawn {
                58..80 => Consistency::Linearizable,
                80..90 => Consistency::Bounded { max_staleness: Duration::from_millis(random.random_range(10..3_000)) },
                _ => Consistency::Stale,
            };
            let back = Revision::new(floor.get().saturating_sub(random.random_range(0..20)));
            let at = random.random_bool(0.15).then_some(back);
            let of = if random.random_bool(0.8) { ReadScope::Key(one) } else { ReadScope::All };
            OpKind::Read { consistency, at, of }
        }
    }
}

/// A read's `min_revision`. A third of the stale and bounded reads use the newest revision that the client knew.
pub(crate) fn min_revision(op: &Op) -> Option<Revision> {
    match &op.what {
        OpKind::Read { consistency: Consistency::Stale | Consistency::Bounded { .. }, at: None, .. } => {
            op.id.is_multiple_of(3).then_some(op.floor)
        }
        OpKind::Read { .. } | OpKind::Write(_) | OpKind::Keep(_) => None,
    }
}

/// Starts the operation on a machine. Returns `false` if no process runs there.
pub(crate) fn call(machine: &Machine, op: &Op, patience: Duration, ends: &Ends, planted: Option<Planted>) -> bool {
    let (id, mut what, ends, request) = (op.id, op.what.clone(), Arc::clone(ends), op.request(planted));
    let min_revision = min_revision(op);
    let lies = match planted {
        Some(Planted::StaleRead) => id.is_multiple_of(8),
        Some(Planted::StaleReadAfterClockJump) => machine.skew != 0,
        _ => false,
    };
    if let (true, OpKind::Read { consistency, .. }) = (lies, &mut what) {
        *consistency = Consistency::Stale;
    }
    // In a run with authentication, these clients bypass the permission checks.
    let principal = if machine.outside.is_some() { Principal::System } else { Principal::Anonymous };
    // Members may differ in `--etcd-ordering`, so a retry can ask for another order than the first attempt.
    let keeps_order = machine.place != 0;
    machine
        .within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let end = execute(&node, (principal, request), what, keeps_order, min_revision, patience).await;
                ends.lock().push((id, end));
            });
        })
        .is_some()
}

async fn execute(
    node: &Node,
    (principal, request): (Principal, RequestId),
    what: OpKind,
    keeps_order: bool,
    min_revision: Option<Revision>,
    patience: Duration,
) -> End {
    let deadline = Node::deadline_in(patience);
    match what {
        OpKind::Write(txn) => {
            let written = match keeps_order {
                true => node.write_in_order(txn, principal, Some(request), deadline).await,
                false => node.write(txn, principal, Some(request), deadline).await,
            };
            match written {
                Ok(reply) => End::Written(reply),
                Err(error @ (WriteError::OutcomeUnknown(_) | WriteError::Rejected(_))) => {
                    End::Unknown(error.to_string())
                }
                Err(error) => End::Refused(error.to_string()),
            }
        }
        OpKind::Keep(lease) => match node.keep_lease_alive(lease, deadline).await {
            Ok(_) => End::Kept,
            Err(error) => End::Failed(error.to_string()),
        },
        OpKind::Read { consistency, at, of } => {
            let options = ReadOptions { consistency, min_revision, at_revision: at, local_only: false, deadline };
            match read(node, options, of).await {
                Ok((revision, records)) => End::Found { revision, records },
                Err(ReadError::Compacted { oldest, .. }) => End::Compacted(oldest),
                Err(error) => End::Failed(error.to_string()),
            }
        }
    }
}

async fn read(node: &Node, options: ReadOptions, of: ReadScope) -> Result<(Revision, Vec<Record>), ReadError> {
    let view = node.read(options).await?.view;
    let records = match of {
        ReadScope::Key(key) => view.get(&key)?.into_iter().collect(),
        ReadScope::All => view.range(&everything())?.records,
    };
    Ok((view.revision(), records))
}

/// A listing of all keys.
pub(crate) fn everything() -> RangeRead {
    let range = KeyRange::new("k", None).expect("a range");
    RangeRead { range, order: Order::Ascending, limit: 1_000, bytes_max: 1 << 20, keys_only: false }
}
