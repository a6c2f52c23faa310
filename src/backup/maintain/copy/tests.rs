//! Tests that a copy restores like the original, also after re-encryption and interruptions.

use std::cell::Cell;

use super::*;
use crate::backup::maintain::verify::{self, Level, Report, VerifyError, VerifyOptions};
use crate::backup::store::transfer::store_entries;
use crate::backup::tests::faults::{Fault, Faults};
use crate::backup::tests::sample::{Archive, CLUSTER, Sample};

async fn check(repository: &Repository, identities: &Identities, sample: &Sample) -> Report {
    let scope = VerifyOptions { level: Level::Replay, identities, scratch: sample.folder.path() };
    let report = verify::verify(repository, CLUSTER, scope, &|_| {}).await.unwrap();
    assert!(report.passed(), "{:?}", report.findings);
    report
}

fn keys() -> (Identities, Recipients) {
    let (identities, public) = Identities::generate();
    (identities, Recipients::parse(&[public]).unwrap())
}

#[tokio::test]
async fn a_copy_restores_the_same_state_as_the_original() {
    let (identities, recipients) = keys();
    let (to, _) = Faults::repository();
    let (archive, sample) = Archive::filled(Faults::repository().0, recipients).await;
    let reported_total = Cell::new(0);
    let done = copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, total| reported_total.set(total))
        .await
        .unwrap();
    assert_eq!((done.objects, done.bytes, done.present), (6, reported_total.get(), 0));
    let original = check(&archive.repository, &identities, &sample).await;
    let copied = check(&to, &identities, &sample).await;
    assert_eq!((copied.reached, copied.runs), (original.reached, original.runs), "object names are the same too");
    let again = copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap();
    assert_eq!((again.objects, again.present), (0, 6));
}

#[tokio::test]
async fn a_reencrypted_copy_opens_only_with_the_new_keys() {
    let (old, old_recipients) = keys();
    let (new, recipients) = keys();
    let (archive, mut sample) = Archive::filled(Faults::repository().0, old_recipients).await;
    let mut archive = archive;
    let (to, _) = Faults::repository();
    let reseal = Some(ReencryptOptions { identities: &old, recipients: &recipients, scratch: sample.folder.path() });
    assert_eq!(copy(&archive.repository, &to, CLUSTER, reseal, false, "test", |_, _| {}).await.unwrap().objects, 6);
    let original = check(&archive.repository, &old, &sample).await;
    assert_eq!(check(&to, &new, &sample).await.reached, original.reached);
    let scope = VerifyOptions { level: Level::Content, identities: &old, scratch: sample.folder.path() };
    let with_old_key = verify::verify(&to, CLUSTER, scope, &|_| {}).await;
    assert!(matches!(with_old_key, Err(VerifyError::WrongIdentity)), "{with_old_key:?}");
    // A second run copies only the new object, although re-encrypted objects have different names.
    sample.grow(5);
    sample.archive_log(&mut archive, 70..=74).await;
    let reseal = Some(ReencryptOptions { identities: &old, recipients: &recipients, scratch: sample.folder.path() });
    assert_eq!(copy(&archive.repository, &to, CLUSTER, reseal, false, "test", |_, _| {}).await.unwrap().objects, 1);
    assert_eq!(check(&to, &new, &sample).await.reached.unwrap().0.index.get(), 74);
}

#[tokio::test]
async fn an_interrupted_copy_resumes_with_the_missing_objects() {
    let (archive, mut sample) = Archive::filled(Faults::repository().0, Recipients::default()).await;
    let mut archive = archive;
    for _ in 0..20 {
        let first = sample.last() + 1;
        sample.grow(2);
        sample.archive_log(&mut archive, first..=first + 1).await;
    }
    let (to, faults) = Faults::repository();
    let interrupt = |done: CopySummary, _| {
        if done.objects == 20 {
            faults.set(Fault::Unavailable);
        }
    };
    let error = copy(&archive.repository, &to, CLUSTER, None, false, "test", interrupt).await.unwrap_err();
    assert!(matches!(error, CopyError::TargetCatalogue(_) | CopyError::TargetStore(_)), "{error}");
    faults.clear();
    let partial = check(&to, &Identities::default(), &sample).await;
    assert!(partial.reached.is_some(), "the partial copy is restorable");
    let done = copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap();
    assert_eq!((done.objects, done.present), (10, 16));
    assert_eq!(check(&to, &Identities::default(), &sample).await.reached.unwrap().0, sample.entries[109].position);
}

#[tokio::test]
async fn merged_segments_replace_their_parts_and_other_objects_of_the_copy_are_kept() {
    let (archive, sample) = Archive::filled(Faults::repository().0, Recipients::default()).await;
    let mut archive = archive;
    let (to, _) = Faults::repository();
    copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap();
    let oldest = archive.catalogue.fulls()[0].name.clone();
    let previous = Some(sample.entries[29].position);
    let entries = sample.entries[30..].to_vec();
    let merged =
        store_entries(&archive.repository, CLUSTER, previous, entries, Some(sample.marks[69]), &archive.recipients);
    let merged = merged.await.unwrap();
    let mut drops: Vec<String> = archive.catalogue.segments().iter().map(|piece| piece.name.clone()).collect();
    drops.push(oldest.clone());
    archive.catalogue.append(&archive.repository, "n1", vec![merged.clone()], drops).await.unwrap();
    assert_eq!(copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap().objects, 1);
    let target = Catalogue::read(&to, CLUSTER).await.unwrap();
    assert_eq!(target.segments().iter().map(|piece| &piece.name).collect::<Vec<_>>(), [&merged.name]);
    assert!(target.object(&oldest).is_some());
}

#[tokio::test]
async fn a_corrupt_object_is_not_copied() {
    let (repository, faults) = Faults::repository();
    let (to, _) = Faults::repository();
    let (archive, _sample) = Archive::filled(repository, Recipients::default()).await;
    faults.set(Fault::Flip(".log.zst"));
    let error = copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap_err();
    assert!(matches!(error, CopyError::Fetch(FetchError::Damaged { .. })), "{error}");
    assert_eq!(Catalogue::read(&to, CLUSTER).await.unwrap().segments(), Vec::<&Object>::new());
}

#[tokio::test]
async fn a_large_object_is_copied_in_parts_and_not_twice() {
    let (archive, sample) = Archive::filled(Faults::repository().0, Recipients::default()).await;
    let mut archive = archive;
    // A verbatim copy does not parse objects. With the default part size, this one would exceed the store's part limit.
    let mut content = vec![0_u8; PART_BYTES * 4 + 5];
    rand::fill(&mut content[..]);
    let name = layout::Layout::new(CLUSTER).full(200, 1, false);
    archive.repository.create(&name, content.clone().into()).await.unwrap();
    let large = Object {
        name,
        bytes: content.len() as u64,
        sha256: Sha::of(&content),
        last: crate::backup::format::manifest::ManifestPosition { index: 200, ..archive.catalogue.fulls()[1].last },
        ..archive.catalogue.fulls()[1].clone()
    };
    archive.catalogue.append(&archive.repository, "n1", vec![large.clone()], vec![]).await.unwrap();
    let (to, faults) = Faults::repository();
    faults.set(Fault::FailParts(2));
    assert!(copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.is_err());
    faults.clear();
    assert!(matches!(to.head(&large.name).await, Err(StoreError::Missing { .. })));
    copy(&archive.repository, &to, CLUSTER, None, false, "test", |_, _| {}).await.unwrap();
    assert_eq!(to.get(&large.name, content.len()).await.unwrap(), content);
    // Simulate a copy that was interrupted before it wrote the manifest: the uploaded object is reused.
    let now = clock::wall();
    assert_eq!(copy_verbatim(&archive.repository, &to, CLUSTER, &large, now, false).await.unwrap().0, large);
    let other = Object { sha256: Sha([0; 32]), ..large.clone() };
    assert!(matches!(
        copy_verbatim(&archive.repository, &to, CLUSTER, &other, now, false).await,
        Err(CopyError::TargetStore(StoreError::Exists { .. }))
    ));
    // An object that is old enough to be pruned as an orphan is not reused.
    let later = WallTime::new(now.get() + 3_600_000);
    let (reuploaded, _) = copy_verbatim(&archive.repository, &to, CLUSTER, &large, later, false).await.unwrap();
    assert!(reuploaded.name != large.name && reuploaded.sha256 == large.sha256);
    assert_eq!(to.get(&reuploaded.name, content.len()).await.unwrap(), content);
    drop(sample);
}

#[tokio::test]
async fn copies_old_enough_to_be_pruned_are_uploaded_again_before_a_manifest_lists_them() {
    let (archive, sample) = Archive::filled(Faults::repository().0, Recipients::default()).await;
    let (to, _) = Faults::repository();
    probe::probe(&to).await.unwrap();
    let copier = Copier { from: &archive.repository, to: &to, cluster: CLUSTER, reseal: None, by: "test" };
    let mut target = Catalogue::read(&to, CLUSTER).await.unwrap();
    let mut batch = Vec::new();
    for object in archive.catalogue.objects() {
        batch.push(copier.store(object, false).await.unwrap());
    }
    // During the last upload, pruning deleted the first object, and may still delete the second.
    let long_ago = WallTime::new(clock::wall().get() - millis(NAME_WITHIN));
    batch[0].at = long_ago;
    batch[1].at = long_ago;
    let gone = batch[0].object.name.clone();
    let at_risk = batch[1].object.name.clone();
    to.delete(&gone).await.unwrap();
    copier.list_in_manifest(&mut target, &archive.catalogue, batch).await.unwrap();
    to.delete(&at_risk).await.unwrap();
    let listed = Catalogue::read(&to, CLUSTER).await.unwrap();
    assert_eq!((listed.objects().count(), listed.object(&gone), listed.object(&at_risk)), (6, None, None));
    check(&to, &Identities::default(), &sample).await;
}

#[tokio::test]
async fn a_copy_killed_at_any_point_is_restorable_and_resumable() {
    let keys = keys();
    let (archive, sample) = Archive::filled(Faults::repository().0, Recipients::default()).await;
    for reencrypt in [false, true] {
        let recipients = if reencrypt { keys.1.clone() } else { Recipients::default() };
        let none = Identities::default();
        let scratch = sample.folder.path();
        let reseal = ReencryptOptions { identities: &none, recipients: &recipients, scratch };
        let reseal = reencrypt.then_some(reseal);
        let mut killed_after = 0;
        let mut done = false;
        while !done {
            let (to, faults) = Faults::repository();
            faults.set(Fault::KilledAfter(killed_after));
            done = copy(&archive.repository, &to, CLUSTER, reseal, false, "test", |_, _| {}).await.is_ok();
            faults.clear();
            let listed = Catalogue::read(&to, CLUSTER).await.unwrap();
            if listed.head().is_some() {
                check(&to, &keys.0, &sample).await;
            }
            copy(&archive.repository, &to, CLUSTER, reseal, false, "test", |_, _| {}).await.unwrap();
            assert_eq!(check(&to, &keys.0, &sample).await.reached.unwrap().0, sample.entries[69].position);
            killed_after += 1;
        }
        assert!(killed_after > 7, "a marker, six objects and a manifest: {killed_after}");
    }
}
