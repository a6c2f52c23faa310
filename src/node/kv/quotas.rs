//! Quotas: setting them, counting existing data, and their alarms and metrics.
//!
//! A new quota counts changes at once. The leader counts the existing data in a pinned view while writes continue, and
//! commits the sum with a separate command. After a failover the new leader counts again. Unless it is forced, a quota
//! takes effect only if the existing data fits. `state` enforces it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;

use super::read::{barrier_error, read};
use super::submit::Submitter;
use crate::clock::{self, Instant};
use crate::host;
use crate::host::tasks::Task;
use crate::node::Node;
use crate::node::alarms::cause::{Cause, Causes};
use crate::node::context::Context;
use crate::node::request::{ReadError, ReadOptions, WriteError};
use crate::node::scrape::on_scrape;
use crate::raft::RaftNode;
use crate::state::command::Operation;
use crate::state::{Quota, QuotaChange, Quotas, Rejection, StateView, ViewError};
use crate::telemetry::Metrics;
use crate::types::{AlarmName, KeyRange, Revision};

/// The timeout for committing the counted size.
const TIMEOUT: Duration = Duration::from_secs(10);

/// While a quota is uncounted, the pause before this node checks its leadership again or retries a failed count.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// An alarm that is active while at least this share of a quota is used.
struct Threshold {
    percent: u64,
    name: AlarmName,
    action: &'static str,
}

/// The most severe threshold comes first.
const THRESHOLDS: [Threshold; 2] = [
    Threshold {
        percent: 99,
        name: AlarmName::QuotaFull,
        action: "delete keys under the prefix, or raise the limit with 'quorate quota set'; until then, writes that \
         exceed it are rejected with 507",
    },
    Threshold {
        percent: NEARLY_FULL_PERCENT,
        name: AlarmName::QuotaNearlyFull,
        action: "find out what is growing under the prefix; delete keys, or raise the limit with 'quorate quota set'",
    },
];

const NEARLY_FULL_PERCENT: u64 = 80;

/// Hysteresis: an active alarm clears only this many percent below its threshold, so that it does not flap.
const HYSTERESIS_PERCENT: u64 = 2;

/// Sets and removes quotas, and counts the data that existed before them.
pub(in crate::node) struct QuotaManager {
    context: Arc<Context>,
    /// Held while the bytes under a prefix are counted.
    counting: Mutex<()>,
    /// Whether the store's quota comes from etcd's setting, which operators expect to bound the history too.
    is_etcds: AtomicBool,
}

impl QuotaManager {
    pub(in crate::node) fn new(context: Arc<Context>) -> Self {
        Self { context, counting: Mutex::default(), is_etcds: AtomicBool::new(false) }
    }

    /// The quotas in the state that this node has applied.
    pub(in crate::node) fn local(&self) -> Quotas {
        self.context.started().map(|raft| raft.reader().applied().quotas.clone()).unwrap_or_default()
    }

    /// Exports the limit and usage of each quota.
    pub(in crate::node) fn register_metrics(self: &Arc<Self>, metrics: &Metrics) {
        let weak = Arc::downgrade(self);
        on_scrape(metrics, move |scrape| {
            let Some(quotas) = weak.upgrade().map(|manager| manager.local()) else { return Ok(()) };
            let sample = |quota: &Quota, bytes: u64| ([("prefix", label(&quota.prefix))], bytes as f64);
            let limits = quotas.iter().map(|quota| sample(&quota, quota.limit_bytes));
            scrape.gauges("quota_limit_bytes", "Limit of a quota", limits)?;
            let used = quotas.iter().filter_map(|quota| Some(sample(&quota, quota.used_bytes?)));
            scrape.gauges("quota_used_bytes", "Size of the keys and values that count against a quota", used)
        });
    }

    /// The quotas that are nearly full.
    pub(in crate::node) fn nearly_full(&self) -> Vec<Quota> {
        self.local().iter().filter(|quota| quota.percent() >= NEARLY_FULL_PERCENT).collect()
    }

    /// The leader's alarm for a history that would have filled etcd's quota. It rejects no write here.
    pub(in crate::node) fn history_cause(&self, raft: &RaftNode) -> Option<(String, Cause)> {
        let applied = raft.reader().applied();
        let kept = applied.timeline.kept_bytes();
        let limit = applied.quotas.get(b"")?.limit_bytes;
        (kept > limit && self.is_etcds.load(Ordering::Relaxed) && raft.leads()).then(|| {
            let detail = format!("the history has about {}, and the quota is {}", shown(kept), shown(limit));
            let action = "compact with 'etcdctl compaction REVISION', and set --auto-compaction-retention or --history; \
                          the quota counts only live keys, so the history grows until the disk is full";
            (label(b""), Cause { name: AlarmName::QuotaHistory, since: None, detail, action })
        })
    }

    /// Spawns the task that counts the existing data of new quotas while this node is the leader.
    pub(in crate::node) fn spawn_counting(self: &Arc<Self>, submitter: Submitter, raft: &RaftNode) {
        let inputs = (Arc::clone(self), raft.clone(), submitter);
        let work = Task::restarting("quota count", inputs, |(manager, raft, submitter)| async move {
            let mut declared = raft.quotas();
            loop {
                let quotas = declared.borrow_and_update().clone();
                let uncounted: Vec<_> = quotas.uncounted().map(|(prefix, since)| (prefix.clone(), since)).collect();
                for (prefix, since) in &uncounted {
                    if !raft.leads() {
                        break;
                    }
                    if let Err(error) = manager.count_quota(&submitter, &raft, prefix.clone(), *since).await {
                        tracing::warn!(quota = label(prefix), %error, "can't activate a new quota");
                    }
                }
                if !uncounted.is_empty() {
                    let _ = tokio::time::timeout(RETRY_PAUSE, declared.next_change()).await;
                } else if declared.changed().await.is_err() {
                    return;
                }
            }
        });
        self.context.tasks.spawn_until_stopped(work);
    }

    async fn count_quota(
        &self,
        submitter: &Submitter,
        raft: &RaftNode,
        prefix: Bytes,
        since: Revision,
    ) -> Result<(), WriteError> {
        let bytes = match raft.reader().view_at(since) {
            Ok(view) => {
                let raft = raft.clone();
                let stopping = self.context.tasks.stopping().clone();
                let counted = count(view, prefix.clone(), move || !raft.leads() || stopping.is_cancelled()).await;
                let Some(bytes) = counted.map_err(WriteError::before)? else { return Ok(()) };
                Some(bytes)
            }
            Err(ViewError::Compacted { .. }) => None,
            Err(ViewError::Future { .. }) => return Ok(()),
        };
        let change = QuotaChange::Count { prefix, since, bytes };
        submitter.command(Operation::Quota(change), clock::now() + TIMEOUT).await
    }
}

impl Node {
    /// A linearizable read of the quotas.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn quotas(&self, deadline: Instant) -> Result<Quotas, ReadError> {
        self.0.context.raft().map_err(ReadError::NotReady)?.read_barrier(deadline).await.map_err(barrier_error)?;
        Ok(self.local_quotas())
    }

    /// Creates or changes a quota. Returns it once the existing data is counted, or at the deadline.
    ///
    /// # Errors
    /// As [`Self::write`]. Without `force`, a limit below the size of the existing data is rejected. If counting ends
    /// after the deadline, the rejection is only logged by the leader.
    pub async fn set_quota(
        &self,
        prefix: Bytes,
        limit_bytes: u64,
        force: bool,
        deadline: Instant,
    ) -> Result<Quota, WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        let mut declared = raft.quotas();
        let change = QuotaChange::Set { prefix: prefix.clone(), limit_bytes, force };
        self.1.command(Operation::Quota(change), deadline).await?;
        let uncounted = Quota { prefix: prefix.clone(), limit_bytes, used_bytes: None };
        if raft.read_barrier(deadline).await.is_err() {
            return Ok(uncounted);
        }
        loop {
            declared.borrow_and_update();
            match self.local_quotas().get(&prefix) {
                Some(quota) if quota.used_bytes.is_some() => return Ok(quota),
                Some(_) => {}
                None => return Err(self.why_quota_is_gone(prefix, limit_bytes, deadline).await.into()),
            }
            if !matches!(tokio::time::timeout_at(deadline, declared.changed()).await, Ok(Ok(()))) {
                return Ok(uncounted);
            }
        }
    }

    /// Removes a quota, and returns its last status.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn remove_quota(&self, prefix: Bytes, deadline: Instant) -> Result<Quota, WriteError> {
        let quotas = self.quotas(deadline).await.map_err(WriteError::before)?;
        let quota = quotas.get(&prefix).ok_or_else(|| Rejection::NoSuchQuota { prefix: prefix.clone() })?;
        self.1.command(Operation::Quota(QuotaChange::Remove { prefix }), deadline).await?;
        Ok(quota)
    }

    /// Counts the bytes of the keys and values under a prefix. That takes about a second per million keys.
    ///
    /// # Errors
    /// As [`Self::read`]; [`ReadError::NotReady`] if the deadline passes first.
    pub async fn stored_bytes(&self, prefix: Bytes, deadline: Instant) -> Result<u64, ReadError> {
        let late = || {
            let why = "the stored bytes could not be counted within the deadline; allow more time with quorate-timeout";
            ReadError::NotReady(why.into())
        };
        // Only one count runs at a time, because it keeps the disk busy.
        let _turn = tokio::time::timeout_at(deadline, self.0.quotas.counting.lock()).await.map_err(|_| late())?;
        let view = read(&self.0.context, ReadOptions::linearizable(None, deadline)).await?.view;
        let stopping = self.0.context.tasks.stopping().clone();
        count(view, prefix, move || clock::now() >= deadline || stopping.is_cancelled()).await?.ok_or_else(late)
    }

    /// Why a quota that was just set no longer exists: the data exceeds it, or it was removed.
    async fn why_quota_is_gone(&self, prefix: Bytes, limit_bytes: u64, deadline: Instant) -> Rejection {
        match self.stored_bytes(prefix.clone(), deadline).await {
            Ok(used_bytes) if used_bytes > limit_bytes => Rejection::QuotaTooLow { prefix, limit_bytes, used_bytes },
            Ok(_) | Err(_) => Rejection::NoSuchQuota { prefix },
        }
    }

    /// Sets the quota of the whole store from this node's settings, in the background. Call it after [`Self::start`].
    /// It sets it once, so that members with different settings do not compete, and an operator can change the limit
    /// without a restart.
    pub(crate) fn declare_store_quota(&self, limit_bytes: u64) {
        self.0.quotas.is_etcds.store(true, Ordering::Relaxed);
        let work = Task::restarting("store quota", self.clone(), move |node| async move {
            while let Err(error) = node.set_store_quota(limit_bytes).await {
                if let WriteError::Rejected(_) = error {
                    return tracing::warn!(limit_bytes, %error, "can't set the quota of the store");
                }
                tracing::debug!(limit_bytes, %error, "the quota of the store is not set yet");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        self.0.context.tasks.spawn_until_stopped(work);
    }

    async fn set_store_quota(&self, limit_bytes: u64) -> Result<(), WriteError> {
        let deadline = clock::now() + TIMEOUT;
        let before = self.quotas(deadline).await.map_err(WriteError::before)?.get(b"").map(|quota| quota.limit_bytes);
        if before != Some(limit_bytes) {
            self.set_quota(Bytes::new(), limit_bytes, true, deadline).await?;
            tracing::info!(limit_bytes, before, "set the quota of the store");
        }
        Ok(())
    }
}

async fn count(
    view: StateView,
    prefix: Bytes,
    is_cancelled: impl Fn() -> bool + Send + 'static,
) -> Result<Option<u64>, ReadError> {
    let range = KeyRange::prefix(prefix).map_err(|error| ReadError::NotReady(error.to_string()))?;
    let counted = host::blocking(move || view.bytes(&range, is_cancelled)).await;
    Ok(counted.map_err(|error| ReadError::NotReady(error.to_string()))??)
}

/// The alarms for quotas that are filling up. Only the leader raises them.
#[derive(Debug, Default)]
pub(in crate::node) struct QuotaAlarms {
    /// For each prefix, the index of its active alarm in [`THRESHOLDS`].
    levels: BTreeMap<Bytes, usize>,
}

impl QuotaAlarms {
    pub(in crate::node) fn causes(&mut self, raft: &RaftNode) -> Causes {
        if raft.leads() { self.evaluate(&raft.reader().applied().quotas) } else { Causes::new() }
    }

    fn evaluate(&mut self, quotas: &Quotas) -> Causes {
        let mut found = Causes::new();
        let before = std::mem::take(&mut self.levels);
        for quota in quotas.iter() {
            let is_above = |at: &usize| {
                let slack =
                    if before.get(&quota.prefix).is_some_and(|level| level <= at) { HYSTERESIS_PERCENT } else { 0 };
                quota.percent() + slack >= THRESHOLDS[*at].percent
            };
            let Some(at) = (0..THRESHOLDS.len()).find(is_above) else { continue };
            let Quota { prefix, limit_bytes, used_bytes } = quota;
            let used = shown(used_bytes.unwrap_or_default());
            let limit = shown(limit_bytes);
            let detail = format!("{used} of the quota of {limit} are used");
            let Threshold { name, action, .. } = THRESHOLDS[at];
            found.push((label(&prefix), Cause { name, since: None, detail, action }));
            self.levels.insert(prefix, at);
        }
        found
    }
}

fn shown(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// The name of a quota in metrics and alarms.
pub(in crate::node) fn label(prefix: &[u8]) -> String {
    if prefix.is_empty() { "(all)".to_owned() } else { prefix.escape_ascii().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Level;
    use crate::state::command::Command;
    use crate::state::{Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

    #[test]
    fn a_filling_quota_raises_quota_nearly_full_and_then_quota_full() {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut index = 0;
        let mut apply = |operation| {
            let proposed_at = WallTime::ZERO;
            let principal = Principal::System;
            let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
            let command = Command { proposed_at, principal, request: None, operation };
            machine.apply_entry(position, &[command]).unwrap()[0].clone().unwrap();
            index += 1;
            machine.applied().quotas.clone()
        };
        let prefix = Bytes::from("k");
        apply(Operation::Raise(Level::QUOTAS));
        let uncounted =
            apply(Operation::Quota(QuotaChange::Set { prefix: prefix.clone(), limit_bytes: 100, force: false }));
        let mut filling = QuotaAlarms::default();
        assert_eq!(filling.evaluate(&uncounted), Causes::new());
        apply(Operation::Quota(QuotaChange::Count { prefix, since: Revision::ZERO, bytes: Some(0) }));
        let mut alarm_at = |percent: usize| {
            let value = vec![b'x'; percent - 1].into();
            let put = TxnOp::Put { key: Key::new("k").unwrap(), value, lease: LeaseId::ZERO };
            let found = filling.evaluate(&apply(Operation::Txn(Txn { success: vec![put], ..Txn::default() })));
            found.first().map_or("", |(subject, cause)| {
                assert_eq!(subject, "k");
                cause.name.as_str()
            })
        };
        let nearly = "quota_nearly_full";
        let full = "quota_full";
        let all = [79, 80, 78, 77, 98, 99, 100, 97, 96, 77].map(&mut alarm_at);
        assert_eq!(all, ["", nearly, nearly, "", nearly, full, full, full, nearly, ""]);
    }
}
