//! The records whose values can't be read, and the commands that would need them.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::state::command::{Command, Compare, CompareOperator, CompareTarget, SortBy, Txn, TxnOp};
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::schema::{Applied, decode_owner, owner};
use crate::state::mvcc::store::Store;
use crate::state::mvcc::version_chain::RecordId;
use crate::state::read::reader::StateReader;
use crate::storage::{Error, ValueOwner};
use crate::types::{Key, KeyRange, Revision, Selector};

/// The most values that a message names.
const SHOWN_MAX: usize = 10;

/// Stands in for a lost value while a snapshot is loaded.
pub(in crate::state) fn placeholder(len: usize) -> Bytes {
    b"\0Quorate: this value is lost\0".iter().cycle().take(len).copied().collect()
}

/// A set of records, in key order.
#[derive(Debug, Clone, Default)]
pub(crate) struct LostValues(BTreeMap<(Bytes, RecordId), Key>);

impl LostValues {
    pub(crate) fn insert(&mut self, key: &Key, owner: ValueOwner) {
        self.0.insert((key.as_bytes().clone(), decode_owner(owner)), key.clone());
    }

    pub(crate) fn remove(&mut self, key: &Key, owner: ValueOwner) {
        self.0.remove(&(key.as_bytes().clone(), decode_owner(owner)));
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = ValueOwner> {
        self.0.keys().map(|(_, id)| owner(*id))
    }

    pub(crate) fn versions(&self) -> impl Iterator<Item = (&Key, Revision)> {
        self.0.iter().map(|((_, id), key)| (key, id.revision))
    }

    /// Whether applying a command to the published state may read one of these values. Both branches of a transaction
    /// count, because the state may change before it is applied. Blocks on the disk.
    pub(crate) fn are_needed_by(&self, command: &Command, reader: &StateReader) -> bool {
        self.are_read_by(command, reader, true)
    }

    /// Replaces placeholders by the originals that a command carries. Its comparisons for equality then have their true
    /// results. Returns whether it may read a placeholder in any other way. All earlier commands must be published.
    pub(crate) fn prepare_replay(&self, command: &Command, reader: &StateReader) -> Result<bool, Error> {
        for (key, value) in command.carried_values() {
            let from = self.0.range((key.clone(), RecordId::default())..);
            for ((_, id), _) in from.take_while(|((found, _), _)| found == key) {
                if let Some(wanted) = reader.value_record(owner(*id))?.filter(|wanted| wanted.matches(value)) {
                    reader.repair_value(&wanted, value)?;
                    reader.store.users.remove_from_cache(key);
                }
            }
        }
        let is_read_by = |command: &Command| self.are_read_by(command, reader, false);
        Ok(is_read_by(command) && with_taken_branch(command, reader).as_ref().is_none_or(is_read_by))
    }

    fn are_read_by(&self, command: &Command, reader: &StateReader, counts_equality: bool) -> bool {
        let _read_epoch = reader.store.read_epoch();
        let applied = reader.applied();
        command.operation.needs_lost_value(&LostValueCheck {
            lost: self,
            store: &reader.store,
            applied: &applied,
            counts_equality,
        })
    }
}

/// Finds out whether reads of the published state meet a lost value. A read that fails counts as meeting one.
pub(in crate::state) struct LostValueCheck<'a> {
    lost: &'a LostValues,
    pub(in crate::state) store: &'a Store,
    pub(in crate::state) applied: &'a Applied,
    /// Whether a comparison for equality counts as a read.
    counts_equality: bool,
}

impl LostValueCheck<'_> {
    /// Whether either branch of a transaction may read a lost value.
    pub(in crate::state) fn is_any_read_by(&self, txn: &Txn) -> bool {
        value_reads(txn, self.counts_equality).into_iter().any(|(keys, at)| {
            let from = self.lost.0.range((keys.start.clone(), RecordId::default())..);
            from.take_while(|((key, _), _)| keys.contains(key)).any(|((_, id), key)| self.is_read(key, id.revision, at))
        })
    }

    /// Whether the current value of any selected key is lost.
    pub(in crate::state) fn is_any_current(&self, is_selected: impl Fn(&Key) -> bool) -> bool {
        self.lost.versions().any(|(key, revision)| is_selected(key) && self.is_read(key, revision, Revision::ZERO))
    }

    /// Whether a read at `at` finds the version of a key that has this revision. Zero reads the current state.
    fn is_read(&self, key: &Key, revision: Revision, at: Revision) -> bool {
        let at = if at == Revision::ZERO { self.applied.revision } else { self.applied.revision.min(at) };
        let found = || self.store.users.find(key.as_ref(), at);
        at >= self.applied.compacted
            && found().map_or(true, |live| live.is_some_and(|live| live.meta.mod_revision == revision))
    }
}

impl fmt::Display for LostValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.versions().take(SHOWN_MAX).map(|(key, revision)| format!("{key} at revision {revision}"));
        f.write_str(&shown.collect::<Vec<_>>().join(", "))?;
        if self.len() > SHOWN_MAX { write!(f, " and {} more", self.len() - SHOWN_MAX) } else { Ok(()) }
    }
}

/// The command without the branch that it does not take in the published state; `None` if that is unknown.
fn with_taken_branch(command: &Command, reader: &StateReader) -> Option<Command> {
    let mut command = command.clone();
    let txn = command.operation.txn_mut()?;
    // A view may evaluate these differently from the log.
    if txn.compares.iter().any(|one| {
        matches!(one.target, CompareTarget::Lease(_) | CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_))
    }) {
        return None;
    }
    let compares = Txn { compares: txn.compares.clone(), ..Txn::default() };
    let (succeeded, _) = reader.view().query_txn(&compares, &mut |_| true).ok()?;
    let other = if succeeded { &mut txn.failure } else { &mut txn.success };
    other.clear();
    Some(command)
}

/// The keys whose values a transaction may read, and at which revision. Zero is the current one.
fn value_reads(txn: &Txn, counts_equality: bool) -> Vec<(Interval, Revision)> {
    let single = |key| Interval::from(&KeyRange::single(key));
    let compared = txn.compares.iter().filter_map(|Compare { key, target, operator }| match target {
        CompareTarget::Value(_)
            if !counts_equality && matches!(operator, CompareOperator::Equal | CompareOperator::NotEqual) =>
        {
            None
        }
        CompareTarget::Value(_) => Some(single(key)),
        CompareTarget::Every { end, target } if matches!(**target, CompareTarget::Value(_)) => {
            Some(Interval { start: key.as_bytes().clone(), end: end.clone() })
        }
        _ => None,
    });
    let mut reads: Vec<_> = compared.map(|keys| (keys, Revision::ZERO)).collect();
    for operation in txn.success.iter().chain(&txn.failure) {
        match operation {
            TxnOp::Get { selector: Selector::Range(_), limit: 0, .. } => {}
            TxnOp::Get { selector, keys_only: false, .. } | TxnOp::Take { selector } => {
                reads.push((selected(selector), Revision::ZERO));
            }
            TxnOp::Query(query) if query.limit > 0 && (!query.keys_only || query.sort == SortBy::Value) => {
                reads.push((selected(&query.selector), query.revision));
            }
            TxnOp::Update { key, value, previous, .. } if *previous || value.is_none() => {
                reads.push((single(key), Revision::ZERO));
            }
            TxnOp::Txn(nested) => reads.extend(value_reads(nested, counts_equality)),
            TxnOp::Get { .. }
            | TxnOp::Query(_)
            | TxnOp::Update { .. }
            | TxnOp::Put { .. }
            | TxnOp::PutFor { .. }
            | TxnOp::Delete { .. }
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. } => {}
        }
    }
    reads
}

fn selected(selector: &Selector) -> Interval {
    match selector {
        Selector::Key(key) => Interval::from(&KeyRange::single(key)),
        Selector::Range(range) => Interval::from(range),
    }
}
