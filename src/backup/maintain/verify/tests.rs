//! Tests that each fault in an archive is reported at the documented level, and that an intact archive passes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sha2::{Digest as _, Sha256};

use super::*;
use crate::backup::format::manifest::{Manifest, ManifestState, Sha};
use crate::backup::format::seal::Recipients;
use crate::backup::store::transfer::{UploadFile, store_entries, store_snapshot};
use crate::backup::tests::faults::{Fault, Faults};
use crate::backup::tests::sample::{Archive, CLUSTER, Sample};
use crate::codec::framed;

const LEVELS: [Level; 4] = [Level::Exist, Level::Chain, Level::Content, Level::Replay];

struct Setup {
    archive: Archive,
    sample: Sample,
    faults: Arc<Faults>,
    identities: Identities,
}

async fn setup(encrypted: bool) -> Setup {
    let (repository, faults) = Faults::repository();
    let (identities, public) = Identities::generate();
    let recipients = if encrypted { Recipients::parse(&[public]).unwrap() } else { Recipients::default() };
    let (archive, sample) = Archive::filled(repository, recipients).await;
    Setup { archive, sample, faults, identities }
}

impl Setup {
    async fn check(&self, level: Level) -> Result<Report, VerifyError> {
        let scratch = self.sample.folder.path().join("scratch");
        let scope = VerifyOptions { level, identities: &self.identities, scratch: &scratch };
        let report = verify(&self.archive.repository, CLUSTER, scope, &|_| {}).await;
        if let Ok(left) = std::fs::read_dir(&scratch) {
            assert_eq!(left.count(), 0, "something was left in the scratch folder");
        }
        report
    }

    /// Asserts that verification fails with a finding that contains `expected` from `level` on, and passes below it.
    async fn assert_fails_from(&self, level: Level, expected: &str) {
        for at in LEVELS {
            let report = self.check(at).await.unwrap();
            assert_eq!(report.passed(), at < level, "level {at:?}: {:?}", report.findings);
            let text = report.findings.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
            assert_eq!(text.contains(expected), at >= level, "level {at:?}: {text}");
        }
    }

    fn object(&self, kind: Kind, nth: usize) -> Object {
        let objects = match kind {
            Kind::Full => self.archive.catalogue.fulls(),
            Kind::Log => self.archive.catalogue.segments(),
        };
        objects[nth].clone()
    }

    /// Replaces the catalogue's description of an object.
    async fn relist(&mut self, object: Object) {
        let drops = vec![object.name.clone()];
        self.archive.catalogue.append(&self.archive.repository, "n2", vec![], drops).await.unwrap();
        self.archive.catalogue.append(&self.archive.repository, "n2", vec![object], vec![]).await.unwrap();
    }
}

#[tokio::test]
async fn an_intact_archive_passes_at_every_level() {
    for encrypted in [false, true] {
        let setup = setup(encrypted).await;
        for level in LEVELS {
            let report = setup.check(level).await.unwrap();
            assert_eq!(report.findings, [], "level {level:?}");
            assert_eq!((report.objects, report.runs.len()), (6, 1));
            assert_eq!(report.runs[0].end, setup.sample.entries[69].position);
            let entries = if level >= Level::Content { 40 } else { 0 };
            let compared = if level >= Level::Replay { 5 } else { 0 };
            assert_eq!((report.entries, report.compared), (entries, compared), "level {level:?}");
            let reached = (level >= Level::Replay).then(|| (setup.sample.entries[69].position, setup.sample.marks[69]));
            assert_eq!(report.reached, reached);
            let proof = report.proof("n1", WallTime::new(1), WallTime::new(5));
            assert!(proof.passed && proof.level == Some(level.number()) && proof.took_ms == 4);
        }
    }
}

#[tokio::test]
async fn a_missing_or_truncated_object_is_detected_at_verification_level_1() {
    let setup = setup(true).await;
    let object = setup.object(Kind::Log, 1);
    let kept = setup.archive.repository.get(&object.name, 1 << 20).await.unwrap();
    setup.archive.repository.delete(&object.name).await.unwrap();
    setup.assert_fails_from(Level::Exist, "it is missing").await;
    setup.faults.put_raw(&object.name, kept.slice(..kept.len() - 1)).await;
    setup.assert_fails_from(Level::Exist, "and should have").await;
    setup.faults.put_raw(&object.name, kept).await;
    assert!(setup.check(Level::Replay).await.unwrap().passed());
}

#[tokio::test]
async fn snapshots_or_log_in_a_cold_storage_class_fail_verification_at_every_level() {
    let setup = setup(true).await;
    for folder in ["/full/", "/log/"] {
        setup.faults.set(Fault::Cold(folder));
        setup.assert_fails_from(Level::Exist, "it is in the storage class GLACIER").await;
    }
}

#[tokio::test]
async fn credentials_that_cannot_read_the_data_get_one_note() {
    let setup = setup(true).await;
    setup.faults.set(Fault::Unreadable(".zst"));
    let report = setup.check(Level::Chain).await.unwrap();
    assert!(report.passed() && matches!(&report.findings[..], [note] if note.what.contains("denied")), "{report:?}");
}

#[tokio::test]
async fn a_flipped_byte_is_detected_at_verification_level_3() {
    for encrypted in [false, true] {
        let setup = setup(encrypted).await;
        for (kind, end) in [(Kind::Log, ".log.zst"), (Kind::Full, ".snapshot.zst")] {
            let name = setup.object(kind, 0).name;
            let intact = setup.archive.repository.get(&name, 1 << 20).await.unwrap();
            assert!(name.contains(end));
            let mut flipped = intact.to_vec();
            flipped[intact.len() / 2] ^= 1;
            setup.faults.put_raw(&name, flipped.into()).await;
            setup.assert_fails_from(Level::Content, &name).await;
            setup.faults.put_raw(&name, intact).await;
        }
    }
}

#[tokio::test]
async fn a_modified_corrupt_or_missing_manifest_in_mid_chain_fails_verification() {
    let setup = setup(false).await;
    let name = Layout::new(CLUSTER).manifest(3);
    let intact = setup.archive.repository.get(&name, 1 << 20).await.unwrap();
    let changed = String::from_utf8(intact.to_vec()).unwrap().replace("n1", "n9");
    setup.faults.put_raw(&name, changed.into()).await;
    setup.assert_fails_from(Level::Exist, "does not continue the one before").await;
    setup.faults.put_raw(&name, bytes::Bytes::from_static(b"{")).await;
    setup.assert_fails_from(Level::Exist, "manifest 3: corrupt").await;
    setup.archive.repository.delete(&name).await.unwrap();
    setup.assert_fails_from(Level::Exist, "manifest 3 is missing").await;
    setup.faults.put_raw(&name, intact).await;
    assert!(setup.check(Level::Chain).await.unwrap().passed());
}

#[tokio::test]
async fn a_manifest_missing_before_a_base_manifest_is_detected_at_verification_level_2() {
    let mut setup = setup(false).await;
    for _ in 0..crate::backup::format::catalogue::BASE_EVERY {
        setup.archive.catalogue.append(&setup.archive.repository, "n1", vec![], vec![]).await.unwrap();
    }
    let name = Layout::new(CLUSTER).manifest(100);
    setup.archive.repository.delete(&name).await.unwrap();
    setup.assert_fails_from(Level::Chain, "manifest 100 is missing").await;
}

#[tokio::test]
async fn objects_of_an_archive_without_manifests_are_reported_as_lost() {
    let mut setup = setup(false).await;
    let repository = setup.archive.repository.clone();
    for object in repository.list(&Layout::new(CLUSTER).chain(), None).await.unwrap() {
        repository.delete(&object.name).await.unwrap();
    }
    let report = setup.check(Level::Exist).await.unwrap();
    assert_eq!((report.lost.len(), report.orphans.len()), (6, 0), "without manifests every object is lost");
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    setup.archive.catalogue = Catalogue::empty(CLUSTER);
    setup.sample.archive_full(&mut setup.archive).await;
    repository.create(&Layout::new(CLUSTER).full(99, 1, false), "x".into()).await.unwrap();
    let report = setup.check(Level::Chain).await.unwrap();
    assert_eq!((report.lost.len(), report.orphans.len()), (6, 1));
    let text: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    assert!(report.passed() && text[1].contains("6 objects") && text[1].contains("--lost"), "{text:?}");
}

#[tokio::test]
async fn a_wrong_base_manifest_is_detected_at_verification_level_2() {
    let mut setup = setup(false).await;
    let catalogue = &mut setup.archive.catalogue;
    let head = catalogue.head().unwrap();
    // Simulate a bug that omits one object from the base manifest.
    let base: Vec<Object> = catalogue.objects().skip(1).cloned().collect();
    let manifest = Manifest {
        format: 1,
        cluster: layout::cluster_name(CLUSTER),
        seq: head.seq + 1,
        previous: Some(head.sha256),
        written_at: crate::clock::wall().get(),
        written_by: "n1".into(),
        encrypted_at_rest: false,
        copy: false,
        keep: None,
        began: None,
        adds: vec![],
        drops: vec![],
        base: Some(base),
    };
    let name = Layout::new(CLUSTER).manifest(head.seq + 1);
    setup.archive.repository.create(&name, manifest.encode().into()).await.unwrap();
    let level_1 = setup.check(Level::Exist).await.unwrap();
    assert!(level_1.passed(), "{:?}", level_1.findings);
    let report = setup.check(Level::Chain).await.unwrap();
    assert!(!report.passed() && report.findings[0].what.contains("does not list"), "{:?}", report.findings);
    assert_eq!(report.objects, 5, "the rest is checked all the same");
}

#[tokio::test]
async fn diverged_logs_under_one_cluster_id_are_detected_at_verification_level_2() {
    let mut setup = setup(false).await;
    let object = setup.object(Kind::Log, 2);
    let mark = object.state.unwrap();
    let other = Object {
        name: Layout::new(CLUSTER).log(40, object.last.index, 9, false),
        state: Some(ManifestState { hash: [9; 16], ..mark }),
        ..object.clone()
    };
    let bytes = setup.archive.repository.get(&object.name, 1 << 20).await.unwrap();
    setup.archive.repository.create(&other.name, bytes).await.unwrap();
    setup.archive.catalogue.append(&setup.archive.repository, "n2", vec![other], vec![]).await.unwrap();
    setup.assert_fails_from(Level::Chain, "another history").await;
}

#[tokio::test]
async fn an_intact_object_with_the_wrong_entries_is_detected_at_verification_level_3() {
    let mut setup = setup(false).await;
    let log = setup.object(Kind::Log, 0);
    let other = setup.object(Kind::Log, 1);
    // A valid object with a matching hash and size, but with other entries.
    let swapped = Object { bytes: other.bytes, sha256: other.sha256, plain_bytes: other.plain_bytes, ..log.clone() };
    let bytes = setup.archive.repository.get(&other.name, 1 << 20).await.unwrap();
    setup.faults.put_raw(&log.name, bytes).await;
    setup.relist(swapped).await;
    setup.assert_fails_from(Level::Content, "does not match the manifest").await;
}

#[tokio::test]
async fn a_wrong_state_hash_is_detected_at_verification_level_4() {
    // Archive a wrong state hash, as a member with a corrupt replica would.
    let (repository, faults) = Faults::repository();
    let mut archive = Archive::new(repository, Recipients::default()).await;
    let mut sample = Sample::new(2, 30);
    sample.archive_full(&mut archive).await;
    sample.grow(20);
    let mark = StateMark { hash: 99, ..sample.marks[49] };
    let previous = Some(sample.entries[29].position);
    let entries = sample.entries[30..].to_vec();
    let wrong = store_entries(&archive.repository, CLUSTER, previous, entries, Some(mark), &archive.recipients);
    let wrong = wrong.await.unwrap();
    archive.catalogue.append(&archive.repository, "n1", vec![wrong], vec![]).await.unwrap();
    let mut setup = Setup { archive, sample, faults, identities: Identities::default() };
    setup.assert_fails_from(Level::Replay, "but was 00000000000000000000000000000063 at").await;
    let reached = setup.check(Level::Replay).await.unwrap().reached.unwrap();
    assert_eq!(reached.0.index.get(), 29, "the last state that was right");

    setup.sample.grow(10);
    setup.sample.archive_log(&mut setup.archive, 50..=59).await;
    let report = setup.check(Level::Replay).await.unwrap();
    assert!(report.passed(), "a later hash confirms the log: {:?}", report.findings);
    assert!(report.findings[0].what.contains("1 of the archived state hashes, from entry 49 to 49"));
    assert_eq!(report.reached.unwrap().0.index.get(), 59);
}

#[tokio::test]
async fn log_gaps_split_the_archive_into_restorable_ranges_and_each_range_is_replayed() {
    let (repository, faults) = Faults::repository();
    let mut archive = Archive::new(repository, Recipients::default()).await;
    let mut sample = Sample::new(3, 30);
    sample.archive_full(&mut archive).await;
    sample.grow(20);
    sample.archive_log(&mut archive, 30..=39).await;
    // 40 to 49 were purged before they were archived: a snapshot bridges them.
    sample.archive_full(&mut archive).await;
    sample.grow(10);
    sample.archive_log(&mut archive, 48..=59).await;
    let setup = Setup { archive, sample, faults, identities: Identities::default() };
    let report = setup.check(Level::Replay).await.unwrap();
    assert_eq!(report.findings, []);
    let runs: Vec<(u64, u64)> = report.runs.iter().map(|run| (run.full.last.index, run.end.index.get())).collect();
    assert_eq!(runs, [(29, 39), (49, 59)]);
    assert_eq!((report.entries, report.compared), (22, 4));
    assert_eq!(report.reached.unwrap().0.index.get(), 59);
}

#[tokio::test]
async fn a_check_that_cannot_run_is_an_error_and_not_corruption() {
    let mut setup = setup(true).await;
    setup.faults.set(Fault::Break(".age"));
    assert!(matches!(setup.check(Level::Content).await, Err(VerifyError::Store(error)) if error.is_transient()));
    setup.faults.set(Fault::Unavailable);
    assert!(matches!(setup.check(Level::Exist).await, Err(VerifyError::Marker(MarkerError::Store(_)))));
    setup.faults.clear();
    let keys = std::mem::take(&mut setup.identities);
    assert!(setup.check(Level::Chain).await.unwrap().passed(), "no key is needed");
    assert!(matches!(setup.check(Level::Content).await, Err(VerifyError::NoIdentity)));
    setup.identities = Identities::generate().0;
    for level in [Level::Content, Level::Replay] {
        assert!(matches!(setup.check(level).await, Err(VerifyError::WrongIdentity)), "level {level:?}");
    }
    setup.identities = keys;
    let scope =
        VerifyOptions { level: Level::Exist, identities: &setup.identities, scratch: setup.sample.folder.path() };
    let error = verify(&setup.archive.repository, ClusterId::new(8), scope, &|_| {}).await.unwrap_err();
    assert!(error.to_string().contains("it holds 0000000000000007"), "{error}");
}

#[tokio::test]
async fn a_newer_format_is_an_error_and_not_corruption() {
    for (kind, magic) in [(Kind::Log, *b"QLGH"), (Kind::Full, *b"QSNH")] {
        let mut setup = setup(false).await;
        let object = setup.object(kind, 0);
        let sealed = setup.archive.repository.get(&object.name, 1 << 20).await.unwrap();
        let mut plain = zstd::decode_all(&sealed[..]).unwrap();
        let at = plain.windows(4).position(|bytes| bytes == magic).unwrap();
        // Find the end of the frame by its checksum, which covers all of the frame's earlier bytes.
        let end = (at + 5..plain.len() - 4)
            .find(|end| crc32c::crc32c(&plain[at..*end]).to_le_bytes() == plain[*end..*end + 4])
            .unwrap();
        let newer = framed::seal(magic, 99, &plain[at + 5..end]);
        plain[at..end + 4].copy_from_slice(&newer);
        let sealed = zstd::encode_all(&plain[..], 1).unwrap();
        let sha256 = Sha(Sha256::digest(&sealed).into());
        setup.faults.put_raw(&object.name, sealed.clone().into()).await;
        setup.relist(Object { bytes: sealed.len() as u64, sha256, ..object.clone() }).await;
        assert!(setup.check(Level::Chain).await.unwrap().passed());
        for level in [Level::Content, Level::Replay] {
            let error = setup.check(level).await.unwrap_err();
            assert!(matches!(&error, VerifyError::Newer { name, .. } if *name == object.name), "{error}");
            assert!(error.to_string().contains("version 99"), "{error}");
        }
    }
}

#[tokio::test]
async fn an_object_encrypted_to_another_key_fails_verification_and_is_named() {
    let mut setup = setup(true).await;
    setup.sample.grow(10);
    setup.archive.recipients = Recipients::parse(&[Identities::generate().1]).unwrap();
    let name = setup.sample.archive_log(&mut setup.archive, 70..=79).await;
    for level in [Level::Content, Level::Replay] {
        let report = setup.check(level).await.unwrap();
        let findings: Vec<_> =
            report.findings.iter().map(|finding| (finding.object.as_deref(), finding.advice)).collect();
        assert!(!report.passed(), "level {level:?}");
        assert!(
            matches!(&findings[..], [(Some(object), advice)] if *object == name && advice.contains("--identity")),
            "{findings:?}"
        );
    }
}

#[tokio::test]
async fn orphans_and_clock_skew_are_notes_and_not_corruption() {
    let setup = setup(false).await;
    let orphan = Layout::new(CLUSTER).full(99, 1, false);
    setup.archive.repository.create(&orphan, "x".into()).await.unwrap();
    let head = setup.archive.catalogue.head().unwrap();
    let manifest = Manifest {
        format: 1,
        cluster: layout::cluster_name(CLUSTER),
        seq: head.seq + 1,
        previous: Some(head.sha256),
        written_at: head.written_at - 10 * SKEW,
        written_by: "n3".into(),
        encrypted_at_rest: false,
        copy: false,
        keep: None,
        began: None,
        adds: vec![],
        drops: vec![],
        base: None,
    };
    let name = Layout::new(CLUSTER).manifest(head.seq + 1);
    setup.archive.repository.create(&name, manifest.encode().into()).await.unwrap();
    let report = setup.check(Level::Chain).await.unwrap();
    assert!(report.passed() && report.orphans.len() == 1);
    let text: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    assert!(text.len() == 2 && text[0].contains("do not belong") && text[1].contains("differ by"), "{text:?}");
}

const SKEW: u64 = crate::backup::store::probe::SKEW_MILLIS_MAX;

#[tokio::test]
async fn an_archive_without_a_snapshot_does_not_pass() {
    let (repository, faults) = Faults::repository();
    let mut archive = Archive::new(repository, Recipients::default()).await;
    let sample = Sample::new(4, 20);
    sample.archive_log(&mut archive, 0..=19).await;
    let setup = Setup { archive, sample, faults, identities: Identities::default() };
    setup.assert_fails_from(Level::Exist, "nothing can be restored").await;
    assert_eq!(setup.check(Level::Replay).await.unwrap().entries, 20);
}

#[tokio::test]
async fn progress_reaches_the_total_size() {
    let setup = setup(true).await;
    let seen = AtomicU64::new(0);
    let total = AtomicU64::new(0);
    let scope =
        VerifyOptions { level: Level::Replay, identities: &setup.identities, scratch: setup.sample.folder.path() };
    let progress = |progress: Progress| {
        seen.fetch_max(progress.bytes, Ordering::Relaxed);
        total.store(progress.bytes_total, Ordering::Relaxed);
    };
    let report = verify(&setup.archive.repository, CLUSTER, scope, &progress).await.unwrap();
    assert_eq!((seen.into_inner(), total.into_inner()), (report.bytes, report.bytes));
    assert_ne!(report.bytes, 0);
    let _: Sha = setup.object(Kind::Log, 0).sha256;
}

#[tokio::test]
async fn an_unlisted_snapshot_just_before_the_archive_began_is_an_orphan_and_an_older_one_is_reported_lost() {
    for (minutes_earlier, lost_and_orphans) in [(1, (0, 1)), (61, (1, 0))] {
        let (repository, faults) = Faults::repository();
        let mut archive = Archive::new(repository.clone(), Recipients::default()).await;
        repository.create(&Layout::new(CLUSTER).full(1, 1, false), "x".into()).await.unwrap();
        faults.set_ahead(std::time::Duration::from_secs(60 * minutes_earlier));
        let sample = Sample::new(1, 30);
        let (path, meta) = sample.snapshot();
        let first =
            store_snapshot(&repository, UploadFile::at(&path), &meta, &archive.recipients, async |_| {}).await.unwrap();
        // The test store shifts only the times of single-request uploads.
        let content = repository.get(&first.name, usize::MAX).await.unwrap();
        repository.delete(&first.name).await.unwrap();
        repository.create(&first.name, content).await.unwrap();
        archive.catalogue.append(&repository, "n1", vec![first], vec![]).await.unwrap();
        let setup = Setup { archive, sample, faults, identities: Identities::default() };
        let report = setup.check(Level::Chain).await.unwrap();
        assert_eq!((report.lost.len(), report.orphans.len()), lost_and_orphans, "{minutes_earlier} minutes");
    }
}
