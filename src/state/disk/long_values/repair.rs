//! Checks and repairs single long values. A record has its own hash, so its value may come from anywhere.
//!
//! The methods of the reader block on the disk.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use crate::state::mvcc::history;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::rows::{FileRef, ShallowRecord, decode_file_ref, decode_record};
use crate::state::mvcc::schema::{StorageKey, decode_owner, owner};
use crate::state::read::reader::StateReader;
use crate::storage::{Error, SharedValues, ValueOwner};
use crate::types::{Key, Revision};

/// A value is hashed once for each version that it is tried for.
const TRIED_VERSIONS_MAX: usize = 64;

/// A record whose value is corrupt.
#[derive(Debug, Clone)]
pub(crate) struct WantedValue {
    pub(in crate::state) shallow: ShallowRecord,
    pub(in crate::state) file_ref: FileRef,
}

impl WantedValue {
    pub(crate) fn owner(&self) -> ValueOwner {
        owner(self.shallow.id())
    }

    pub(crate) fn key(&self) -> &Key {
        &self.shallow.record.key
    }

    pub(crate) fn revision(&self) -> Revision {
        self.shallow.record.revision
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.file_ref.location.stored_bytes()
    }

    /// Whether these are the value's original bytes.
    pub(crate) fn matches(&self, value: &Bytes) -> bool {
        let lengths = value.len() as u64..=value.len() as u64 + super::VALUE_OVERHEAD_BYTES;
        lengths.contains(&self.stored_bytes())
            && self.shallow.clone().with_value(value.clone()).hash() == self.file_ref.hash
    }

    /// Writes the value back into the folder of the snapshot that has this record.
    pub(crate) fn rewrite_in(&self, folder: &mut SharedValues, value: &Bytes) -> io::Result<()> {
        folder.rewrite(&self.owner(), self.file_ref.location, value).map_err(|error| {
            let path = folder.folder().join(self.file_ref.location.file.to_string());
            io::Error::new(error.kind(), format!("can't repair {}: {error}", path.display()))
        })
    }
}

/// The corrupt values that a search has not found yet, by key.
#[derive(Debug, Default)]
pub(crate) struct WantedValues(BTreeMap<Bytes, Vec<WantedValue>>);

impl WantedValues {
    pub(crate) fn insert(&mut self, wanted: WantedValue) {
        self.0.entry(wanted.key().as_bytes().clone()).or_default().push(wanted);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.0.contains_key(key.as_bytes())
    }

    /// Removes the records that have this value. There can be several, because a write may keep the previous value.
    pub(crate) fn take_matching(&mut self, key: &Bytes, value: &Bytes) -> Vec<WantedValue> {
        let Some(versions) = self.0.get_mut(key) else { return Vec::new() };
        let matching = versions.extract_if(.., |wanted| wanted.matches(value)).collect();
        if versions.is_empty() {
            self.0.remove(key);
        }
        matching
    }

    /// Like [`Self::take_matching`], if the revision that wrote the value is known. Of many versions, it tries only
    /// those from that revision on, so they must have been inserted in order.
    pub(crate) fn take_from(&mut self, key: &Key, revision: Revision, value: &Bytes) -> Vec<WantedValue> {
        let Some(versions) = self.0.get_mut(key.as_bytes()) else { return Vec::new() };
        if versions.len() <= TRIED_VERSIONS_MAX {
            return self.take_matching(key.as_bytes(), value);
        }
        let first = versions.partition_point(|wanted| wanted.revision() < revision);
        let count = versions[first..].iter().take_while(|wanted| wanted.matches(value)).count();
        let matching = versions.drain(first..first + count).collect();
        if versions.is_empty() {
            self.0.remove(key.as_bytes());
        }
        matching
    }

    pub(crate) fn into_vec(self) -> Vec<WantedValue> {
        self.0.into_values().flatten().collect()
    }
}

/// What a replica has of a record's value.
pub(crate) enum ValueCopy {
    Intact(Bytes),
    NotApplied,
    /// Compaction has removed the record.
    Removed,
}

impl StateReader {
    /// Reads a value again. Returns `None` if it is intact, or if compaction has removed its record.
    pub(crate) fn check_value(&self, owner: ValueOwner) -> Result<Option<WantedValue>, Error> {
        let Some((wanted, values)) = self.value_record(owner)?.zip(self.store.engine.values()) else { return Ok(None) };
        match values.read(&owner, wanted.file_ref.location) {
            Err(error) if error.corrupt_value().is_some() => Ok(Some(wanted)),
            read => read.map(|_| None),
        }
    }

    pub(in crate::state) fn value_record(&self, owner: ValueOwner) -> Result<Option<WantedValue>, Error> {
        let id = decode_owner(owner);
        let Some(body) = self.store.engine.get(&StorageKey::Record(id).encode())? else { return Ok(None) };
        let Some(file_ref) = decode_file_ref(&body)? else { return Ok(None) };
        // A copy, or the key would keep its whole page in memory.
        let record = decode_record(id, &Bytes::copy_from_slice(&body), |_| Ok(Bytes::new()))?.record;
        Ok(Some(WantedValue { shallow: record.into(), file_ref }))
    }

    /// Writes a value back, and reads it again. Fails if it is not the record's value.
    pub(crate) fn repair_value(&self, wanted: &WantedValue, value: &Bytes) -> Result<(), Error> {
        let values = self.store.engine.values().filter(|_| wanted.matches(value));
        let values = values.ok_or_else(|| Error::Damaged("the copy of a value does not match its record".into()))?;
        let written = values.rewrite(&wanted.owner(), wanted.file_ref.location, value);
        written.map_err(|source| Error::Io { action: "rewrite a value".into(), source })?;
        match self.check_value(wanted.owner())? {
            Some(_) => Err(Error::Damaged("a value is still corrupt after it was rewritten".into())),
            None => Ok(()),
        }
    }

    /// The value of a record, for another member.
    pub(crate) fn copy_value(&self, key: &Key, owner: ValueOwner) -> Result<ValueCopy, Error> {
        let space = &self.store.users;
        let id = decode_owner(owner);
        if id.revision > self.applied().revision {
            return Ok(ValueCopy::NotApplied);
        }
        let in_overlay = space
            .layers()
            .newest_first()
            .find_map(|layer| Some(layer.version(key.as_ref(), id.revision)?.change.clone()));
        let change = match in_overlay {
            Some(change) => change,
            None if space.engine.get(&StorageKey::Record(id).encode())?.is_none() => return Ok(ValueCopy::Removed),
            None => history::record(&*space.engine, key.as_ref(), id)?.change,
        };
        Ok(if let Change::Put { value, .. } = change { ValueCopy::Intact(value) } else { ValueCopy::Removed })
    }
}
