//! Plans the writes that put a key range back to an earlier revision, one page at a time.
//!
//! The plan is the difference between the target revision and the revision of a preview, or the part of it that the
//! mode selects. A key that changed after the preview is never written. Planning a page again after it was written
//! therefore yields no second write.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::past_changes::{CHUNK_ROWS, ChangePosition};
use super::restore_rules::{BatchSize, LeaseRule, is_restored};
use super::view::StateView;
use super::view_query::QueryError;
use crate::state::access::caller::Principal;
use crate::state::command::{Compare, CompareOperator, CompareTarget, Txn, TxnOp};
use crate::state::mvcc::schema::{Applied, stored_key};
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::storage::Error;
use crate::types::limits::{JSON_INTEGER_MAX, TXN_BYTES_MAX};
use crate::types::{KeyRange, LeaseId, Revision, Selector};

/// A page of a preview examines about this many keys, and compares this many bytes. A batch may take twice as many, so
/// that a preview of one page stays one transaction while other clients add keys.
const EXAMINED_KEYS_MAX: usize = 20 * CHUNK_ROWS;
const COMPARED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The most keys and new leases of an all-or-nothing undo.
pub(crate) const ALL_OR_NOTHING_KEYS_MAX: usize = 10_000;

/// Which changes after the target revision are undone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum UndoMode {
    /// All of them.
    #[default]
    Rewind,
    /// Those up to and including a revision.
    Revert { through: Revision },
    /// Only deletes. With `through`, each key deleted up to that revision gets its last value. Without it, each missing
    /// key gets its value at the target.
    Undelete { through: Option<Revision> },
}

/// How an undo treats live leases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LiveLeases {
    /// Their keys are written like any other.
    Write,
    /// Their keys are skipped. Keys that were detached from them are put back.
    Reattach,
    /// Both kinds are skipped: the owner may have deleted its key on purpose, as a leader does to resign.
    #[default]
    Skip,
}

/// The choices that are the same for every page of an undo.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UndoOptions {
    pub(crate) mode: UndoMode,
    pub(crate) live_leases: LiveLeases,
    /// The TTL for keys whose lease has ended. Without it they are left out.
    pub(crate) lease_ttl_ms: Option<u64>,
    pub(crate) is_all_or_nothing: bool,
}

/// What to put back.
#[derive(Debug, Clone)]
pub(crate) struct Undo {
    /// The keys that earlier pages have not covered.
    pub(crate) range: KeyRange,
    pub(crate) is_first_page: bool,
    pub(crate) target: Revision,
    pub(crate) preview: Revision,
    pub(crate) options: UndoOptions,
    pub(crate) principal: Principal,
}

/// What happens to a key that differs between the target and the preview.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UndoAction {
    Create,
    Change,
    Delete,
    /// It changed after the preview or after the reverted change, and equals the target now.
    AlreadyRestored,
    /// It changed after the preview in another way, or the replacement of its lease can't be used.
    Conflict,
    Claim,
    LeaseEnded,
    Mirrored,
    /// It changed again between the reverted change and the preview.
    ChangedLater,
    /// It was created again after the undone delete, and exists in the preview.
    Recreated,
    /// It is on a lease in the preview.
    LiveLease,
    /// It is no longer on its old lease, which is still live.
    Detached,
}

impl UndoAction {
    pub(crate) fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Change | Self::Delete)
    }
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
    /// The written keys that are on a live lease.
    pub(crate) leased: Vec<(Bytes, UndoAction)>,
    /// Whether this page is the whole undo, and fits in one transaction.
    pub(crate) is_single_transaction: bool,
    /// Whether the keys belong to one reverted change, of which none may be left out.
    is_revert: bool,
    /// The guarded writes of a batch.
    pub(crate) txn: Txn,
    /// The first key of the next page.
    pub(crate) next: Option<Bytes>,
}

impl UndoPage {
    /// The keys that prevent an all-or-nothing undo.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = &Bytes> {
        // A repeated transaction finds all of its keys restored. If only some are, another client has written those.
        let has_writes = self.keys.iter().any(|(_, action)| action.is_write());
        let is_conflict = move |action| match action {
            UndoAction::Conflict | UndoAction::ChangedLater => true,
            UndoAction::AlreadyRestored => has_writes,
            UndoAction::LiveLease | UndoAction::Detached | UndoAction::LeaseEnded | UndoAction::Mirrored => {
                has_writes && self.is_revert
            }
            UndoAction::Create
            | UndoAction::Change
            | UndoAction::Delete
            | UndoAction::Claim
            | UndoAction::Recreated => false,
        };
        self.keys.iter().filter(move |(_, action)| is_conflict(*action)).map(|(key, _)| key)
    }

    /// Whether one transaction puts back every key. Lock claims are never part of an undo.
    pub(crate) fn is_atomic(&self) -> bool {
        let is_complete = |(_, action): &(Bytes, UndoAction)| {
            action.is_write() || matches!(action, UndoAction::AlreadyRestored | UndoAction::Claim)
        };
        self.is_single_transaction && self.keys.iter().all(is_complete) && self.conflicts().next().is_none()
    }
}

/// What the mode makes of a key.
enum Selection {
    Unaffected,
    Skip(UndoAction),
    /// The version to put back; `None` deletes the key.
    Restore(Option<LiveValue>),
}

/// The write of one key.
struct KeyWrite {
    /// `None` deletes the key.
    old: Option<LiveValue>,
    /// The key's current `mod_revision`; `None` if it is absent.
    current: Option<Revision>,
    /// Whether the key is on a lease now.
    is_leased: bool,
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
    size: BatchSize,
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
                if self.undo.options.live_leases == LiveLeases::Skip {
                    return Ok(Err(UndoAction::Detached));
                }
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
            LeaseRule::Expires(_) | LeaseRule::Ended => self.undo.options.lease_ttl_ms,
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

    /// The revision of a key's last put or delete up to `at`; zero if there is none.
    fn changed_at(&self, key: &[u8], at: Revision) -> Result<Revision, Error> {
        Ok(self.space.last_change(key, at)?.map_or(Revision::ZERO, |id| id.revision))
    }

    /// Applies the mode to a key whose version in the preview is `seen`.
    fn select(&mut self, key: &[u8], seen: Option<&LiveValue>) -> Result<Selection, Error> {
        let Undo { target, options, .. } = *self.undo;
        let old = self.space.find(key, target)?;
        Ok(match options.mode {
            UndoMode::Rewind if self.is_same(key, old.as_ref(), seen)? => Selection::Unaffected,
            UndoMode::Undelete { through: None } if old.is_none() || seen.is_some() => Selection::Unaffected,
            UndoMode::Rewind | UndoMode::Undelete { through: None } => Selection::Restore(old),
            UndoMode::Undelete { through: Some(through) } => match self.space.deleted_version(key, target, through)? {
                None => Selection::Unaffected,
                // Only presence counts, because a restore from an archive can't see the changes after `through`.
                Some(_) if seen.is_some() => Selection::Skip(UndoAction::Recreated),
                last => Selection::Restore(last),
            },
            UndoMode::Revert { through } => {
                // Values are compared, not revisions, so that several changes can be reverted from the newest back.
                let result = self.space.find(key, through)?;
                if self.is_same(key, old.as_ref(), result.as_ref())? {
                    Selection::Unaffected
                } else if self.is_same(key, result.as_ref(), seen)? {
                    Selection::Restore(old)
                } else if self.is_same(key, old.as_ref(), seen)? {
                    Selection::Skip(UndoAction::AlreadyRestored)
                } else {
                    Selection::Skip(UndoAction::ChangedLater)
                }
            }
        })
    }

    /// What to do with a key; `None` if the undo does not concern it.
    fn decide(&mut self, key: &[u8]) -> Result<Option<(UndoAction, Option<KeyWrite>)>, Error> {
        let preview = self.undo.preview;
        let now = self.view.revision();
        let seen = self.space.find(key, preview)?;
        let leave = |action| Ok(Some((action, None)));
        let old = match self.select(key, seen.as_ref())? {
            Selection::Unaffected => return Ok(None),
            Selection::Skip(reason) => return leave(reason),
            Selection::Restore(old) => old,
        };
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
        let is_leased = lease_of(&seen) != LeaseId::ZERO;
        if is_leased && self.undo.options.live_leases != LiveLeases::Write {
            return leave(UndoAction::LiveLease);
        }
        let lease = match self.lease_for(key, lease_of(&old), lease_of(&seen))? {
            Ok(lease) => lease,
            Err(reason) => return leave(reason),
        };
        if now > preview && self.changed_at(key, now)? > preview {
            let current = self.space.find(key, now)?;
            let is_done = self.is_same(key, old.as_ref(), current.as_ref())?;
            return leave(if is_done { UndoAction::AlreadyRestored } else { UndoAction::Conflict });
        }
        let action = match (&old, &seen) {
            (None, _) => UndoAction::Delete,
            (_, None) => UndoAction::Create,
            _ => UndoAction::Change,
        };
        Ok(Some((action, Some(KeyWrite { old, current: seen.map(|seen| seen.meta.mod_revision), is_leased, lease }))))
    }

    /// Whether a whole undo of this size is written in one transaction.
    fn fits_transaction(&self, size: BatchSize) -> bool {
        if self.undo.options.is_all_or_nothing {
            return size.operations <= ALL_OR_NOTHING_KEYS_MAX && size.bytes <= TXN_BYTES_MAX;
        }
        size.fits_transaction()
    }

    /// Adds a write to the page. Returns `false` if the batch is full.
    fn add_write(&mut self, key: &Bytes, write: KeyWrite) -> Result<bool, Error> {
        let KeyWrite { old, current, lease, .. } = write;
        let grant = if let LeaseChoice::Grant(lease, ttl_ms) = lease { Some((lease, ttl_ms)) } else { None };
        let is_batch = self.kind == UndoPageKind::Batch;
        // A preview needs the size only to find out whether the undo is one transaction.
        if !is_batch && !self.fits_transaction(self.size) {
            return Ok(true);
        }
        let value_bytes = old.as_ref().map_or(Ok(0), |old| self.space.value_len(key, old))?;
        let mut size = self.size.with(key, value_bytes as usize);
        size.operations += usize::from(grant.is_some());
        let fits = if self.undo.is_first_page { self.fits_transaction(size) } else { size.fits_part() };
        if is_batch && !fits && self.size.operations > 0 {
            return Ok(false);
        }
        self.size = size;
        self.granted.extend(grant.map(|(lease, _)| lease));
        if is_batch {
            let value = old.map(|old| self.space.value(key, old)).transpose()?;
            let key = stored_key(key.clone())?;
            let txn = &mut self.page.txn;
            txn.compares.push(match current.map(CompareTarget::ModRevision) {
                Some(target) => Compare { key: key.clone(), target, operator: CompareOperator::Equal },
                None => Compare::unchanged_since(key.clone(), self.undo.preview),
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

    /// All keys of the range that the undone revisions changed, in order, if the history yields them within its work
    /// limit. A small change in a large prefix is then one page. A plain rewind does not need that.
    fn keys_from_history(&self) -> Result<Option<Vec<Bytes>>, Error> {
        let Undo { target, preview, options, is_first_page, .. } = *self.undo;
        if !is_first_page || options.mode == UndoMode::Rewind && !options.is_all_or_nothing {
            return Ok(None);
        }
        let last = match options.mode {
            UndoMode::Revert { through } | UndoMode::Undelete { through: Some(through) } => through,
            UndoMode::Rewind | UndoMode::Undelete { through: None } => preview,
        };
        let needs_puts = !matches!(options.mode, UndoMode::Undelete { .. });
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        let rest = self.view.past_changes(&self.undo.range, target, ChangePosition::after(last), |change| {
            // Copy the key, which may be a slice of a large record.
            if (change.is_delete || needs_puts) && keys.insert(Bytes::copy_from_slice(&change.key)) {
                bytes += change.key.len();
            }
            keys.len() <= EXAMINED_KEYS_MAX && bytes <= TXN_BYTES_MAX
        })?;
        Ok(rest.is_none().then(|| Vec::from_iter(keys)))
    }

    /// Fills the page, and returns the first key of the next one.
    fn fill(&mut self) -> Result<Option<Bytes>, Error> {
        let (limit, factor) = if let UndoPageKind::Preview(limit) = self.kind { (limit, 1) } else { (usize::MAX, 2) };
        let mut range = self.undo.range.clone();
        let mut all_keys = self.keys_from_history()?;
        for _ in 0..factor * EXAMINED_KEYS_MAX / CHUNK_ROWS {
            let (keys, rest) = match all_keys.take() {
                Some(keys) => (keys, None),
                None => self.space.keys_changed_after(&range, self.undo.target)?,
            };
            for key in keys {
                if self.compared_bytes >= factor * COMPARED_BYTES_MAX {
                    return Ok(Some(key));
                }
                self.compared_bytes += key.len();
                let Some((action, write)) = self.decide(&key)? else { continue };
                let is_leased = write.as_ref().is_some_and(|write| write.is_leased);
                if self.page.keys.len() >= limit || !write.map_or(Ok(true), |write| self.add_write(&key, write))? {
                    return Ok(Some(key));
                }
                if is_leased {
                    self.page.leased.push((key.clone(), action));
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
        if let UndoMode::Revert { through } | UndoMode::Undelete { through: Some(through) } = undo.options.mode {
            self.check_readable(through)?;
        }
        let applied = self.store.published.load_full();
        let mut planner = Planner {
            view: self,
            space: &self.store.users,
            applied: &applied,
            undo,
            kind,
            page: UndoPage::default(),
            size: BatchSize::default(),
            granted: BTreeSet::new(),
            compared_bytes: 0,
        };
        let next = planner.fill()?;
        let is_single_transaction = undo.is_first_page && next.is_none() && planner.fits_transaction(planner.size);
        let is_revert = matches!(undo.options.mode, UndoMode::Revert { .. });
        Ok(UndoPage { is_single_transaction, is_revert, next, ..planner.page })
    }
}
