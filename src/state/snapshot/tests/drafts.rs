//! Tests of drafts: a new snapshot extends an old one, and an unfinished draft leaves no file.

use super::*;

/// Writes a draft that copies the snapshot `old`, and appends the records of `newer` that it lacks.
fn drafted(folder: &Path, old: &[u8], newer: &[VersionedRecord], meta: &SnapshotMeta) -> (PathBuf, SnapshotSummary) {
    let source = folder.join("old");
    let path = folder.join("new");
    fs::write(&source, old).unwrap();
    let mut reader = SnapshotReader::open(&source).unwrap();
    reader.copy_to(Draft::create(&temporary(&path)).unwrap());
    for record in reader.by_ref() {
        record.unwrap();
    }
    let mut draft = reader.into_draft().unwrap();
    let begin = draft.next_revision();
    for record in newer.iter().filter(|record| record.revision >= begin) {
        draft.push::<!>(record).unwrap();
    }
    let summary = draft.finish::<!>(&path, meta, 3).unwrap();
    assert!(!temporary(&path).exists());
    (path, summary)
}

#[test]
fn an_incrementally_built_snapshot_copies_the_old_snapshot_and_appends_newer_records() {
    let old = some_records();
    let all = [&some_records()[..], &[put("d", 7, "new"), delete("a", 9)]].concat();
    // Skippable sections of the old file are not copied, and the records of version 1 are rewritten in revision order.
    let sources = [encoded(&old), fixture().1, FIXTURE_V1.to_vec(), encoded(&[]), encoded(&all)];
    for (at, source) in sources.iter().enumerate() {
        let folder = tempfile::tempdir().unwrap();
        let meta =
            SnapshotMeta { cluster_id: ClusterId::new(5), membership: Bytes::from_static(b"n1"), ..meta_of(&all) };
        let (path, summary) = drafted(folder.path(), source, &all, &meta);
        assert_eq!(verify(&path).unwrap(), summary, "source {at}");
        assert_eq!((&summary.meta, summary.records, summary.keys), (&meta, 8, 3), "source {at}");
        let read: Vec<_> = SnapshotReader::open(&path).unwrap().collect::<Result<_, _>>().unwrap();
        assert_eq!(read, all, "source {at}");
        // The result can be the source of another draft.
        let again = drafted(folder.path(), &fs::read(&path).unwrap(), &[], &meta).1;
        assert_eq!((again.records, again.meta), (8, meta), "source {at}");
    }
}

#[test]
fn the_header_of_an_incrementally_built_snapshot_fits_backup_targets_of_maximum_number_and_size() {
    let mut targets = Targets::default();
    for number in 0..TARGETS_MAX {
        let name = format!("{number:0>256}");
        let declaration = Bytes::from(vec![b'x'; TARGET_BYTES_MAX]);
        targets.apply(&TargetChange::Add { name, declaration }).unwrap();
    }
    let records = some_records();
    let meta = SnapshotMeta { membership: Bytes::from(vec![7; 60_000]), targets, ..meta_of(&records) };
    let folder = tempfile::tempdir().unwrap();
    let (path, summary) = drafted(folder.path(), &encoded(&records), &[], &meta);
    assert_eq!((verify(&path).unwrap(), &summary.meta), (summary.clone(), &meta));
}

#[test]
fn an_unfinished_incremental_snapshot_build_leaves_no_file() {
    let (_folder, path) = folder_and_path();
    let names = || fs::read_dir(path.parent().unwrap()).unwrap().count();
    let draft = || {
        let mut draft = Draft::create(&temporary(&path)).unwrap();
        for record in some_records() {
            draft.push::<!>(&record).unwrap();
        }
        draft
    };
    drop(draft());
    assert_eq!(names(), 0);
    // A source that was not read to its end yields no draft.
    let source = encoded(&some_records());
    let mut reader = SnapshotReader::from_stream(&source[..source.len() - 1]).unwrap();
    reader.copy_to(Draft::create(&temporary(&path)).unwrap());
    assert!(reader.by_ref().any(|record| record.is_err()));
    assert!(reader.into_draft().is_none());
    assert_eq!(names(), 0);
    // Records that do not match the header.
    let other = SnapshotMeta { hash: 1, ..meta_of(&some_records()) };
    let refused = draft().finish::<!>(&path, &other, 3).unwrap_err();
    assert!(matches!(refused, WriteError::Mismatch(_)), "{refused}");
    let large = SnapshotMeta { membership: Bytes::from(vec![0; 1 << 19]), ..meta_of(&some_records()) };
    let refused = draft().finish::<!>(&path, &large, 3).unwrap_err();
    assert!(matches!(refused, WriteError::HeaderTooLarge(_)), "{refused}");
    assert_eq!(names(), 0);
    // Records out of order.
    let refused = draft().push::<!>(&put("z", 6, "")).unwrap_err();
    assert!(matches!(refused, WriteError::Unsorted { .. }), "{refused}");
}

#[test]
fn corruption_of_copied_blocks_is_detected_when_the_new_snapshot_is_read_back() {
    use rand::{RngExt as _, SeedableRng as _};

    let (_folder, path) = folder_and_path();
    // Enough incompressible data that most of it has left the write buffer.
    let mut noise = rand::rngs::SmallRng::seed_from_u64(1).sample_iter(rand::distr::Alphanumeric);
    let records: Vec<_> = (1..=8).map(|at| put("k", at, noise.by_ref().take(300_000).collect::<Vec<u8>>())).collect();
    let source = encoded(&records);
    let mut reader = SnapshotReader::from_stream(&source[..]).unwrap();
    reader.copy_to(Draft::create(&temporary(&path)).unwrap());
    assert!(reader.by_ref().all(|record| record.is_ok()));
    let mut written = fs::read(temporary(&path)).unwrap();
    let at = written.len() - 1_000;
    written[at] ^= 1;
    fs::write(temporary(&path), written).unwrap();
    let refused = reader.into_draft().unwrap().finish::<!>(&path, &meta_of(&records), 1).unwrap_err();
    assert!(matches!(refused, WriteError::ReadBack(_)), "{refused}");
    assert!(!path.exists());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_incrementally_built_snapshot_has_all_records(records in any_records(), at in any::<prop::sample::Index>()) {
        let cut = if records.is_empty() { 0 } else { at.index(records.len()) };
        // The old file must end at a revision boundary.
        let cut = records.partition_point(|record| records.get(cut).is_some_and(|at| record.revision < at.revision));
        let folder = tempfile::tempdir().unwrap();
        let (path, _) = drafted(folder.path(), &encoded(&records[..cut]), &records, &meta_of(&records));
        let read: Vec<_> = SnapshotReader::open(&path).unwrap().collect::<Result<_, _>>().unwrap();
        prop_assert_eq!(read, records);
    }
}

impl Draft {
    pub(in crate::state) fn finish<E>(
        self,
        path: &Path,
        meta: &SnapshotMeta,
        keys: u64,
    ) -> Result<SnapshotSummary, WriteError<E>> {
        self.finish_with(path, meta, keys, |reader| reader)
    }
}
