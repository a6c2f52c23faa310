//! Executes mirror commands.
//!
//! Every step is computed in full before it changes the state. A fault in a command is a [`Rejection`]; an [`Error`]
//! comes only from the local disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::leases::{self, MetaKey, Promotion};
use super::{
    ComparisonProgress, MIRRORS_MAX, Mirror, MirrorChange, MirrorProgress, MirrorStep, Mirrors, Registry, SourceLease,
    written_key,
};
use crate::state::access::authorize::Authorizer;
use crate::state::access::users;
use crate::state::apply::txn::{TxnContext, TxnEffects, commit_effects};
use crate::state::command::Reply;
use crate::state::command::cost::UNBOUNDED;
use crate::state::command::rejection::{MirrorRejection, Rejection, TxnAbort};
use crate::state::command::replicated::{ApplyContext, KIND_OF_LEVEL_NINE, Replicated};
use crate::state::command::txn_limits::STORABLE_BYTES_MAX;
use crate::state::disk::lost_values::LostValueCheck;
use crate::state::internal;
use crate::state::internal::internal_keys::{self, InternalChanges, InternalKey, RecordKey};
use crate::state::level::Level;
use crate::state::mvcc::record::{Change, VersionedRecord};
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::store::Store;
use crate::storage::{Error, Order};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{ClusterId, InternalRevision, Key, KeyRange, LeaseId, Revision, WallTime};

/// The longest declaration, in bytes.
const DECLARATION_BYTES_MAX: usize = 16 * 1024;

/// The most prefixes of one mirror.
const PREFIXES_MAX: usize = 64;

/// The longest name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// A step, and the leases that come with it.
type Step<'a> = (&'a MirrorStep, &'a [(Bytes, Option<SourceLease>)]);

impl Replicated for MirrorChange {
    const KIND: u32 = KIND_OF_LEVEL_NINE;

    fn kind(&self) -> u32 {
        if self.level() >= Level::CHECKED_APPLY { Self::KIND } else { 8 }
    }

    fn needed_level(&self) -> Level {
        self.level()
    }

    fn apply(&self, ApplyContext { store, applied, command, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        apply(store, applied, self, command.proposed_at)??;
        Ok(Reply::Done)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        if let Self::Take { .. } = self { authorizer.admin_or_anonymous() } else { authorizer.admin() }
    }

    fn cost(&self) -> usize {
        UNBOUNDED
    }

    fn carried_values(&self) -> Vec<(&Bytes, &Bytes)> {
        self.steps().flat_map(|step| &step.writes).filter_map(|(key, value)| Some((key, value.as_ref()?))).collect()
    }

    fn is_storable(&self, bytes_max: usize) -> bool {
        self.steps().all(|step| {
            // The cursor of a full comparison is stored in the mirror's record, so it must leave space for the
            // settings.
            let cursor = step.now.comparing.as_ref().and_then(|comparing| comparing.behind.as_ref());
            cursor.is_none_or(|key| key.len() <= STORABLE_BYTES_MAX / 2)
                && step.writes.iter().all(|(_, value)| value.as_ref().is_none_or(|value| value.len() <= bytes_max))
        })
    }

    /// A promotion writes the leased keys again.
    fn needs_lost_value(&self, lost: &LostValueCheck<'_>) -> bool {
        let is_leased = |key: &Key| leases::has_source_lease(lost.store, lost.applied, self.name(), key.as_ref());
        matches!(self, Self::Remove { .. } | Self::RemovePaused { .. } | Self::CompleteSwitch { .. })
            && lost.is_any_current(|key| is_leased(key).unwrap_or(true))
    }
}

fn apply(
    store: &Store,
    applied: &mut Applied,
    change: &MirrorChange,
    at: WallTime,
) -> Result<Result<(), Rejection>, Error> {
    let outcome = TxnAbort::split(execute(store, applied, change, at))?;
    users::stop_copying_without_mirror(&store.internal, applied)?;
    Ok(outcome)
}

fn execute(store: &Store, applied: &mut Applied, change: &MirrorChange, at: WallTime) -> Result<(), TxnAbort> {
    match change {
        MirrorChange::Take { name, was, steps } => {
            let steps: Vec<Step<'_>> = steps.iter().map(|step| (step, &[][..])).collect();
            take(store, applied, (name, was), &steps, at).map(drop)
        }
        MirrorChange::TakeLeased { name, was, steps, completes_leases } => {
            let steps: Vec<Step<'_>> = steps.iter().map(|leased| (&leased.step, &leased.leases[..])).collect();
            if take(store, applied, (name, was), &steps, at)? && *completes_leases {
                applied.mirrors.meta_mut().with_leases.insert(name.clone());
                let mut changes = InternalChanges::default();
                changes.put(MetaKey, &applied.mirrors.0.meta);
                internal::change(&store.internal, applied, changes)?;
            }
            Ok(())
        }
        MirrorChange::Remove { name } if applied.level >= Level::CHECKED_APPLY => {
            leases::promote(store, applied, name, Promotion::SourceLost, at)
        }
        MirrorChange::RemovePaused { name } => {
            expect(applied, name, |mirror| mirror.is_paused)?;
            leases::promote(store, applied, name, Promotion::SourceLost, at)
        }
        MirrorChange::CompleteSwitch { name } => {
            expect(applied, name, |mirror| mirror.is_switching)?;
            leases::promote(store, applied, name, Promotion::Switchover, at)
        }
        _ => configure(store, applied, change),
    }
}

/// Rejects a command whose proposer saw the mirror in another state.
fn expect(applied: &Applied, name: &str, holds: impl Fn(&Mirror) -> bool) -> Result<(), Rejection> {
    match holds(applied.mirrors.known(name)?) {
        true => Ok(()),
        false => Err(MirrorRejection::Moved { name: name.to_owned() }.into()),
    }
}

/// Applies a change that writes no keys.
fn configure(store: &Store, applied: &mut Applied, change: &MirrorChange) -> Result<(), TxnAbort> {
    let (name, mirror) = applied.mirrors.changed(change, applied).map_err(Rejection::from)?;
    if let MirrorChange::Add { prefixes, overwrites: false, .. } = change
        && applied.mirrors.get(&name).is_none()
    {
        check_empty(&store.users, applied.revision, prefixes)?;
    }
    let mut changes = InternalChanges::default();
    match &mirror {
        Some(mirror) => changes.put(InternalKey::Mirror(&name), mirror),
        None => changes.set(InternalKey::Mirror(&name), None),
    }
    applied.mirrors.set(name, mirror);
    Ok(internal::change(&store.internal, applied, changes)?)
}

impl Mirrors {
    /// The mirror after a configuration change; `None` if the change removes it. Not for changes that carry data.
    fn changed(&self, change: &MirrorChange, applied: &Applied) -> Result<(String, Option<Mirror>), MirrorRejection> {
        let (name, mirror) = match change {
            MirrorChange::Add { name, declaration, prefixes, is_paused, .. } => {
                let mirror = self.added(name, declaration, prefixes, *is_paused)?;
                if mirror.is_feed() && applied.level < Level::FEEDS {
                    return Err(no_prefixes());
                }
                // A feed delivers every change after this command, whenever it starts running.
                let is_new = mirror.is_feed() && self.get(name).is_none();
                let revision = if is_new { applied.revision } else { mirror.progress.revision };
                (name, Some(Mirror { progress: MirrorProgress { revision, ..mirror.progress }, ..mirror }))
            }
            MirrorChange::Remove { name } => {
                self.known(name)?;
                (name, None)
            }
            MirrorChange::Pause { name, is_paused } => {
                let known = self.known(name)?.clone();
                // Pausing cancels a switchover, because the source may have changed by the time the mirror resumes.
                (name, Some(Mirror { is_paused: *is_paused, is_switching: known.is_switching && !is_paused, ..known }))
            }
            MirrorChange::Switch { name } => (name, Some(Mirror { is_switching: true, ..self.known(name)?.clone() })),
            MirrorChange::Compare { name } => {
                let mut mirror = self.known(name)?.clone();
                mirror.progress.comparing = Some(ComparisonProgress::default());
                (name, Some(mirror))
            }
            MirrorChange::Declare { name, declaration, prefixes } => {
                let known = self.known(name)?.clone();
                if known.prefixes != *prefixes || declaration.len() > DECLARATION_BYTES_MAX {
                    return Err(MirrorRejection::Exists { name: name.clone() });
                }
                let progress = MirrorProgress { comparing: Some(ComparisonProgress::default()), ..known.progress };
                (name, Some(Mirror { declaration: declaration.clone(), progress, ..known }))
            }
            MirrorChange::Take { name, .. }
            | MirrorChange::TakeLeased { name, .. }
            | MirrorChange::CompleteSwitch { name }
            | MirrorChange::RemovePaused { name } => return Err(MirrorRejection::Moved { name: name.clone() }),
        };
        Ok((name.clone(), mirror))
    }

    fn added(
        &self,
        name: &str,
        declaration: &Bytes,
        prefixes: &[Bytes],
        is_paused: bool,
    ) -> Result<Mirror, MirrorRejection> {
        if let Some(known) = self.get(name) {
            let is_same = known.declaration == *declaration && known.prefixes == prefixes;
            return is_same.then(|| known.clone()).ok_or_else(|| MirrorRejection::Exists { name: name.to_owned() });
        }
        if self.0.by_name.len() >= MIRRORS_MAX {
            return Err(MirrorRejection::TooMany { limit: MIRRORS_MAX as u64 });
        }
        let invalid = |why: &str| Err(MirrorRejection::Invalid(why.to_owned()));
        if name.is_empty() || name.len() > NAME_BYTES_MAX || declaration.len() > DECLARATION_BYTES_MAX {
            return invalid("the name of a sync has 1 to 64 bytes, and its declaration at most 16 KiB");
        }
        if prefixes.len() > PREFIXES_MAX || prefixes.iter().any(|one| one.len() > KEY_BYTES_MAX) {
            return Err(no_prefixes());
        }
        for (at, prefix) in prefixes.iter().enumerate() {
            let own = prefixes[..at].iter().map(|other| (name, other));
            let others = self.iter().flat_map(|(name, other)| other.prefixes.iter().map(move |prefix| (name, prefix)));
            let overlaps = |(_, other): &(&str, &Bytes)| other.starts_with(prefix) || prefix.starts_with(other);
            if let Some((name, prefix)) = own.chain(others).find(overlaps) {
                return Err(MirrorRejection::Overlaps { name: name.to_owned(), prefix: prefix.clone() });
            }
        }
        Ok(Mirror {
            declaration: declaration.clone(),
            prefixes: prefixes.to_vec(),
            is_paused,
            is_switching: false,
            progress: MirrorProgress { comparing: Some(ComparisonProgress::default()), ..MirrorProgress::default() },
            compared: None,
        })
    }
}

fn no_prefixes() -> MirrorRejection {
    MirrorRejection::Invalid("a sync must have 1 to 64 prefixes".to_owned())
}

/// Pauses all syncs, so that a restored or recovered cluster does not act in place of the original.
pub(in crate::state) fn pause_all(store: &Store, applied: &mut Applied) -> Result<(), Error> {
    let names: Vec<String> = applied.mirrors.iter().map(|(name, _)| name.to_owned()).collect();
    for name in names {
        apply(store, applied, &MirrorChange::Pause { name, is_paused: true }, WallTime::ZERO)?.unwrap_or_default();
    }
    Ok(())
}

/// Sets the lowest revision that the next change can take.
pub(in crate::state) fn set_revision_floor(store: &Store, applied: &mut Applied, floor: Revision) -> Result<(), Error> {
    applied.mirrors.meta_mut().revision_floor = floor.min(Revision::new(leases::REVISION_FLOOR_MAX));
    let mut changes = InternalChanges::default();
    changes.put(MetaKey, &applied.mirrors.0.meta);
    internal::change(&store.internal, applied, changes)
}

/// The key of the record with [`Mirrors::fault_revision`].
struct FaultKey;

impl RecordKey for FaultKey {
    fn into_bytes(self) -> Bytes {
        Bytes::from_static(&[22])
    }
}

impl VersionedRecord {
    /// The revision of the fault, if [`record_fault`] has written this record.
    pub(in crate::state) fn fault_revision(&self) -> Option<Revision> {
        let Change::Put { value, .. } = &self.change else { return None };
        let is_fault = self.is_internal() && *self.key.as_bytes() == FaultKey.into_bytes();
        is_fault.then(|| internal::decode(value).ok())?
    }
}

/// Records a replica's fault at the current revision.
pub(in crate::state) fn record_fault(store: &Store, applied: &mut Applied) -> Result<(), Error> {
    let revision = applied.revision;
    let registry = Arc::make_mut(&mut applied.mirrors.0);
    let mut changes = InternalChanges::default();
    registry.fault_revision = revision;
    changes.put(FaultKey, &revision);
    for (name, feed) in &mut registry.by_name {
        if feed.is_feed() && feed.progress.source.is_some() {
            // No cluster has id zero. The mismatch makes the feed report a gap, and then record the real id again.
            feed.progress.source = Some(ClusterId::ZERO);
            changes.put(InternalKey::Mirror(name), feed);
        }
    }
    internal::change(&store.internal, applied, changes)
}

fn check_empty(space: &RecordSpace, at: Revision, prefixes: &[Bytes]) -> Result<(), TxnAbort> {
    for prefix in prefixes {
        let range = KeyRange::prefix(prefix.clone()).map_err(|error| Rejection::Malformed(error.to_string()))?;
        if LiveScan::new(space, &range, at, Order::Ascending, 1).next()?.is_some() {
            return Err(Rejection::from(MirrorRejection::NotEmpty { prefix: prefix.clone() }).into());
        }
    }
    Ok(())
}

/// Applies steps, one revision each, up to the first that is rejected. Returns whether all were applied.
fn take(
    store: &Store,
    applied: &mut Applied,
    (name, was): (&String, &MirrorProgress),
    steps: &[Step<'_>],
    at: WallTime,
) -> Result<bool, TxnAbort> {
    expect(applied, name, |mirror| !mirror.is_paused && mirror.progress == *was)?;
    for (nth, step) in steps.iter().enumerate() {
        let Some(mirror) = applied.mirrors.get(name).map(|mirror| mirror.after_step(step.0, at)) else { break };
        let mut effects = match compute(store, applied, name, &mirror.prefixes, *step) {
            Ok(effects) => effects,
            // The progress shows where the command stopped. The next command starts with this step, and gets the
            // rejection.
            Err(TxnAbort::Rejected(_)) if nth > 0 => return Ok(false),
            Err(stop) => return Err(stop),
        };
        effects.internal.put(InternalKey::Mirror(name), &mirror);
        applied.mirrors.set(name.clone(), Some(mirror));
        commit_effects(store, applied, effects, at)?;
    }
    Ok(true)
}

/// Computes the effect of one step. Changes nothing.
fn compute(
    store: &Store,
    applied: &Applied,
    name: &str,
    prefixes: &[Bytes],
    (step, source_leases): Step<'_>,
) -> Result<TxnEffects, TxnAbort> {
    let mut context = TxnContext::new(store, applied);
    for (key, value) in &step.writes {
        check_owned(prefixes, key)?;
        match value {
            Some(value) => drop(context.put(&written_key(key)?, value, LeaseId::ZERO)?),
            // An invalid key does not exist, and deleting it was never an error.
            None if written_key(key).is_err() => {}
            None => {
                if let Some(live) = context.find(key)? {
                    context.remove(key.clone(), &live)?;
                }
            }
        }
    }
    let mut effects = context.finish(true, Vec::new())?;
    if applied.level >= Level::CHECKED_APPLY {
        for (key, _) in &step.writes {
            leases::forget(store, applied, name, key, &mut effects.internal)?;
        }
        for (key, lease) in source_leases {
            check_owned(prefixes, key)?;
            leases::record(name, written_key(key)?, *lease, &mut effects.internal);
        }
    }
    Ok(effects)
}

fn check_owned(prefixes: &[Bytes], key: &[u8]) -> Result<(), Rejection> {
    match prefixes.iter().any(|prefix| key.starts_with(prefix)) {
        true => Ok(()),
        false => {
            Err(Rejection::Malformed(format!("a sync wrote to {}, which is outside its prefixes", key.escape_ascii())))
        }
    }
}

/// Reads all mirrors at an internal revision.
pub(in crate::state) fn load(space: &RecordSpace, at: InternalRevision) -> Result<Mirrors, Error> {
    let mut by_name = BTreeMap::new();
    for (key, mirror) in internal::page(space, &[internal_keys::MIRROR], None, at, usize::MAX)? {
        let name = String::from_utf8(key[1..].to_vec());
        let name = name.map_err(|error| Error::Damaged(format!("the name of a sync: {error}")))?;
        by_name.insert(name, internal::decode(&mirror)?);
    }
    let meta = internal::get_as(space, MetaKey, at)?.unwrap_or_default();
    let fault_revision = internal::get_as(space, FaultKey, at)?.unwrap_or_default();
    Ok(Mirrors(Arc::new(Registry { by_name, meta, fault_revision })))
}
