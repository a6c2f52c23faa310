//! A slow, simple reference implementation of transactions on maps.
//!
//! It omits the byte limits, which random transactions do not reach.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::super::apply::txn::KEYS_MAX;
use super::super::*;
use super::harness::key;
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector};

pub(super) type Map = BTreeMap<Bytes, (RecordMeta, Bytes)>;

pub(super) type Leases = BTreeMap<LeaseId, Lease>;

/// A transaction in progress.
pub(super) struct Naive<'a> {
    /// The store at each revision.
    states: &'a [Map],
    compacted: Revision,
    /// The store as the transaction has changed it, and which keys it changed.
    pub(super) work: Map,
    pub(super) touched: BTreeSet<Bytes>,
    leases: Leases,
    /// The leases that the transaction has revoked.
    ended: BTreeSet<LeaseId>,
    passed: usize,
}

impl<'a> Naive<'a> {
    pub(super) fn new(states: &'a [Map], compacted: Revision, leases: Leases) -> Self {
        let work = states.last().unwrap().clone();
        Self { states, compacted, work, touched: BTreeSet::new(), leases, ended: BTreeSet::new(), passed: 0 }
    }

    /// The leases after the transaction. A single-key lease exists only while its key is attached to it.
    pub(super) fn leases(&self) -> Leases {
        let is_held = |id, key: &Key| self.work.get(key.as_bytes()).is_some_and(|(meta, _)| meta.lease == id);
        let mut leases = self.leases.clone();
        leases.retain(|id, lease| lease.key.as_ref().is_none_or(|key| is_held(*id, key)));
        leases
    }

    /// The revision that the transaction will have.
    pub(super) fn next(&self) -> Revision {
        Revision::new(self.states.len() as u64)
    }

    /// Runs a transaction. Returns whether all comparisons held, and the responses.
    pub(super) fn run(&mut self, txn: &Txn) -> Result<(bool, Vec<OpReply>), Rejection> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.holds(compare)?;
        }
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let responses = operations.iter().map(|operation| self.operate(operation)).collect::<Result<_, _>>()?;
        Ok((succeeded, responses))
    }

    fn operate(&mut self, operation: &TxnOp) -> Result<OpReply, Rejection> {
        Ok(match operation {
            TxnOp::Put { key, value, lease } => self.put(key, value.clone(), *lease)?,
            TxnOp::Get { selector, limit, keys_only } => {
                let found = self.select(selector)?;
                let count = found.len() as u64;
                let records =
                    found.into_iter().take(*limit as usize).map(|record| response_record(record, *keys_only)).collect();
                OpReply::Get { records, count, keys_only: *keys_only }
            }
            TxnOp::Delete { selector } => OpReply::Delete { deleted: self.remove(selector)?.len() as u64 },
            TxnOp::Take { selector } => OpReply::Taken { records: self.remove(selector)? },
            TxnOp::Update { key, value, lease, previous } => {
                let Some((meta, old)) = self.work.get(key.as_bytes()).cloned() else {
                    let missing = || Rejection::NothingToKeep { key: key.clone() };
                    return self.put(key, value.clone().ok_or_else(missing)?, lease.ok_or_else(missing)?);
                };
                let before = Record { key: key.clone(), value: old.clone(), meta };
                match self.put(key, value.clone().unwrap_or(old), lease.unwrap_or(meta.lease))? {
                    OpReply::Put { key, meta } if *previous => OpReply::Updated { key, meta, previous: before },
                    reply => reply,
                }
            }
            TxnOp::Query(query) => self.query(query)?,
            TxnOp::Txn(txn) => {
                let (succeeded, responses) = self.run(txn)?;
                OpReply::Txn { succeeded, responses }
            }
            TxnOp::Grant { lease, ttl_ms } => {
                self.grant(*lease, Lease { ttl_ms: *ttl_ms, ..Lease::default() })?;
                OpReply::Granted { lease: *lease }
            }
            TxnOp::Revoke { lease } => {
                self.leases.get(lease).ok_or(Rejection::NoSuchLease { lease: *lease })?;
                OpReply::Revoked { deleted: self.end(*lease), more: false }
            }
            TxnOp::PutFor { key, value, lease, ttl_ms } => {
                let new_lease = Lease { ttl_ms: *ttl_ms, key: Some(key.clone()), ..Lease::default() };
                let current_lease = self.work.get(key.as_bytes()).map_or(LeaseId::ZERO, |(meta, _)| meta.lease);
                let is_own = self.leases.get(&current_lease).is_some_and(|own| own.key.as_ref() == Some(key));
                let lease = if is_own { current_lease } else { *lease };
                if is_own {
                    self.leases.insert(current_lease, new_lease);
                } else {
                    self.grant(lease, new_lease)?;
                }
                self.put(key, value.clone(), lease)?
            }
        })
    }

    fn grant(&mut self, id: LeaseId, lease: Lease) -> Result<(), Rejection> {
        if self.leases.contains_key(&id) || self.ended.contains(&id) {
            return Err(Rejection::LeaseExists { lease: id });
        }
        self.leases.insert(id, lease);
        Ok(())
    }

    /// Revokes a lease, and returns the number of keys deleted.
    pub(super) fn end(&mut self, id: LeaseId) -> u64 {
        self.leases.remove(&id);
        self.ended.insert(id);
        let keys: Vec<Bytes> =
            self.work.iter().filter(|(_, (meta, _))| meta.lease == id).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.work.remove(key);
            self.touched.insert(key.clone());
        }
        keys.len() as u64
    }

    fn put(&mut self, key: &Key, value: Bytes, lease: LeaseId) -> Result<OpReply, Rejection> {
        let next = self.next();
        let current_lease = self.work.get(key.as_bytes()).map_or(LeaseId::ZERO, |(meta, _)| meta.lease);
        if lease != LeaseId::ZERO && lease != current_lease {
            match &self.leases.get(&lease).ok_or(Rejection::NoSuchLease { lease })?.key {
                Some(other) if other != key => return Err(Rejection::LeaseOfKey { lease, key: other.clone() }),
                _ => {}
            }
        }
        let meta = match self.work.get(key.as_bytes()) {
            Some((meta, _)) if meta.mod_revision == next => RecordMeta { lease, ..*meta },
            Some((meta, _)) => RecordMeta { mod_revision: next, version: meta.version + 1, lease, ..*meta },
            None => RecordMeta { create_revision: next, mod_revision: next, version: 1, lease },
        };
        self.work.insert(key.as_bytes().clone(), (meta, value));
        self.touched.insert(key.as_bytes().clone());
        Ok(OpReply::Put { key: key.clone(), meta })
    }

    fn remove(&mut self, selector: &Selector) -> Result<Vec<Record>, Rejection> {
        let found = self.select(selector)?;
        for record in &found {
            self.work.remove(record.key.as_bytes());
            self.touched.insert(record.key.as_bytes().clone());
        }
        Ok(found)
    }

    fn query(&mut self, query: &Query) -> Result<OpReply, Rejection> {
        let found = if query.revision == Revision::ZERO {
            self.select(&query.selector)?
        } else {
            let requested = query.revision;
            let newest = Revision::new(self.states.len() as u64 - 1);
            if requested > newest {
                return Err(Rejection::NotWritten { requested, newest });
            }
            if requested < self.compacted {
                return Err(Rejection::Compacted { requested, oldest: self.compacted });
            }
            let found = select(&self.states[requested.get() as usize], &query.selector);
            if let Selector::Range(_) = query.selector {
                self.select(&query.selector)?;
                self.count_keys(found.len())?;
            }
            found
        };
        let count = found.len() as u64;
        let is_within = |revision: Revision, span: Span| {
            revision >= span.min && (span.max == Revision::ZERO || revision <= span.max)
        };
        let mut records: Vec<Record> = found
            .into_iter()
            .filter(|record| is_within(record.meta.mod_revision, query.modified))
            .filter(|record| is_within(record.meta.create_revision, query.created))
            .collect();
        // Selection sort. Ties stay in key order.
        let mut sorted = Vec::new();
        let number = |number: u64| number.to_be_bytes().to_vec();
        let rank = |record: &Record| match query.sort {
            SortBy::Key => record.key.as_bytes().to_vec(),
            SortBy::Value => record.value.to_vec(),
            SortBy::Version => number(record.meta.version),
            SortBy::CreateRevision => number(record.meta.create_revision.get()),
            SortBy::ModRevision => number(record.meta.mod_revision.get()),
        };
        while !records.is_empty() {
            let mut best = 0;
            for (at, record) in records.iter().enumerate() {
                let this = rank(record);
                let best_yet = rank(&records[best]);
                if if query.descending { this > best_yet } else { this < best_yet } {
                    best = at;
                }
            }
            sorted.push(response_record(records.remove(best), query.keys_only));
        }
        let limit = query.limit as usize;
        let more = limit > 0 && sorted.len() > limit;
        sorted.truncate(limit);
        Ok(OpReply::Found { records: sorted, count, more, keys_only: query.keys_only })
    }

    /// The records that a selector matches, including the transaction's own changes.
    fn select(&mut self, selector: &Selector) -> Result<Vec<Record>, Rejection> {
        if let Selector::Range(range) = selector {
            let keys: BTreeSet<&Bytes> = self.work.keys().chain(&self.touched).collect();
            self.count_keys(keys.into_iter().filter(|key| range.contains(key)).count())?;
        }
        Ok(select(&self.work, selector))
    }

    fn count_keys(&mut self, keys: usize) -> Result<(), Rejection> {
        self.passed += keys;
        if self.passed > KEYS_MAX { Err(Rejection::TooManyKeys { limit: KEYS_MAX as u64 }) } else { Ok(()) }
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, Rejection> {
        let before = self.states.last().unwrap();
        let Compare { key, target, operator } = compare;
        let CompareTarget::Every { end, target } = target else {
            return Ok(meets(before.get(key.as_bytes()), target, *operator));
        };
        let range = KeyRange::new(key.as_bytes().clone(), end.clone()).unwrap();
        let mut found = before.iter().filter(|(key, _)| range.contains(key)).peekable();
        if found.peek().is_none() {
            return Ok(meets(None, target, *operator));
        }
        for (_, record) in found {
            self.count_keys(1)?;
            if !meets(Some(record), target, *operator) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn meets(found: Option<&(RecordMeta, Bytes)>, target: &CompareTarget, operator: CompareOperator) -> bool {
    let meta = found.map_or(RecordMeta::default(), |(meta, _)| *meta);
    let ordering = match target {
        CompareTarget::Value(operand) => match found {
            Some((_, value)) => value[..].cmp(&operand[..]),
            None => return false,
        },
        CompareTarget::Version(operand) => meta.version.cmp(operand),
        CompareTarget::CreateRevision(operand) => meta.create_revision.cmp(operand),
        CompareTarget::ModRevision(operand) => meta.mod_revision.cmp(operand),
        CompareTarget::Lease(operand) => meta.lease.cmp(operand),
        CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_) => unreachable!("not generated: {target:?}"),
    };
    match operator {
        CompareOperator::Equal => ordering.is_eq(),
        CompareOperator::NotEqual => ordering.is_ne(),
        CompareOperator::Less => ordering.is_lt(),
        CompareOperator::Greater => ordering.is_gt(),
        CompareOperator::LessOrEqual => ordering.is_le(),
        CompareOperator::GreaterOrEqual => ordering.is_ge(),
    }
}

fn response_record(record: Record, keys_only: bool) -> Record {
    if keys_only { Record { value: Bytes::new(), ..record } } else { record }
}

/// What a selector matches in a map, in key order.
pub(super) fn select(state: &Map, selector: &Selector) -> Vec<Record> {
    let wanted = |key: &Bytes| match selector {
        Selector::Key(wanted) => wanted.as_bytes() == key,
        Selector::Range(range) => range.contains(key),
    };
    let found = state.iter().filter(|(name, _)| wanted(name));
    found.map(|(name, (meta, value))| Record { key: key(name), value: value.clone(), meta: *meta }).collect()
}
