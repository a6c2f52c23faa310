//! Finds the objects that belong to an earlier archive in the same folder, whose manifests are lost.
//!
//! `verify` reports them as lost, and `prune` keeps them unless asked not to. All other unlisted objects are orphans.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::catalogue::Catalogue;
use super::layout::{Kind, Layout};
use super::report;
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};

/// How long before the start of an archive an abandoned first snapshot can have been uploaded.
const FIRST_UPLOAD_WINDOW: Duration = Duration::from_hours(1);

/// The unlisted objects that were stored before the archive began, by name.
#[derive(Default)]
pub(in crate::backup) struct Predating {
    /// The objects of an earlier archive. Without an archive, all objects.
    pub(in crate::backup) lost: BTreeSet<String>,
    /// Orphans that look like abandoned first snapshots, but could be the only snapshot of an earlier archive. They are
    /// kept as long as this archive's first snapshot, so that they never go sooner than retention would allow.
    pub(in crate::backup) retained: BTreeSet<String>,
}

/// Classifies the unlisted objects that were stored before the archive began.
///
/// Two kinds of older object are orphans of this archive instead:
/// - objects that it once listed, and that pruning dropped;
/// - first snapshots whose node crashed, or was replaced as the archiver, before it wrote the first manifest. They are
///   recognized if nothing else is older: an earlier archive also leaves log segments or older snapshots.
pub(in crate::backup) async fn objects(
    repository: &Repository,
    catalogue: &Catalogue,
    listed: &BTreeMap<String, ObjectInfo>,
) -> Result<Predating, StoreError> {
    let began = catalogue.began(repository).await?;
    let unlisted = listed.values().filter(|object| catalogue.object(&object.name).is_none());
    let mut older: Vec<_> = unlisted.filter(|object| began.is_none_or(|began| object.stored_at < began)).collect();
    if !older.is_empty() {
        let dropped = report::dropped_objects(repository, catalogue.cluster(), |_| true).await?;
        older.retain(|object| !dropped.contains(&object.name));
    }
    let snapshots = Layout::new(catalogue.cluster()).data(Kind::Full);
    let is_first_upload = |object: &&ObjectInfo| {
        let earlier_by = began.map(|began| Duration::from_millis(began.get() - object.stored_at.get()));
        object.name.starts_with(&snapshots) && earlier_by.is_some_and(|by| by < FIRST_UPLOAD_WINDOW)
    };
    let names: BTreeSet<String> = older.iter().map(|object| object.name.clone()).collect();
    if !older.iter().all(is_first_upload) {
        return Ok(Predating { lost: names, ..Predating::default() });
    }
    let is_first_snapshot = |object: &ObjectInfo| {
        object.name.starts_with(&snapshots) && Some(object.stored_at) <= began && !names.contains(&object.name)
    };
    let retained = if listed.values().any(is_first_snapshot) { names } else { BTreeSet::new() };
    Ok(Predating { retained, ..Predating::default() })
}
