//! Finds older versions of a key in the engine, starting at the key's pointer.
//!
//! A search reads a number of records that is logarithmic in the length of the history (`version_chain`). A missing
//! record, a record of another key, or a cycle of links is [`Error::Damaged`].

use bytes::Bytes;

use super::record::{RecordMeta, VersionedRecord};
use super::rows::{
    ExternalValue, FileRef, Pointer, StoredRecord, decode_file_ref, decode_links, decode_meta, decode_record,
    decode_value_len,
};
use super::schema::{StorageKey, owner, rows_between};
use super::version_chain::{RecordId, VersionChain};
use crate::storage::{Engine, Error, Location};
use crate::types::Revision;

/// Reads a record that must exist in the engine.
pub(in crate::state) fn record(engine: &dyn Engine, key: &[u8], record_id: RecordId) -> Result<VersionedRecord, Error> {
    record_of(engine, key, record_id, &body(engine, key, record_id)?)
}

fn record_of(engine: &dyn Engine, key: &[u8], record_id: RecordId, body: &Bytes) -> Result<VersionedRecord, Error> {
    let StoredRecord { record, .. } =
        decode_record(record_id, body, |external| external_value(engine, record_id, external))?;
    check_key(key, record.key.as_bytes(), record_id)?;
    Ok(record)
}

/// A version that compaction is about to remove: a reference to its value in a file, or the whole record.
pub(in crate::state) enum VersionToRemove {
    FileRef(FileRef),
    Record(VersionedRecord),
}

/// Reads what compaction needs to remove a version. A value in a file is not read.
pub(in crate::state) fn version_to_remove(
    engine: &dyn Engine,
    key: &[u8],
    record_id: RecordId,
    body: &Bytes,
) -> Result<VersionToRemove, Error> {
    let Some(file_ref) = decode_file_ref(body)? else {
        return record_of(engine, key, record_id, body).map(VersionToRemove::Record);
    };
    check_key(key, decode_links(body)?.0, record_id)?;
    Ok(VersionToRemove::FileRef(file_ref))
}

/// The metadata of a version that must exist in the engine; `None` for a delete. The value is not read.
pub(in crate::state) fn meta(
    engine: &dyn Engine,
    key: &[u8],
    record_id: RecordId,
) -> Result<Option<RecordMeta>, Error> {
    let body = body(engine, key, record_id)?;
    let (found, meta) = decode_meta(record_id, &body)?;
    check_key(key, found, record_id)?;
    Ok(meta)
}

/// The value length of a version that must exist in the engine. The value is not read.
pub(in crate::state) fn value_len(engine: &dyn Engine, key: &[u8], record_id: RecordId) -> Result<u64, Error> {
    let body = body(engine, key, record_id)?;
    let (found, len) = decode_value_len(&body, engine.values().map_or(0, |values| values.overhead_bytes()))?;
    check_key(key, found, record_id)?;
    Ok(len)
}

/// The newest version of a key at or below a revision; `None` if there is none.
pub(in crate::state) fn search(
    engine: &dyn Engine,
    key: &[u8],
    chain: &VersionChain,
    at: Revision,
) -> Result<Option<RecordId>, Error> {
    let mut next = chain.towards(at);
    while let Some(record_id) = next {
        if record_id.revision <= at {
            return Ok(Some(record_id));
        }
        let body = body(engine, key, record_id)?;
        let (found, links) = decode_links(&body)?;
        check_key(key, found, record_id)?;
        next = links.towards(at);
        if next.is_some_and(|next| next >= record_id) {
            let revision = record_id.revision;
            let key = key.escape_ascii();
            return Err(Error::Damaged(format!("revision {revision} of {key} links to a later one")));
        }
    }
    Ok(None)
}

/// Reads a value that is stored outside its record.
pub(in crate::state) fn external_value(
    engine: &dyn Engine,
    record_id: RecordId,
    external: ExternalValue,
) -> Result<Bytes, Error> {
    match external {
        ExternalValue::Parts(len) => value_in_parts(engine, record_id, len),
        ExternalValue::File(file_ref) => value_in_file(engine, record_id, file_ref.location),
    }
}

fn value_in_file(engine: &dyn Engine, record_id: RecordId, mut location: Location) -> Result<Bytes, Error> {
    let missing_value = || Error::Damaged(format!("the long value of revision {} is missing", record_id.revision));
    let values = engine.values().ok_or_else(missing_value)?;
    loop {
        if let Some(value) = values.read(&owner(record_id), location)? {
            return Ok(value);
        }
        // Garbage collection moved the value and removed the file after the record was read.
        let body = engine.get(&StorageKey::Record(record_id).encode())?.ok_or_else(missing_value)?;
        let now = decode_file_ref(&body)?.map(|file_ref| file_ref.location).filter(|now| *now != location);
        location = now.ok_or_else(missing_value)?;
    }
}

fn value_in_parts(engine: &dyn Engine, record_id: RecordId, len: u64) -> Result<Bytes, Error> {
    let pairs =
        rows_between(engine, StorageKey::Part { record_id, part: 0 }, StorageKey::Part { record_id, part: u32::MAX })?;
    let found: usize = pairs.iter().map(|(_, part)| part.len()).sum();
    if found as u64 != len {
        let revision = record_id.revision;
        return Err(Error::Damaged(format!("a value of revision {revision} has {len} bytes, but {found} were found")));
    }
    let mut value = Vec::with_capacity(found);
    for (_, part) in pairs {
        value.extend_from_slice(&part);
    }
    Ok(value.into())
}

/// The row of a record that must exist in the engine.
pub(in crate::state) fn body(engine: &dyn Engine, key: &[u8], record_id: RecordId) -> Result<Bytes, Error> {
    let missing = || Error::Damaged(format!("revision {} of {} is missing", record_id.revision, key.escape_ascii()));
    engine.get(&StorageKey::Record(record_id).encode())?.ok_or_else(missing)
}

fn check_key(key: &[u8], found: &[u8], record_id: RecordId) -> Result<(), Error> {
    if key == found {
        return Ok(());
    }
    let revision = record_id.revision;
    let key = key.escape_ascii();
    let found = found.escape_ascii();
    Err(Error::Damaged(format!("revision {revision} should have the key {key}, but has {found}")))
}

/// The chain of a key's versions up to a revision, to which the next version can be appended.
pub(in crate::state) fn chain_at(engine: &dyn Engine, key: &[u8], at: Revision) -> Result<VersionChain, Error> {
    Ok(chain_and_value_len_at(engine, key, at)?.0)
}

/// Like [`chain_at`], with the length of the newest value in that chain if the pointer has it.
pub(in crate::state) fn chain_and_value_len_at(
    engine: &dyn Engine,
    key: &[u8],
    at: Revision,
) -> Result<(VersionChain, Option<u64>), Error> {
    let Some(pointer) = engine.get(&StorageKey::Latest { key }.encode())? else { return Ok(Default::default()) };
    let Pointer { chain, value_len, .. } = Pointer::decode(&pointer)?;
    if chain.newest().is_none_or(|newest| newest.revision <= at) {
        return Ok((chain, value_len));
    }
    // An interrupted checkpoint left versions above `at`. Restart the chain at the newest version up to `at`.
    Ok((search(engine, key, &chain, at)?.map_or_else(VersionChain::default, VersionChain::starting_at), None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::level::Level;
    use crate::state::mvcc::record::Change;
    use crate::state::mvcc::rows::{PART_BYTES, encode_pointer, encode_record, parts};
    use crate::storage::{Batch, MemoryEngine, Write};
    use crate::types::LeaseId;

    fn record_id(revision: u64) -> RecordId {
        RecordId::first_of(Revision::new(revision))
    }

    fn put(bytes: usize) -> Change {
        let value = Bytes::from(vec![b'v'; bytes]);
        Change::Put { create_revision: Revision::new(1), version: 1, lease: LeaseId::ZERO, value }
    }

    fn row(key: StorageKey<'_>, value: impl Into<Bytes>) -> Write {
        Write::Put(key.encode().into(), value.into())
    }

    /// Versions of `k` at the revisions from 1 on; the last one has its value in three parts.
    fn history(versions: u64) -> (MemoryEngine, VersionChain) {
        let engine = MemoryEngine::new();
        let mut chain = VersionChain::default();
        let mut batch = Batch::new();
        for revision in 1..=versions {
            let change = put(if revision == versions { 2 * PART_BYTES + 1 } else { 1 });
            let links = chain.append(record_id(revision));
            batch.push(row(StorageKey::Record(record_id(revision)), encode_record(b"k", &change, links)));
            for (part, bytes) in (0..).zip(parts(b"k", &change)) {
                batch.push(row(StorageKey::Part { record_id: record_id(revision), part }, bytes));
            }
        }
        batch.push(row(StorageKey::Latest { key: b"k" }, encode_pointer(&put(1), chain.clone(), Level::FIRST)));
        for batch in batch.chunks(100) {
            engine.commit(batch.to_vec()).unwrap();
        }
        (engine, chain)
    }

    fn corruption_message<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
        match result {
            Err(Error::Damaged(text)) => text,
            other => panic!("expected corruption, got {other:?}"),
        }
    }

    #[test]
    fn every_version_is_found_and_read() {
        let (engine, chain) = history(40);
        for at in 1..=45 {
            let found = search(&engine, b"k", &chain, Revision::new(at)).unwrap().unwrap();
            assert_eq!(found, record_id(at.min(40)));
            let expected = put(if at >= 40 { 2 * PART_BYTES + 1 } else { 1 });
            assert_eq!(record(&engine, b"k", found).unwrap().change, expected);
            let len = if at >= 40 { 2 * PART_BYTES + 1 } else { 1 };
            assert_eq!(value_len(&engine, b"k", found).unwrap(), len as u64);
            assert_eq!(meta(&engine, b"k", found).unwrap().unwrap().mod_revision, found.revision);
        }
        assert_eq!(search(&engine, b"k", &chain, Revision::ZERO).unwrap(), None);
    }

    #[test]
    fn a_missing_record_and_a_record_of_another_key_are_corruption() {
        let (engine, chain) = history(5);
        assert_eq!(
            corruption_message(record(&engine, b"l", record_id(2))),
            "revision 2 should have the key l, but has k"
        );
        assert_eq!(
            corruption_message(meta(&engine, b"l", record_id(2))),
            "revision 2 should have the key l, but has k"
        );
        engine.commit(vec![Write::Delete(StorageKey::Record(record_id(4)).encode().into())]).unwrap();
        assert_eq!(corruption_message(record(&engine, b"k", record_id(4))), "revision 4 of k is missing");
        let lost = (1..5).any(|at| search(&engine, b"k", &chain, Revision::new(at)).is_err());
        assert!(lost, "no search passes the missing version");
    }

    #[test]
    fn a_link_to_a_later_version_is_corruption_and_does_not_loop() {
        let (engine, chain) = history(3);
        let links = super::super::version_chain::VersionLinks { previous: Some(record_id(3)), jump: None };
        engine.commit(vec![row(StorageKey::Record(record_id(3)), encode_record(b"k", &put(1), links))]).unwrap();
        assert_eq!(
            corruption_message(search(&engine, b"k", &chain, Revision::ZERO)),
            "revision 3 of k links to a later one"
        );
    }

    #[test]
    fn a_missing_part_of_a_value_is_corruption() {
        let (engine, _) = history(3);
        engine
            .commit(vec![Write::Delete(StorageKey::Part { record_id: record_id(3), part: 1 }.encode().into())])
            .unwrap();
        let text = corruption_message(record(&engine, b"k", record_id(3)));
        let len = 2 * PART_BYTES + 1;
        let left = PART_BYTES + 1;
        assert_eq!(text, format!("a value of revision 3 has {len} bytes, but {left} were found"));
    }

    #[test]
    fn the_version_chain_at_a_revision_excludes_later_versions() {
        let (engine, chain) = history(9);
        assert_eq!(chain_at(&engine, b"k", Revision::new(9)).unwrap(), chain);
        assert_eq!(chain_at(&engine, b"k", Revision::new(6)).unwrap(), VersionChain::starting_at(record_id(6)));
        assert_eq!(chain_at(&engine, b"k", Revision::ZERO).unwrap(), VersionChain::default());
        assert_eq!(chain_at(&engine, b"absent", Revision::new(9)).unwrap(), VersionChain::default());
    }
}
