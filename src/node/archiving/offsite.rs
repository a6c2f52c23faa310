//! Writes that are acknowledged only after they are archived off-site.
//!
//! Success means that enough archives contain the write. If the deadline passes first, the error says that the write is
//! committed but not yet off-site. If too few backup targets are known, the write is rejected before it is proposed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{Archiving, PEER_TIMEOUT, ReceivedStatus};
use crate::clock::Instant;
use crate::node::request::WriteError;
use crate::raft::StateMark;
use crate::state::{OpReply, Txn, TxnOp, TxnReply};
use crate::types::{LogIndex, NodeId, Revision, Selector};

/// The pause before a failed read barrier is repeated.
const BARRIER_PAUSE: Duration = Duration::from_millis(50);

/// Which writes wait until they are off-site, and how many copies they need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsiteRule {
    /// The number of archives that must contain a write.
    pub min_copies: usize,
    /// Writes to keys with one of these prefixes always wait.
    pub prefixes: Vec<Bytes>,
}

impl Default for OffsiteRule {
    fn default() -> Self {
        Self { min_copies: 1, prefixes: Vec::new() }
    }
}

impl OffsiteRule {
    fn covers_key(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether a transaction may write a key under one of the prefixes.
    pub(super) fn covers(&self, txn: &Txn) -> bool {
        let touches = |op: &TxnOp| match op {
            TxnOp::Put { key, .. }
            | TxnOp::Update { key, .. }
            | TxnOp::PutFor { key, .. }
            | TxnOp::Delete { selector: Selector::Key(key) }
            | TxnOp::Take { selector: Selector::Key(key) } => self.covers_key(key.as_bytes()),
            // The keys under a prefix form a range: from the prefix to the first greater key without that prefix.
            TxnOp::Delete { selector: Selector::Range(range) } | TxnOp::Take { selector: Selector::Range(range) } => {
                self.prefixes.iter().any(|prefix| {
                    let ends_before = range.end().is_some_and(|end| end <= prefix);
                    let begins_after = &range.start()[..] > prefix && !range.start().starts_with(prefix);
                    !ends_before && !begins_after
                })
            }
            // The operations of a nested transaction are visited separately. A lease's keys are not known here.
            TxnOp::Get { .. } | TxnOp::Query(_) | TxnOp::Txn(_) | TxnOp::Grant { .. } | TxnOp::Revoke { .. } => false,
        };
        !self.prefixes.is_empty() && txn.has(&touches)
    }
}

/// Whether an operation has changed something.
fn wrote(reply: &OpReply) -> bool {
    match reply {
        OpReply::Put { .. } | OpReply::Updated { .. } | OpReply::Granted { .. } => true,
        OpReply::Delete { deleted } | OpReply::Revoked { deleted, .. } => *deleted > 0,
        OpReply::Taken { records } => !records.is_empty(),
        OpReply::Get { .. } | OpReply::Found { .. } => false,
        OpReply::Txn { responses, .. } => responses.iter().any(wrote),
    }
}

impl Archiving {
    /// The number of targets that count for off-site writes, on this node and on live peers.
    fn durable_targets(&self) -> usize {
        self.copies_of(None)
    }

    /// The number of archives that contain the entry at `index`. With `None`, the number of archives.
    fn copies_of(&self, index: Option<LogIndex>) -> usize {
        // Keyed by store, because two targets with the same store are only one copy.
        let mut targets: BTreeMap<u64, Option<LogIndex>> = BTreeMap::new();
        let list = self.list();
        let own = list.iter().filter(|target| target.settings.durable).map(|target| {
            let archived = target.handle.status().borrow().archived.map(|archived| archived.position.index);
            (target.url_hash, archived)
        });
        let received = self.0.received.lock();
        for (target, archived) in own.chain(peer_progress(&received, index)) {
            let known = targets.entry(target).or_default();
            *known = (*known).max(archived);
        }
        targets.values().filter(|archived| **archived >= index).count()
    }

    /// The state mark of a log entry at or after the write that returned `revision`. Archives are checked by log index,
    /// because the revision may be wrong if the leader's replica is corrupt.
    async fn entry_after_write(&self, revision: Revision, deadline: Instant) -> Option<StateMark> {
        let raft = &self.0.peers.raft;
        let is_applied = raft.leads() && raft.applied().borrow().revision >= revision;
        while !is_applied && raft.read_barrier(deadline).await.is_err() {
            tokio::time::timeout_at(deadline, tokio::time::sleep(BARRIER_PAUSE)).await.ok()?;
        }
        raft.integrity().last_change()
    }

    /// Returns once enough archives have the write that made this revision.
    pub(in crate::node) async fn offsite(&self, revision: Revision, deadline: Instant) -> Result<(), WriteError> {
        let mut changed = self.0.changed.subscribe();
        let wanted = self.0.offsite.min_copies;
        let entry = Box::pin(self.entry_after_write(revision, deadline)).await;
        let entry = entry.ok_or(WriteError::NotOffsite { revision, copies: 0, wanted })?;
        {
            let mut newest = self.0.wanted.lock();
            *newest = (*newest).max(entry.revision);
        }
        let mut asked = false;
        loop {
            changed.borrow_and_update();
            let copies = self.copies_of(Some(entry.index));
            if copies >= wanted {
                return Ok(());
            }
            if !std::mem::replace(&mut asked, true) {
                self.request_upload(entry.revision);
                self.0.send_now.notify_one();
            }
            if !matches!(tokio::time::timeout_at(deadline, changed.changed()).await, Ok(Ok(()))) {
                return Err(WriteError::NotOffsite { revision, copies, wanted });
            }
        }
    }
}

/// The last archived entry of each durable target, as peers last reported it. Without `index`, only live peers count.
/// With it, all do, because archived data stays archived.
fn peer_progress(
    received: &BTreeMap<NodeId, ReceivedStatus>,
    index: Option<LogIndex>,
) -> impl Iterator<Item = (u64, Option<LogIndex>)> {
    let counts = move |received: &&ReceivedStatus| index.is_some() || received.at.elapsed() < PEER_TIMEOUT;
    let targets = received.values().filter(counts).flat_map(|received| &received.reported.targets);
    let durable = targets.filter(|target| target.durable);
    durable.map(|target| (target.url_hash, target.archived.map(|archived| archived.position.index)))
}

impl Archiving {
    /// Whether this node's rule requires a transaction to be archived before it is acknowledged.
    pub(in crate::node) fn requires_offsite(&self, txn: &Txn) -> bool {
        self.0.offsite.covers(txn)
    }

    pub(in crate::node) fn is_offsite_key(&self, key: &[u8]) -> bool {
        self.0.offsite.covers_key(key)
    }

    /// Fails if too few backup targets are known for an off-site write.
    pub(in crate::node) fn check_offsite_targets(&self) -> Result<(), WriteError> {
        let known = self.durable_targets();
        let wanted = self.0.offsite.min_copies;
        if known < wanted { Err(WriteError::NoOffsite { known, wanted }) } else { Ok(()) }
    }

    /// The revision that must be archived for a transaction; `None` if it changed nothing.
    pub(in crate::node) fn written_revision(reply: &TxnReply) -> Option<Revision> {
        reply.responses.iter().any(wrote).then_some(reply.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::super::messages::{ArchivedPosition, PeerStatus, PeerTargetStatus};
    use super::*;
    use crate::clock;
    use crate::types::{Key, KeyRange, LeaseId, LogPosition, Term};

    fn range(start: &'static [u8], end: Option<&'static [u8]>) -> TxnOp {
        let range = KeyRange::new(start, end.map(Bytes::from_static)).unwrap();
        TxnOp::Delete { selector: Selector::Range(range) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_target_known_only_to_a_dead_peer_does_not_count_for_new_offsite_writes() {
        let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(8) };
        let archived = Some(ArchivedPosition { position, revision: Revision::new(5) });
        let targets = vec![PeerTargetStatus { durable: true, url_hash: 7, archived, ..PeerTargetStatus::default() }];
        let reported = PeerStatus { targets, ..PeerStatus::default() };
        let received = BTreeMap::from([(NodeId::new(2), ReceivedStatus { at: clock::now(), reported })]);
        let known = (7, Some(position.index));
        let reached = Some(position.index);
        assert_eq!(peer_progress(&received, None).collect::<Vec<_>>(), [known]);
        tokio::time::sleep(PEER_TIMEOUT).await;
        assert_eq!(peer_progress(&received, None).count(), 0);
        assert_eq!(peer_progress(&received, reached).collect::<Vec<_>>(), [known], "its archived entries still count");
    }

    #[test]
    fn an_offsite_rule_covers_every_operation_that_may_write_under_its_prefixes() {
        let rule = OffsiteRule { min_copies: 1, prefixes: vec![Bytes::from_static(b"money/")] };
        let covers = |op: TxnOp| rule.covers(&Txn { failure: vec![op], ..Txn::default() });
        let put = |key: &str| TxnOp::Put {
            key: Key::new(key.to_owned()).unwrap(),
            value: Bytes::new(),
            lease: LeaseId::ZERO,
        };
        assert!(covers(put("money/1")) && !covers(put("money")) && !covers(put("n")));
        assert!(!covers(TxnOp::Get { selector: Selector::Range(KeyRange::all()), limit: 1, keys_only: false }));
        assert!(
            covers(range(b"a", None))
                && covers(range(b"money/5", Some(b"money/6")))
                && covers(range(b"m", Some(b"money/0")))
        );
        assert!(!covers(range(b"a", Some(b"money/"))) && !covers(range(b"money0", None)) && !covers(range(b"n", None)));
        assert!(!OffsiteRule::default().covers(&Txn { success: vec![put("money/1")], ..Txn::default() }));
    }
}
