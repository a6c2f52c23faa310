//! Tests that a data object is downloaded unchanged or not at all.

use std::fs;

use super::*;
use crate::backup::format::segment::SegmentReader;
use crate::backup::tests::faults::{Fault, Faults};
use crate::backup::tests::sample::{CLUSTER, Sample, position};
use crate::state::snapshot;

fn keys() -> [(Identities, Recipients); 2] {
    let (identity, public) = Identities::generate();
    [(Identities::default(), Recipients::default()), (identity, Recipients::parse(&[public]).unwrap())]
}

fn read_segment(path: &Path) -> Vec<LogEntry> {
    let mut reader = SegmentReader::new(BufReader::new(fs::File::open(path).unwrap())).unwrap();
    let mut found = Vec::new();
    while let Some(entry) = reader.next_entry().unwrap() {
        found.push(entry);
    }
    found
}

#[tokio::test]
async fn entries_and_snapshots_round_trip_with_and_without_encryption() {
    let sample = Sample::new(3, 80);
    let (path, meta) = sample.snapshot();
    let to = sample.folder.path().join("fetched");
    for (identities, recipients) in keys() {
        let (repository, _) = Faults::repository();
        let previous = Some(position(19));
        let entries = sample.entries[20..].to_vec();
        let mark = Some(sample.marks[79]);
        let log = store_entries(&repository, CLUSTER, previous, entries.clone(), mark, &recipients).await.unwrap();
        assert_eq!((log.kind, log.previous, log.last), (Kind::Log, previous.map(Into::into), position(79).into()));
        assert_eq!(log.state.map(Into::into), mark);
        fetch(&repository, &log, &identities, &to, |_| {}).await.unwrap();
        assert_eq!(read_segment(&to), entries);

        let mut sent = 0;
        let full = store_snapshot(&repository, UploadFile::at(&path), &meta, &recipients, |bytes| {
            sent += bytes;
            std::future::ready(())
        })
        .await
        .unwrap();
        assert_eq!((full.bytes, full.plain_bytes), (sent as u64, fs::metadata(&path).unwrap().len()));
        let seen = std::sync::atomic::AtomicUsize::new(0);
        let count = |bytes| {
            seen.fetch_add(bytes, std::sync::atomic::Ordering::Relaxed);
        };
        fetch(&repository, &full, &identities, &to, count).await.unwrap();
        assert_eq!(seen.into_inner(), sent);
        assert_eq!(fs::read(&to).unwrap(), fs::read(&path).unwrap());
        assert_eq!(snapshot::verify(&to).unwrap().meta, meta);
    }
}

#[tokio::test]
async fn a_multipart_snapshot_round_trips() {
    let sample = Sample::new(4, 10);
    let (path, meta) = sample.snapshot();
    let large = path.with_extension("large");
    // The transfer does not parse the file, and random bytes don't compress.
    let mut content = vec![0_u8; PART_BYTES * 5 / 2];
    rand::fill(&mut content[..]);
    fs::write(&large, &content).unwrap();
    for (identities, recipients) in keys() {
        let (repository, faults) = Faults::repository();
        let mut parts = Vec::new();
        let store = store_snapshot(&repository, UploadFile::at(&large), &meta, &recipients, |bytes| {
            parts.push(bytes);
            std::future::ready(())
        });
        let object = store.await.unwrap();
        assert_eq!(parts.len(), 3);
        assert!(parts[..2].iter().all(|part| *part == PART_BYTES));
        let to = large.with_extension("fetched");
        fetch(&repository, &object, &identities, &to, |_| {}).await.unwrap();
        assert_eq!(fs::read(&to).unwrap(), content);

        faults.set(Fault::FailParts(2));
        assert!(store_snapshot(&repository, UploadFile::at(&large), &meta, &recipients, async |_| {}).await.is_err());
        faults.clear();
        assert_eq!(repository.list("0000000000000007/full", None).await.unwrap().len(), 1, "nothing appeared");
    }
}

/// Stores limit the number of parts per object.
#[tokio::test]
async fn a_very_large_object_uses_larger_parts_of_equal_size() {
    let sample = Sample::new(4, 10);
    let (path, meta) = sample.snapshot();
    let large = path.with_extension("large");
    let mut content = vec![0_u8; PART_BYTES * 9 / 2];
    rand::fill(&mut content[..]);
    fs::write(&large, content).unwrap();
    let (repository, _) = Faults::repository();
    let keys = Recipients::default();
    let mut parts = Vec::new();
    let store = store_snapshot(&repository, UploadFile::at(&large), &meta, &keys, |bytes| {
        parts.push(bytes);
        std::future::ready(())
    });
    store.await.unwrap();
    assert!(parts.len() == 4 && parts[0] > PART_BYTES && parts[..3] == [parts[0]; 3], "{parts:?}");
}

#[tokio::test]
async fn a_corrupt_truncated_or_missing_object_never_gets_its_final_file_name() {
    let sample = Sample::new(5, 60);
    for (identities, recipients) in keys() {
        let (repository, faults) = Faults::repository();
        let entries = sample.entries[10..].to_vec();
        let stored = store_entries(&repository, CLUSTER, Some(position(9)), entries, None, &recipients).await.unwrap();
        let to = sample.folder.path().join("fetched");
        let fetch = async |object: &Object| {
            let error = fetch(&repository, object, &identities, &to, |_| {}).await.unwrap_err();
            assert!(!to.exists(), "{error}");
            error
        };
        faults.set(Fault::Flip(".zst"));
        if !recipients.is_empty() {
            faults.set(Fault::Flip(".age"));
        }
        assert!(matches!(fetch(&stored).await, FetchError::Damaged { .. }));
        for end in [".zst", ".age"].into_iter().filter(|end| stored.name.ends_with(end)) {
            faults.set(Fault::Cut(end));
            assert!(matches!(fetch(&stored).await, FetchError::Damaged { .. } | FetchError::Open { .. }));
            faults.set(Fault::Break(end));
            assert!(matches!(fetch(&stored).await, FetchError::Store(StoreError::Failed { .. })), "not corruption");
            faults.set(Fault::Missing(end));
            assert!(matches!(fetch(&stored).await, FetchError::Store(StoreError::Missing { .. })));
        }
        faults.clear();
        let others = [
            Object { bytes: stored.bytes + 1, ..stored.clone() },
            Object { sha256: Sha([0; 32]), ..stored.clone() },
            Object { plain_bytes: stored.plain_bytes - 1, ..stored.clone() },
            Object { plain_bytes: stored.plain_bytes + 1, ..stored.clone() },
        ];
        for other in others {
            assert!(matches!(fetch(&other).await, FetchError::Damaged { .. }));
        }
        // The same object with trailing bytes, which the decoders might not read.
        let longer = [repository.get(&stored.name, 1 << 20).await.unwrap().as_ref(), b"more"].concat();
        faults.put_raw(&stored.name, longer.clone().into()).await;
        assert!(matches!(fetch(&stored).await, FetchError::Damaged { .. }));
        let padded = Object { bytes: stored.bytes + 4, ..stored.clone() };
        assert!(matches!(fetch(&padded).await, FetchError::Damaged { .. }));
    }
}

#[tokio::test]
async fn an_upload_survives_a_lost_response_but_fails_during_an_outage() {
    let sample = Sample::new(6, 20);
    let (repository, faults) = Faults::repository();
    let entries = || sample.entries[10..].to_vec();
    let keys = Recipients::default();
    faults.set(Fault::LoseResponses(1));
    let stored = store_entries(&repository, CLUSTER, Some(position(9)), entries(), None, &keys).await.unwrap();
    let to = sample.folder.path().join("fetched");
    fetch(&repository, &stored, &Identities::default(), &to, |_| {}).await.unwrap();
    faults.set(Fault::Unavailable);
    let error = store_entries(&repository, CLUSTER, Some(position(9)), entries(), None, &keys).await.unwrap_err();
    assert!(matches!(&error, StoreDataError::Store(error) if error.is_transient()), "{error}");
}

#[tokio::test]
async fn a_wrong_or_missing_key_is_reported_as_such() {
    let sample = Sample::new(6, 20);
    let (repository, _) = Faults::repository();
    let (_, recipients) = &keys()[1];
    let stored = store_entries(&repository, CLUSTER, None, sample.entries.clone(), None, recipients).await.unwrap();
    let to = sample.folder.path().join("fetched");
    for (keys, expected) in [(Identities::generate().0, "other public keys"), (Identities::default(), "--identity")] {
        let error = fetch(&repository, &stored, &keys, &to, |_| {}).await.unwrap_err();
        assert!(matches!(&error, FetchError::Open { .. }) && error.to_string().contains(expected), "{error}");
        assert!(!to.exists());
    }
}

/// The recipients are listed in the object's header, so corruption there can look like a wrong key.
#[tokio::test]
async fn a_corrupt_header_is_not_reported_as_a_wrong_key() {
    let sample = Sample::new(6, 20);
    let (repository, faults) = Faults::repository();
    let (identities, recipients) = &keys()[1];
    let stored = store_entries(&repository, CLUSTER, None, sample.entries.clone(), None, recipients).await.unwrap();
    let to = sample.folder.path().join("fetched");
    let intact = repository.get(&stored.name, 1 << 20).await.unwrap();
    let mut as_wrong_key = 0;
    for at in 0..200 {
        let mut bad = intact.to_vec();
        bad[at] ^= 1;
        let opened = OpenReader::new(&bad[..], true, identities).map(drop);
        as_wrong_key += u32::from(matches!(opened, Err(OpenError::WrongIdentity)));
        faults.put_raw(&stored.name, bad.into()).await;
        let error = fetch(&repository, &stored, identities, &to, |_| {}).await.unwrap_err();
        let message = error.to_string();
        assert!(message.contains("corrupt") && !message.contains("other public keys"), "byte {at}: {message}");
    }
    assert!(as_wrong_key > 50, "age itself reports {as_wrong_key} of them as a wrong key");
}

#[tokio::test]
async fn a_local_disk_error_is_not_reported_as_corruption() {
    let sample = Sample::new(6, 20);
    let (repository, _) = Faults::repository();
    let stored =
        store_entries(&repository, CLUSTER, None, sample.entries.clone(), None, &Recipients::default()).await.unwrap();
    let nowhere = sample.folder.path().join("missing/fetched");
    let error = fetch(&repository, &stored, &Identities::default(), &nowhere, |_| {}).await.unwrap_err();
    assert!(matches!(error, FetchError::Local { .. }), "{error}");
}

#[test]
fn an_upload_fills_no_more_parts_than_its_memory_allows_and_stops_when_it_is_aborted() {
    for (buffer_bytes, count) in [(5, 1), (29, 2), (usize::MAX, PARTS_IN_MEMORY_MAX)] {
        let (mut writer, mut parts) = PartWriter::channel(10, buffer_bytes);
        let packing = std::thread::spawn(move || (0..).take_while(|_| writer.write_all(&[7; 5]).is_ok()).count() * 5);
        drop(parts.blocking_recv());
        let _being_sent: Vec<Part> = (0..count).map(|_| parts.blocking_recv().unwrap()).collect();
        drop(parts);
        assert_eq!(packing.join().unwrap(), (1 + count) * 10);
    }
}

#[tokio::test]
async fn a_snapshot_is_read_through_its_opener_and_a_failure_there_stores_nothing() {
    let sample = Sample::new(4, 10);
    let (repository, _) = Faults::repository();
    let keys = Recipients::default();
    let (path, meta) = sample.snapshot();
    let corrupt = UploadFile { path, open: Box::new(|| Err(io::Error::other("corrupt"))) };
    let stored = store_snapshot(&repository, corrupt, &meta, &keys, |_| std::future::ready(())).await;
    assert_eq!(stored.unwrap_err().to_string(), "corrupt");
    assert!(repository.list("0000000000000007/full", None).await.unwrap().is_empty());
}
