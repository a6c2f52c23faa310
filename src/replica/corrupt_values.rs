//! The long values of one state store that have failed a read. `node::verify` repairs them, and `apply` waits for that.
//!
//! The lost ones are listed in the file `lost-values` in the store's directory, 12 bytes for each. It is only a hint
//! which values to check first after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::latest_value;
use crate::state::LostValues;
use crate::storage::{CorruptValue, ValueOwner};
use crate::types::Key;

const FILE: &str = crate::host::data_files::LOST_VALUES.name;

/// A store with more corrupt values than this, repaired ones included, is replaced as a whole.
const REPORTS_MAX: usize = 16_384;

/// Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct CorruptValues {
    table: Arc<Mutex<ValueTable>>,
    changed: latest_value::Sender<()>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The store is still being loaded, so a corrupt value fails the load.
    #[default]
    Loading,
    Serving,
    /// A repair has failed, so a corrupt value makes the whole store corrupt.
    Abandoned,
    Stopping,
}

#[derive(Debug, Default)]
struct ValueTable {
    file: PathBuf,
    phase: Phase,
    reports: usize,
    /// The values for which not all sources were searched yet.
    pending: BTreeSet<ValueOwner>,
    lost: BTreeSet<ValueOwner>,
    /// The keys of both kinds, once they were looked up.
    keys: BTreeMap<ValueOwner, Key>,
    by_key: Arc<LostValues>,
    /// The value that `apply` waits for.
    awaited: Option<ValueOwner>,
    saved: Vec<u8>,
}

impl CorruptValues {
    pub(super) fn open(store: &Path) -> Self {
        let values = Self::default();
        let file = store.join(FILE);
        let saved = std::fs::read(&file).unwrap_or_default();
        values.add_suspects(saved.chunks(size_of::<ValueOwner>()).filter_map(|owner| owner.try_into().ok()));
        values.change(|table| {
            table.file = file;
            table.saved = saved;
        });
        values
    }

    /// Writes the list of lost values, if it has changed. Blocks on the disk.
    pub(crate) fn save(&self) -> io::Result<()> {
        let mut table = self.table.lock();
        let file = table.file.clone();
        let list: Vec<u8> = table.lost.iter().flatten().copied().collect();
        let is_same = std::mem::replace(&mut table.saved, list.clone()) == list;
        drop(table);
        if is_same { Ok(()) } else { std::fs::write(file, list) }
    }

    fn change<T>(&self, change: impl FnOnce(&mut ValueTable) -> T) -> T {
        let result = change(&mut self.table.lock());
        self.changed.send_replace(());
        result
    }

    async fn wait_for(&self, condition: impl Fn(&ValueTable) -> bool) {
        let mut changed = self.changed.subscribe();
        while !condition(&self.table.lock()) {
            changed.next_change().await;
        }
    }

    pub(super) fn add_suspects(&self, owners: impl Iterator<Item = ValueOwner>) {
        self.change(|table| table.pending.extend(owners.take(REPORTS_MAX)));
    }

    pub(super) fn start_serving(&self) {
        self.change(|table| table.phase = Phase::Serving);
    }

    /// Gives up the repair of single values. Returns whether that is new.
    pub(crate) fn abandon(&self) -> bool {
        self.change(|table| {
            let is_serving = table.phase == Phase::Serving;
            if is_serving {
                *table = ValueTable { phase: Phase::Abandoned, ..ValueTable::default() };
            }
            is_serving
        })
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.table.lock().phase == Phase::Abandoned
    }

    /// Ends the wait of `apply`.
    pub(crate) fn stop(&self) {
        self.change(|table| table.phase = Phase::Stopping);
    }

    /// Records a failed read. Returns `None` if this value will not be repaired alone.
    pub(super) fn report(&self, owner: ValueOwner, error: &dyn std::fmt::Display) -> Option<CorruptValue> {
        let mut table = self.table.lock();
        if matches!(table.phase, Phase::Loading | Phase::Abandoned) {
            return None;
        }
        let is_lost = table.lost.contains(&owner);
        if !is_lost && table.pending.insert(owner) {
            table.reports += 1;
            let is_too_many = table.reports > REPORTS_MAX;
            drop(table);
            tracing::error!(%error, "a value is corrupt; looking for an intact copy");
            if is_too_many {
                self.abandon();
                return None;
            }
            self.changed.send_replace(());
        }
        Some(CorruptValue { owner, is_lost })
    }

    pub(crate) fn set_key(&self, owner: ValueOwner, key: &Key) {
        let mut table = self.table.lock();
        if table.pending.contains(&owner) && table.keys.insert(owner, key.clone()).is_none() {
            Arc::make_mut(&mut table.by_key).insert(key, owner);
        }
    }

    /// Records that no source has a value. Returns whether that is new.
    pub(crate) fn mark_lost(&self, owner: ValueOwner) -> bool {
        self.change(|table| table.pending.remove(&owner) && table.lost.insert(owner))
    }

    /// Records that a value is intact, or no longer needed.
    pub(crate) fn resolve(&self, owner: ValueOwner) {
        self.change(|table| {
            table.pending.remove(&owner);
            table.lost.remove(&owner);
            table.awaited.take_if(|awaited| *awaited == owner);
            if let Some(key) = table.keys.remove(&owner) {
                Arc::make_mut(&mut table.by_key).remove(&key, owner);
            }
        });
    }

    pub(crate) fn pending(&self) -> Vec<ValueOwner> {
        self.table.lock().pending.iter().copied().collect()
    }

    pub(crate) fn has_lost(&self) -> bool {
        !self.table.lock().lost.is_empty()
    }

    pub(crate) fn lost(&self) -> LostValues {
        let table = self.table.lock();
        let mut lost = LostValues::default();
        table
            .keys
            .iter()
            .filter(|(owner, _)| table.lost.contains(*owner))
            .for_each(|(owner, key)| lost.insert(key, *owner));
        lost
    }

    pub(crate) fn awaited(&self) -> Option<ValueOwner> {
        self.table.lock().awaited
    }

    /// Whether `apply` waits for a lost value.
    pub(crate) fn is_apply_stuck(&self) -> bool {
        let table = self.table.lock();
        table.awaited.is_some_and(|owner| table.lost.contains(&owner))
    }

    /// The values that can't be read at present, if there are any.
    pub(crate) fn unreadable(&self) -> Option<Arc<LostValues>> {
        let table = self.table.lock();
        (!table.by_key.is_empty()).then(|| Arc::clone(&table.by_key))
    }

    pub(crate) async fn wait_for_report(&self) {
        self.wait_for(|table| !table.pending.is_empty()).await;
    }

    /// Returns once every value is either repaired or lost.
    pub(crate) async fn wait_for_search(&self) {
        self.wait_for(|table| table.pending.is_empty()).await;
    }

    /// Returns `true` once `apply` should read a value again, and `false` if the node stops.
    pub(crate) async fn wait_for_repair(&self, owner: ValueOwner) -> bool {
        self.change(|table| {
            table.awaited = (table.pending.contains(&owner) || table.lost.contains(&owner)).then_some(owner);
        });
        self.wait_for(|table| table.awaited.is_none() || table.phase == Phase::Stopping).await;
        self.table.lock().phase != Phase::Stopping
    }
}
