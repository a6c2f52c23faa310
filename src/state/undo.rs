//! Plans the writes that put a key range back to an earlier revision, one page at a time.
//!
//! The plan is the difference between the target revision and the revision of a preview. A key that changed after the
//! preview is never written. Planning a page again after it was written therefore yields no second write.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::caller::Principal;
use super::command::{Compare, CompareOperator, CompareTarget, Txn, TxnOp};
use super::level::Level;
use super::past_changes::CHUNK_ROWS;
use super::restore_rules::{BatchSize, LeaseRule, is_restored};
use super::schema::{Applied, stored_key};
use super::space::{LiveValue, RecordSpace};
use super::view::StateView;
use super::view_query::QueryError;
use crate::storage::Error;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{KeyRange, LeaseId, Revision, Selector};

/// A page of a preview examines about this many keys, and compares this many bytes. A batch may take twice as many, so
/// that a preview of one page stays one transaction while other clients add keys.
const EXAMINED_KEYS_MAX: usize = 20 * CHUNK_ROWS;
const COMPARED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// What to put back.
#[derive(Debug, Clone)]
pub(crate) struct Undo {
    /// The keys that earlier pages have not covered.
    pub(crate) range: KeyRange,
    pub(crate) is_first_page: bool,
    pub(crate) target: Revision,
    pub(crate) preview: Revision,
    /// The TTL for keys whose lease has ended. Without it they are left out.
    pub(crate) lease_ttl_ms: Option<u64>,
    pub(crate) principal: Principal,
}

/// What happens to a key that differs between the target and the preview.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UndoAction {
    Create,
    Change,
    Delete,
    /// It changed after the preview, and equals the target now.
    AlreadyRestored,
    /// It changed after the preview in another way, or the replacement of its lease can't be used.
    Conflict,
    Claim,
    LeaseEnded,
    Mirrored,
}

/// How much one page covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UndoPageKind {
    /// At most this many keys, without a transaction.
    Preview(usize),
    /// One transaction.
    Batch,
}

/// One page of the plan.
#[derive(Debug, Default)]
pub(crate) struct UndoPage {
    /// In key order.
    pub(crate) keys: Vec<(Bytes, UndoAction)>,
    pub(crate) size: BatchSize,
    /// The guarded writes of a batch.
    pub(crate) txn: Txn,
    /// The first key of the next page.
    pub(crate) next: Option<Bytes>,
}

/// The write of one key.
struct KeyWrite {
    /// `None` deletes the key.
    old: Option<LiveValue>,
    /// The key's current `mod_revision`; `None` if it is absent.
    current: Option<Revision>,
    lease: LeaseChoice,
}

/// The lease of a key that is put back.
#[derive(Clone, Copy)]
enum LeaseChoice {
    /// Zero for none.
    Attach(LeaseId),
    /// A new lease, with its TTL in milliseconds.
    Grant(LeaseId, u64),
    /// The key stays on its lease, to which the caller is not authorized to attach a key.
    Keep,
}

struct Planner<'a> {
    view: &'a StateView,
    space: &'a RecordSpace,
    applied: &'a Applied,
    undo: &'a Undo,
    kind: UndoPageKind,
    page: UndoPage,
    granted: BTreeSet<LeaseId>,
    compared_bytes: usize,
}

impl Planner<'_> {
    fn is_same(&mut self, key: &[u8], old: Option<&LiveValue>, new: Option<&LiveValue>) -> Result<bool, Error> {
        let (Some(old), Some(new)) = (old, new) else { return Ok(old.is_none() && new.is_none()) };
        if old.meta == new.meta || self.space.value_len(key, old)? != self.space.value_len(key, new)? {
            return Ok(old.meta == new.meta);
        }
        let values = (self.space.value(key, old.clone())?, self.space.value(key, new.clone())?);
        self.compared_bytes += 2 * values.0.len();
        Ok(is_restored((&values.0, old.meta.lease != LeaseId::ZERO), (&values.1, new.meta.lease != LeaseId::ZERO)))
    }

    /// The lease for a key that had lease `id` and now has `current`; or the reason to leave the key out.
    fn lease_for(&self, key: &[u8], id: LeaseId, current: LeaseId) -> Result<Result<LeaseChoice, UndoAction>, Error> {
        let ttl_ms = match LeaseRule::of(self.view, key, id)? {
            LeaseRule::Permanent => return Ok(Ok(LeaseChoice::Attach(id))),
            LeaseRule::Claim => return Ok(Err(UndoAction::Claim)),
            LeaseRule::Expires(lease) if !lease.is_ending() => {
                let may_use = self.applied.users.check_lease(&self.undo.principal, id, lease.owner.as_deref()).is_ok();
                if may_use && lease.key.is_none_or(|only| only.as_bytes() == key) {
                    return Ok(Ok(LeaseChoice::Attach(id)));
                }
                // No client would renew a replacement, so the key would expire while its owner is alive.
                if id == current {
                    return Ok(Ok(LeaseChoice::Keep));
                }
                Some(lease.ttl_ms)
            }
            LeaseRule::Expires(_) | LeaseRule::Ended => self.undo.lease_ttl_ms,
        };
        let Some(ttl_ms) = ttl_ms else { return Ok(Err(UndoAction::LeaseEnded)) };
        // Every batch derives the same id, so the keys of one lease still expire together.
        let source = [&id.get().to_le_bytes()[..], self.undo.principal.user().unwrap_or_default().as_bytes()].concat();
        let new = LeaseId::new(xxh3_64_with_seed(&source, self.undo.preview.get()) % JSON_INTEGER_MAX + 1);
        let Some(existing) = self.view.lease(new)? else {
            let is_granted = self.granted.contains(&new);
            return Ok(Ok(if is_granted { LeaseChoice::Attach(new) } else { LeaseChoice::Grant(new, ttl_ms) }));
        };
        // Any user can grant a lease with this id, and would then decide when the keys expire.
        let is_own = existing.owner.is_none() || existing.owner.as_deref() == self.undo.principal.user();
        Ok(if is_own && !existing.is_ending() { Ok(LeaseChoice::Attach(new)) } else { Err(UndoAction::Conflict) })
    }

    /// What to do with a key; `None` if it is the same at the target and in the preview.
    fn decide(&mut self, key: &[u8]) -> Result<Option<(UndoAction, Option<KeyWrite>)>, Error> {
        let (preview, now) = (self.undo.preview, self.view.revision());
        let (old, seen) = (self.space.find(key, self.undo.target)?, self.space.find(key, preview)?);
        if self.is_same(key, old.as_ref(), seen.as_ref())? {
            return Ok(None);
        }
        let leave = |action| Ok(Some((action, None)));
        if self.applied.mirrors.iter().flat_map(|(_, mirror)| &mirror.prefixes).any(|prefix| key.starts_with(prefix)) {
            return leave(UndoAction::Mirrored);
        }
        // Deleting a claim would release a lock that its holder still relies on.
        if let Some(seen) = &seen
            && matches!(LeaseRule::of(self.view, key, seen.meta.lease)?, LeaseRule::Claim)
        {
            return leave(UndoAction::Claim);
        }
        let lease_of = |live: &Option<LiveValue>| live.as_ref().map_or(LeaseId::ZERO, |live| live.meta.lease);
        let lease = match self.lease_for(key, lease_of(&old), lease_of(&seen))? {
            Ok(lease) => lease,
            Err(reason) => return leave(reason),
        };
        if now > preview && self.space.last_change(key, now)?.is_some_and(|id| id.revision > preview) {
            let current = self.space.find(key, now)?;
            let is_done = self.is_same(key, old.as_ref(), current.as_ref())?;
            return leave(if is_done { UndoAction::AlreadyRestored } else { UndoAction::Conflict });
        }
        let action = match (&old, &seen) {
            (None, _) => UndoAction::Delete,
            (_, None) => UndoAction::Create,
            _ => UndoAction::Change,
        };
        Ok(Some((action, Some(KeyWrite { old, current: seen.map(|seen| seen.meta.mod_revision), lease }))))
    }

    /// Adds a write to the page. Returns `false` if the batch is full.
    fn add_write(&mut self, key: &Bytes, write: KeyWrite) -> Result<bool, Error> {
        let KeyWrite { old, current, lease } = write;
        let grant = if let LeaseChoice::Grant(lease, ttl_ms) = lease { Some((lease, ttl_ms)) } else { None };
        let is_batch = self.kind == UndoPageKind::Batch;
        // A preview needs the size only to find out whether the undo is atomic.
        if !is_batch && !self.page.size.fits_transaction() {
            return Ok(true);
        }
        let value_bytes = old.as_ref().map_or(Ok(0), |old| self.space.value_len(key, old))?;
        let mut size = self.page.size.with(key, value_bytes as usize);
        size.operations += usize::from(grant.is_some());
        let fits = if self.undo.is_first_page { size.fits_transaction() } else { size.fits_part() };
        if is_batch && !fits && self.page.size.operations > 0 {
            return Ok(false);
        }
        self.page.size = size;
        self.granted.extend(grant.map(|(lease, _)| lease));
        if is_batch {
            let value = old.map(|old| self.space.value(key, old)).transpose()?;
            let (key, txn) = (stored_key(key.clone())?, &mut self.page.txn);
            txn.compares.push(if current.is_none() && self.applied.level >= Level::UNCHANGED_GUARDS {
                Compare::unchanged_since(key.clone(), self.undo.preview)
            } else {
                let target = CompareTarget::ModRevision(current.unwrap_or_default());
                Compare { key: key.clone(), target, operator: CompareOperator::Equal }
            });
            txn.success.extend(grant.map(|(lease, ttl_ms)| TxnOp::Grant { lease, ttl_ms }));
            txn.success.push(match (value, lease) {
                (None, _) => TxnOp::Delete { selector: Selector::Key(key) },
                (value, LeaseChoice::Keep) => TxnOp::Update { key, value, lease: None, previous: false },
                (Some(value), LeaseChoice::Attach(lease) | LeaseChoice::Grant(lease, _)) => {
                    TxnOp::Put { key, value, lease }
                }
            });
        }
        Ok(true)
    }

    /// Fills the page, and returns the first key of the next one.
    fn fill(&mut self) -> Result<Option<Bytes>, Error> {
        let (limit, factor) = if let UndoPageKind::Preview(limit) = self.kind { (limit, 1) } else { (usize::MAX, 2) };
        let mut range = self.undo.range.clone();
        for _ in 0..factor * EXAMINED_KEYS_MAX / CHUNK_ROWS {
            let (keys, rest) = self.space.keys_changed_after(&range, self.undo.target)?;
            for key in keys {
                if self.compared_bytes >= factor * COMPARED_BYTES_MAX {
                    return Ok(Some(key));
                }
                self.compared_bytes += key.len();
                let Some((action, write)) = self.decide(&key)? else { continue };
                if self.page.keys.len() >= limit || !write.map_or(Ok(true), |write| self.add_write(&key, write))? {
                    return Ok(Some(key));
                }
                self.page.keys.push((key, action));
            }
            let Some(rest) = rest else { return Ok(None) };
            range = rest;
        }
        Ok(Some(range.start().clone()))
    }
}

impl StateView {
    /// The next page of an undo, as of this view's revision. Blocks on the disk.
    pub(crate) fn plan_undo(&self, undo: &Undo, kind: UndoPageKind) -> Result<UndoPage, QueryError> {
        self.check_readable(undo.target)?;
        self.check_readable(undo.preview)?;
        let (space, applied) = (&self.store.users, self.store.published.load_full());
        let (page, granted) = (UndoPage::default(), BTreeSet::new());
        let mut planner =
            Planner { view: self, space, applied: &applied, undo, kind, page, granted, compared_bytes: 0 };
        let next = planner.fill()?;
        Ok(UndoPage { next, ..planner.page })
    }
}
