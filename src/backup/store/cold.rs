//! Finds the objects that a lifecycle rule has moved to a storage class that can't be read, such as S3's Glacier.
//!
//! Such an object is listed, and has its size. Only a read shows that it must be thawed first.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};

use super::repository::{ObjectInfo, Repository, StoreError};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::Kind;
use crate::backup::format::manifest::Object;

const READS_AT_ONCE: usize = 32;

/// By default, S3's lifecycle rules don't move smaller objects.
const MOVED_BYTES_MIN: u64 = 128 * 1024;

pub(in crate::backup) const ADVICE: &str = "thaw it (on S3: 'aws s3api restore-object'), copy it to a class that can be read at \
     once, and change the bucket's lifecycle rule";

/// The objects that a verification probes: all snapshots, and the oldest log objects, which lifecycle rules move first.
pub(in crate::backup) fn sample<'a>(
    catalogue: &'a Catalogue,
    listed: &BTreeMap<String, ObjectInfo>,
) -> Vec<&'a Object> {
    let stored = |object: &Object| listed.get(&object.name).filter(|stored| stored.bytes == object.bytes);
    let oldest = |bytes_min: u64| {
        let segments = catalogue.objects().filter(|object| object.kind == Kind::Log && object.bytes >= bytes_min);
        segments.filter_map(|object| Some((stored(object)?.stored_at, object))).min_by_key(|(at, _)| *at)
    };
    let mut objects = catalogue.fulls();
    objects.retain(|full| stored(full).is_some());
    objects.extend([oldest(0), oldest(MOVED_BYTES_MIN)].into_iter().flatten().map(|(_, object)| object));
    objects.dedup();
    objects
}

/// The objects whose first byte can't be read, each with the error.
pub(in crate::backup) async fn unreadable<'a>(
    repository: &Repository,
    objects: Vec<&'a Object>,
) -> Vec<(&'a Object, StoreError)> {
    let reads: Vec<_> = objects.into_iter().map(|object| read_error(repository, object)).collect();
    let errors: Vec<_> = stream::iter(reads).buffered(READS_AT_ONCE).collect().await;
    errors.into_iter().flatten().collect()
}

async fn read_error<'a>(repository: &Repository, object: &'a Object) -> Option<(&'a Object, StoreError)> {
    Some((object, repository.read_first_byte(&object.name).await.err()?))
}

/// The error for all of the `needed` objects that are cold, because thawing takes hours. One of them has `class`.
pub(in crate::backup) async fn thaw_error(
    repository: &Repository,
    needed: &[Object],
    class: &str,
) -> Option<StoreError> {
    let mut cold = unreadable(repository, needed.iter().collect()).await;
    // If the store did not answer, the object may be cold too.
    cold.retain(|(_, error)| matches!(error, StoreError::Cold { .. }) || error.is_transient());
    let names = |kind: Kind| -> BTreeSet<&str> {
        cold.iter().filter(|(object, _)| object.kind == kind).map(|(object, _)| object.name.as_str()).collect()
    };
    let mut objects: Vec<String> = names(Kind::Full).into_iter().map(String::from).collect();
    let log = names(Kind::Log);
    objects.extend(log.first().zip(log.last()).map(|(first, last)| match log.len() {
        1 => (*first).to_owned(),
        count => format!("{count} log objects from {first} to {last}"),
    }));
    (!objects.is_empty()).then(|| StoreError::Cold { class: class.to_owned(), objects: objects.join(", and ") })
}

#[cfg(test)]
mod tests {
    use crate::backup::format::seal::{Identities, Recipients};
    use crate::backup::restore::plan::{RestorePoint, plan};
    use crate::backup::restore::stage::Stage;
    use crate::backup::tests::faults::{Fault, Faults};
    use crate::backup::tests::sample::Archive;

    #[tokio::test]
    async fn a_restore_names_all_objects_that_it_needs_thawed() {
        let (repository, faults) = Faults::repository();
        let (archive, sample) = Archive::filled(repository, Recipients::default()).await;
        let plan = plan(&archive.catalogue, RestorePoint::Index(sample.entries[55].position.index)).unwrap();
        faults.set(Fault::Cold(".zst"));
        let stage = Stage::open(&sample.folder.path().join("stage")).unwrap();
        let error = stage.fill(&archive.repository, &plan, &Identities::default(), None, |_| ()).await.unwrap_err();
        let full = &plan.full.name;
        let first = &plan.segments[0].name;
        let last = &plan.segments[2].name;
        let expected = format!("GLACIER can't be read; thaw {full}, and 3 log objects from {first} to {last} (");
        assert!(error.to_string().contains(&expected), "{error}");
    }
}
