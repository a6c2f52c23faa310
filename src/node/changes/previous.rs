//! The previous values of changed keys, for watchers that ask for them.
//!
//! A previous value is either delivered or marked as missing. Those of new changes are read together with the changes,
//! so a later compaction does not take them from a live watcher. Watchers share a value while any of them holds it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{BYTES_AT_ONCE, ChangeBatch, OVERHEAD_BYTES, Segment, encoded};
use crate::node::ReadError;
use crate::state::{Change, Record, RecordMeta, StateReader, StateView, VersionedRecord};
use crate::types::Revision;

/// The most bytes of previous values for one revision. A range delete can remove far more than fits in memory.
const REVISION_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 48 * 1024 * 1024 };

/// The most bytes of previous values that are read ahead with one batch of changes. All watchers wait for that.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What a key was before a change.
#[derive(Debug, Clone)]
pub(super) enum Previous {
    Absent,
    Value(Arc<Record>),
    /// It is compacted, or over the limit for one revision.
    Missing,
}

/// What is known of the previous value of one change.
#[derive(Debug, Default)]
pub(super) struct Slot {
    /// Read ahead, and counted in the size of the batch.
    pub(super) kept: Option<Previous>,
    /// Read on demand.
    shared: Mutex<Weak<Record>>,
}

impl Previous {
    fn new(record: Option<Record>) -> Self {
        record.map_or(Self::Absent, |record| Self::Value(Arc::new(record)))
    }

    pub(super) fn record(&self) -> Option<&Record> {
        if let Self::Value(record) = self { Some(record) } else { None }
    }

    fn value_len(&self) -> usize {
        self.record().map_or(0, |record| record.value.len())
    }
}

/// The record that a change leaves.
fn record_after(change: &VersionedRecord) -> Option<Record> {
    let Change::Put { create_revision, version, lease, value } = change.change.clone() else { return None };
    let meta = RecordMeta { create_revision, mod_revision: change.revision, version, lease };
    Some(Record { key: change.key.clone(), value, meta })
}

impl Segment {
    /// Reads the previous values of the keys that are wanted. `base` is the state before the first change.
    pub(super) fn read_previous(
        &mut self,
        base: &StateView,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<(), ReadError> {
        let mut latest: HashMap<&[u8], &VersionedRecord> = HashMap::new();
        let (mut bytes, mut encoded_bytes) = (0, 0);
        for (change, slot) in self.changes.iter().zip(&mut self.previous) {
            let key: &[u8] = change.record.key.as_bytes();
            if bytes >= READ_AHEAD_BYTES_MAX {
                break;
            }
            if is_wanted(key) {
                let previous = Previous::new(match latest.insert(key, &change.record) {
                    Some(earlier) => record_after(earlier),
                    None => base.get(&change.record.key)?,
                });
                bytes += OVERHEAD_BYTES + previous.value_len();
                encoded_bytes += encoded::cached_bytes(previous.value_len());
                slot.kept = Some(previous);
            }
        }
        self.bytes += bytes + encoded_bytes;
        Ok(())
    }

    /// The previous value of a change. With `is_full` a key that certainly had one is not read. Blocks on the disk.
    fn previous_of(&self, position: usize, reader: &StateReader, is_full: bool) -> Result<Previous, ReadError> {
        let (change, slot) = (&self.changes[position].record, &self.previous[position]);
        if let Some(kept) = &slot.kept {
            return Ok(kept.clone());
        }
        if is_full && !matches!(change.change, Change::Put { version: 1, .. }) {
            return Ok(Previous::Missing);
        }
        let mut shared = slot.shared.lock();
        if let Some(record) = shared.upgrade() {
            return Ok(Previous::Value(record));
        }
        let before = Revision::new(change.revision.get().saturating_sub(1));
        let Ok(view) = reader.view_at(before) else { return Ok(Previous::Missing) };
        let previous = Previous::new(view.get(&change.key)?);
        if let Previous::Value(record) = &previous {
            *shared = Arc::downgrade(record);
        }
        Ok(previous)
    }
}

impl ChangeBatch {
    /// Whether [`Self::with_previous`] needs no disk.
    pub(super) fn has_previous_in_memory(&self) -> bool {
        self.positions.iter().all(|position| self.segment.previous[*position as usize].kept.is_some())
    }

    /// Adds the previous values. Once they are large, the following revisions are left for the next batch.
    pub(super) fn with_previous(mut self, reader: &StateReader) -> Result<Self, ReadError> {
        let (mut total, mut of_revision, mut last) = (0, 0, None);
        for (at, position) in self.positions.iter().enumerate() {
            let revision = self.segment.changes[*position as usize].record.revision;
            if last.replace(revision) != Some(revision) {
                if total >= BYTES_AT_ONCE {
                    self.positions.truncate(at);
                    break;
                }
                of_revision = 0;
            }
            let is_full = of_revision >= REVISION_BYTES_MAX;
            let previous = match self.segment.previous_of(*position as usize, reader, is_full)? {
                Previous::Value(_) if is_full => Previous::Missing,
                previous => previous,
            };
            total += previous.value_len();
            of_revision += previous.value_len();
            self.previous.push(previous);
        }
        Ok(self)
    }
}
