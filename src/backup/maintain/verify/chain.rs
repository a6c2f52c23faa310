//! Verification levels 1 and 2: checks that need only manifests and listings, and download no data objects.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Level, Report, VerifyError};
use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::layout::Layout;
use crate::backup::format::manifest::{ManifestPosition, ManifestState, Object};
use crate::backup::store::cold;
use crate::backup::store::probe::SKEW_MILLIS_MAX;
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};

/// How many times the chain is read if a manifest vanishes between the listing and the read.
const WALKS_MAX: usize = 3;

const BROKEN_CHAIN: &str = "the earlier part of the archive can't be trusted; restore from another repository if \
     needed, and archive to a new prefix from now on";
const MISSING_MANIFEST: &str = "in a replica of a bucket, it may still arrive; otherwise put it back from a copy or an \
     older object version. 'quorate backup show' lists what can be restored without it";
pub(super) const UNUSABLE_OBJECT: &str = "restore points that need this object are unavailable; replace it from a copy of the \
     repository, or upload a new snapshot with 'quorate backup run NAME'";
const TWO_HISTORIES: &str = "two clusters with the same id have archived here; delete nothing, archive to a new \
     prefix from now on, and find out which cluster is the right one";
const ORPHANS: &str = "no action is needed: they are left from interrupted uploads, or were replaced; 'quorate \
     backup prune' removes them";
const LOST_ARCHIVE: &str = "they belong to an earlier archive whose manifests are lost. To restore from them, copy \
     full/ and log/ to another prefix, and add the former chain/ from older object versions \
     in the bucket. To delete them, run 'quorate backup prune --lost'";
const DENIED: &str = "a restore needs other credentials; test them with 'quorate backup drill'";
const SKEW: &str = "synchronize the clocks, for example with NTP; point-in-time recovery and retention \
     depend on them";

/// Reads the catalogue, and adds a finding if its chain is broken. `None` if it can't be read at all.
pub(super) async fn catalogue(repository: &Repository, report: &mut Report) -> Result<Option<Catalogue>, VerifyError> {
    if report.level >= Level::Chain {
        let mut walked = walk(repository, report).await;
        for _ in 1..WALKS_MAX {
            if !matches!(walked, Err(CatalogueError::Store(StoreError::Missing { .. }))) {
                break;
            }
            // Retry: a superseded manifest may have been trimmed since it was listed.
            walked = walk(repository, report).await;
        }
        match walked {
            Ok(catalogue) => return Ok(Some(catalogue)),
            Err(error) => report.findings.push(broken(error)?),
        }
    }
    // A fault in old manifests need not affect the catalogue, which starts at the newest base manifest.
    match Catalogue::read(repository, report.cluster).await {
        Ok(catalogue) => Ok(Some(catalogue)),
        Err(error) => {
            let finding = broken(error)?;
            if !report.findings.contains(&finding) {
                report.findings.push(finding);
            }
            Ok(None)
        }
    }
}

/// Walks the chain, and reports objects that two manifests describe differently.
async fn walk(repository: &Repository, report: &mut Report) -> Result<Catalogue, CatalogueError> {
    let mut manifests = 0;
    let mut replaced = Vec::new();
    let walked = Catalogue::walk(repository, report.cluster, |before, manifest| {
        manifests += 1;
        let twice = manifest.adds.iter().filter(|added| before.object(&added.name).is_some_and(|had| had != *added));
        replaced.extend(twice.map(|added| {
            let what = format!("manifest {} describes it differently than an earlier manifest", manifest.seq);
            Finding::damage(Some(&added.name), what, BROKEN_CHAIN)
        }));
    });
    let walked = walked.await;
    report.manifests = manifests;
    report.findings = replaced;
    walked
}

/// Converts a chain error into a finding. A store failure stays an error.
fn broken(error: CatalogueError) -> Result<Finding, StoreError> {
    match error {
        // Neither pruning nor archiving deletes a manifest that readers need.
        CatalogueError::Store(StoreError::Missing { name }) => {
            Ok(Finding::damage(Some(&name), "it is listed, but missing", BROKEN_CHAIN))
        }
        CatalogueError::Store(error) => Err(error),
        error @ CatalogueError::Gap { .. } => Ok(Finding::damage(None, error.to_string(), MISSING_MANIFEST)),
        error => Ok(Finding::damage(None, error.to_string(), BROKEN_CHAIN)),
    }
}

/// Level 1: checks that each object exists with the right size, and reports unlisted objects.
pub(super) fn existence(
    catalogue: &Catalogue,
    listed: &BTreeMap<String, ObjectInfo>,
    predating: &BTreeSet<String>,
    report: &mut Report,
) {
    for object in catalogue.objects() {
        match listed.get(&object.name) {
            None => report.findings.push(Finding::damage(Some(&object.name), "it is missing", UNUSABLE_OBJECT)),
            Some(found) if found.bytes != object.bytes => {
                let what = format!("it has {} bytes, and should have {}", found.bytes, object.bytes);
                report.findings.push(Finding::damage(Some(&object.name), what, UNUSABLE_OBJECT));
            }
            Some(_) => {}
        }
    }
    let unlisted = listed.values().filter(|found| catalogue.object(&found.name).is_none()).cloned();
    (report.lost, report.orphans) = unlisted.partition(|found| predating.contains(&found.name));
    for (objects, what, advice) in [
        (&report.orphans, "do not belong to the archive", ORPHANS),
        (&report.lost, "were stored before this archive began", LOST_ARCHIVE),
    ] {
        if !objects.is_empty() {
            let bytes = objects.iter().fold(0_u64, |sum, object| sum.saturating_add(object.bytes));
            let what = format!("{} objects ({bytes} bytes) {what}", objects.len());
            report.findings.push(Finding::note(None, what, advice));
        }
    }
    if catalogue.fulls().is_empty() {
        let what = "there is no snapshot: nothing can be restored";
        report.findings.push(Finding::damage(None, what, "upload one with 'quorate backup run NAME'"));
    }
}

/// Level 1: checks that a restore could read these objects.
pub(super) async fn readability(
    repository: &Repository,
    objects: Vec<&Object>,
    report: &mut Report,
) -> Result<(), StoreError> {
    let mut denied = None;
    for (object, error) in cold::unreadable(repository, objects).await {
        match error {
            StoreError::Cold { class, .. } => report.findings.push(Finding::cold(object, &class)),
            // Only a note, because operators may keep the nodes from reading their backups.
            StoreError::Forbidden { why } => {
                denied = Some(Finding::note(Some(&object.name), format!("reading it is denied ({why})"), DENIED));
            }
            // It was pruned after the listing.
            StoreError::Missing { .. } => {}
            error => return Err(error),
        }
    }
    report.findings.extend(denied);
    Ok(())
}

/// Reports clock skew between the store and the writer of the last manifest.
pub(super) async fn clock(
    repository: &Repository,
    catalogue: &Catalogue,
    report: &mut Report,
) -> Result<(), VerifyError> {
    let Some(head) = catalogue.head() else { return Ok(()) };
    let name = Layout::new(catalogue.cluster()).manifest(head.seq);
    let Some(stored) = repository.find(&name).await? else { return Ok(()) };
    let differ = stored.stored_at.get().abs_diff(head.written_at);
    if differ > SKEW_MILLIS_MAX {
        let what = format!(
            "the clocks of the store and of the node that wrote manifest {} differ by {} s",
            head.seq,
            differ / 1000
        );
        report.findings.push(Finding::note(None, what, SKEW));
    }
    Ok(())
}

/// Level 2: checks that all objects agree on the position and state at each log index.
pub(super) fn consistency(catalogue: &Catalogue, report: &mut Report) {
    let mut points: BTreeMap<u64, (ManifestPosition, Option<ManifestState>, &Object)> = BTreeMap::new();
    for object in catalogue.objects() {
        let ends = [object.previous.map(|position| (position, None)), Some((object.last, object.state))];
        for (position, state) in ends.into_iter().flatten() {
            let known = points.entry(position.index).or_insert((position, state, object));
            let differs = match (known.1, state) {
                (Some(one), Some(other)) => one != other,
                _ => false,
            };
            if known.0 != position || differs {
                let what = format!("at entry {} it belongs to another history than {}", position.index, known.2.name);
                report.findings.push(Finding::damage(Some(&object.name), what, TWO_HISTORIES));
            } else if known.1.is_none() {
                *known = (position, state, object);
            }
        }
        if object.previous.is_some_and(|previous| previous.index >= object.last.index) {
            report.findings.push(Finding::damage(
                Some(&object.name),
                "its last entry comes before its first",
                UNUSABLE_OBJECT,
            ));
        }
    }
}
