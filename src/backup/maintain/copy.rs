//! Copies an archive to another repository, optionally re-encrypting it to other keys.
//!
//! An object is listed in the copy only if it matches the SHA-256 in its manifest. An interrupted or repeated copy
//! transfers only what is missing. Both repositories may be in use meanwhile.
//!
//! Each repository has its own retention, so objects that only the copy has are kept, except log segments that a merged
//! one replaces. Reports (`report`) describe their own repository and are not copied.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::BytesMut;
use futures::TryStreamExt as _;

use super::prune::NAME_WITHIN;
use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::layout::{self, Kind};
use crate::backup::format::manifest::{Object, Sha};
use crate::backup::format::marker::{self, MarkerError};
use crate::backup::format::protection::Protection;
use crate::backup::format::seal::{Identities, Recipients};
use crate::backup::store::probe::{self, ProbeError};
use crate::backup::store::repository::{PART_BYTES, Repository, StoreError, part_bytes};
use crate::backup::store::transfer::{self, FetchError, StoreDataError};
use crate::clock;
use crate::codec::sha256::Sha256;
use crate::types::{ClusterId, WallTime};

/// The most objects that one manifest of the copy adds, so that an interruption loses little work.
const OBJECTS_PER_MANIFEST: usize = 16;

/// The longest wait before a copied object is listed in a manifest. `prune` treats old unlisted objects as orphans.
const LIST_AFTER: Duration = Duration::from_secs(NAME_WITHIN.as_secs() / 4);

/// An unlisted object, also one from an earlier run, is listed only if it is younger than this. Older ones are uploaded
/// again.
const UNLISTED_AGE_MAX: Duration = Duration::from_secs(NAME_WITHIN.as_secs() / 2);

/// The most repeated uploads for one manifest: two per object.
const REUPLOADS_MAX: usize = 2 * OBJECTS_PER_MANIFEST;

/// How many times an append is attempted when other writers keep appending first.
const APPENDS_MAX: usize = 10;

/// The keys for re-encrypting an archive while it is copied.
#[derive(Debug, Clone, Copy)]
pub struct ReencryptOptions<'a> {
    /// The private keys that decrypt the source.
    pub identities: &'a Identities,
    /// The public keys that the copy is encrypted to. Without any, the copy is plaintext.
    pub recipients: &'a Recipients,
    /// A directory with enough free space for one unpacked object.
    pub scratch: &'a Path,
}

/// The numbers of objects and bytes that a copy transferred or skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopySummary {
    /// Objects that were copied.
    pub objects: u64,
    /// Their bytes, as they were stored.
    pub bytes: u64,
    /// The number of objects that the destination already had.
    pub present: u64,
}

/// Why a copy did not complete.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source is not a repository.
    #[error(transparent)]
    Source(#[from] MarkerError),
    /// The destination is not suitable for an archive.
    #[error(transparent)]
    Target(#[from] ProbeError),
    /// There is no archive of this cluster.
    #[error("{url} holds no archive of cluster {cluster}")]
    NoArchive {
        /// The URL of the backup target.
        url: String,
        /// The requested cluster.
        cluster: String,
    },
    /// The source's chain can't be read.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// The chain of the copy can't be read or continued.
    #[error(transparent)]
    TargetCatalogue(CatalogueError),
    /// A request to the source store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A request to the destination store failed.
    #[error(transparent)]
    TargetStore(StoreError),
    /// An object can't be fetched or opened.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// An object can't be stored.
    #[error(transparent)]
    Put(#[from] StoreDataError),
    /// The copy is encrypted, and would get plaintext objects.
    #[error("the copy in {url} is encrypted, but {objects} new objects would be plaintext")]
    Plaintext {
        /// The URL of the destination.
        url: String,
        /// The number of such objects.
        objects: usize,
    },
}

/// Copies the archive of a cluster. `by` is recorded as the author in the copy's manifests. `progress` receives the
/// summary so far and the total bytes to copy. An encrypted copy gets plaintext objects only with `allows_plaintext`.
///
/// # Errors
/// [`CopyError`]; what was copied until then stays, and need not be copied again.
pub async fn copy(
    from: &Repository,
    to: &Repository,
    cluster: ClusterId,
    reseal: Option<ReencryptOptions<'_>>,
    allows_plaintext: bool,
    by: &str,
    progress: impl Fn(CopySummary, u64),
) -> Result<CopySummary, CopyError> {
    if !marker::clusters(from).await?.contains(&cluster) {
        let url = from.url().to_owned();
        return Err(CopyError::NoArchive { url, cluster: layout::cluster_name(cluster) });
    }
    probe::probe(to).await?;
    let source = Catalogue::read(from, cluster).await?;
    let mut target = Catalogue::read(to, cluster).await.map_err(CopyError::TargetCatalogue)?;
    let present: BTreeSet<ContentId> = target.objects().map(ContentId::of).collect();
    let mut missing: Vec<&Object> =
        source.objects().filter(|object| !present.contains(&ContentId::of(object))).collect();
    let stays_plaintext = |name: &str| reseal.map_or(!layout::is_encrypted(name), |keys| keys.recipients.is_empty());
    let objects = missing.iter().filter(|object| stays_plaintext(&object.name)).count();
    if objects > 0 && !allows_plaintext && Protection::of(&target) == Protection::Encrypted {
        return Err(CopyError::Plaintext { url: to.url().to_owned(), objects });
    }
    // Copy each snapshot before the log after it, so that an interrupted copy can be restored.
    missing.sort_by_key(|object| (object.last.index, object.kind == Kind::Log));
    let mut done = CopySummary { present: present.len() as u64, ..CopySummary::default() };
    // Sizes in manifests are untrusted, so the sum could overflow.
    let bytes_total = missing.iter().fold(0_u64, |sum, object| sum.saturating_add(object.bytes));
    let copier = Copier { from, to, cluster, reseal, by };
    let mut batch: Vec<UnlistedCopy<'_>> = Vec::new();
    for (left, object) in (0..missing.len()).rev().zip(missing) {
        let is_large = object.bytes > PART_BYTES as u64;
        if is_large && !batch.is_empty() {
            // Add the objects copied so far to a manifest first: the large upload may take arbitrarily long.
            copier.list_in_manifest(&mut target, &source, std::mem::take(&mut batch)).await?;
        }
        batch.push(copier.store(object, false).await?);
        done.objects += 1;
        done.bytes += object.bytes;
        progress(done, bytes_total);
        let waits_long = batch.first().is_some_and(|first| first.age() >= LIST_AFTER);
        if left == 0 || batch.len() == OBJECTS_PER_MANIFEST || is_large || waits_long {
            copier.list_in_manifest(&mut target, &source, std::mem::take(&mut batch)).await?;
        }
    }
    Ok(done)
}

/// A copied object that no manifest lists yet.
struct UnlistedCopy<'a> {
    /// The source object.
    of: &'a Object,
    object: Object,
    /// When it was stored.
    at: WallTime,
}

impl UnlistedCopy<'_> {
    /// The time since the upload, by the wall clock, which keeps running while the machine is suspended.
    fn age(&self) -> Duration {
        Duration::from_millis(clock::wall().get().saturating_sub(self.at.get()))
    }
}

/// The source, destination and options of one copy.
struct Copier<'a> {
    from: &'a Repository,
    to: &'a Repository,
    cluster: ClusterId,
    reseal: Option<ReencryptOptions<'a>>,
    by: &'a str,
}

impl Copier<'_> {
    /// Uploads a copy of `object`. With `force_upload`, an object left by an earlier run is not reused.
    async fn store<'a>(&self, object: &'a Object, force_upload: bool) -> Result<UnlistedCopy<'a>, CopyError> {
        let &Self { from, to, cluster, reseal, .. } = self;
        let (copy, at) = match reseal {
            Some(reseal) => (copy_reencrypted(from, to, cluster, object, reseal).await?, clock::wall()),
            None => copy_verbatim(from, to, cluster, object, clock::wall(), force_upload).await?,
        };
        Ok(UnlistedCopy { of: object, object: copy, at })
    }

    /// Lists the batch in a manifest. Objects that are old enough to be pruned as orphans are first uploaded again.
    async fn list_in_manifest(
        &self,
        target: &mut Catalogue,
        source: &Catalogue,
        mut batch: Vec<UnlistedCopy<'_>>,
    ) -> Result<(), CopyError> {
        for _ in 0..REUPLOADS_MAX {
            let Some(old) = batch.iter_mut().find(|stored| stored.age() >= UNLISTED_AGE_MAX) else {
                let adds = batch.into_iter().map(|stored| stored.object).collect();
                return append(self.to, target, source, adds, self.by).await;
            };
            *old = self.store(old.of, true).await?;
        }
        let minutes = UNLISTED_AGE_MAX.as_secs() / 60;
        let why = format!(
            "objects that were stored more than {minutes} minutes ago can't be added to a manifest, and the upload \
             takes longer than that"
        );
        Err(CopyError::TargetStore(StoreError::Failed { why }))
    }
}

/// Identifies an object's content, independent of its name and encryption.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ContentId {
    is_log: bool,
    previous: Option<crate::backup::format::manifest::ManifestPosition>,
    last: crate::backup::format::manifest::ManifestPosition,
    plain_bytes: u64,
}

impl ContentId {
    fn of(object: &Object) -> Self {
        let is_log = object.kind == Kind::Log;
        Self { is_log, previous: object.previous, last: object.last, plain_bytes: object.plain_bytes }
    }
}

/// Appends `adds` to the copy's chain, and drops the log segments that they replace.
async fn append(
    to: &Repository,
    target: &mut Catalogue,
    source: &Catalogue,
    adds: Vec<Object>,
    by: &str,
) -> Result<(), CopyError> {
    let in_source: BTreeSet<ContentId> = source.objects().map(ContentId::of).collect();
    for _ in 0..APPENDS_MAX {
        let within = |piece: &Object| {
            let begin = |object: &Object| object.previous.map(|previous| previous.index);
            let holds = |new: &&Object| {
                new.kind == Kind::Log && begin(new) <= begin(piece) && piece.last.index <= new.last.index
            };
            adds.iter().find(holds).is_some()
        };
        let replaced =
            |piece: &&Object| piece.kind == Kind::Log && !in_source.contains(&ContentId::of(piece)) && within(piece);
        let drops = target.objects().filter(replaced).map(|piece| piece.name.clone()).collect();
        target.is_encrypted_at_rest = source.is_encrypted_at_rest;
        target.is_copy = source.is_copy;
        match target.append(to, by, adds.clone(), drops).await {
            Ok(()) => return Ok(()),
            Err(CatalogueError::Overtaken) => {}
            Err(error) => return Err(CopyError::TargetCatalogue(error)),
        }
    }
    Err(CopyError::TargetCatalogue(CatalogueError::Overtaken))
}

/// Copies an object byte for byte, and returns the copy with its upload time. `now` is by the destination's clock. With
/// `force_upload`, an object left by an earlier run is not reused.
async fn copy_verbatim(
    from: &Repository,
    to: &Repository,
    cluster: ClusterId,
    object: &Object,
    now: WallTime,
    force_upload: bool,
) -> Result<(Object, WallTime), CopyError> {
    let corrupt = |why: String| FetchError::Damaged { name: object.name.clone(), why };
    let another_name = || transfer::another_name(cluster, object, layout::is_encrypted(&object.name));
    let mut copy = object.clone();
    match to.head(&object.name).await {
        // If the object exists, an earlier run was interrupted before it listed the object.
        _ if force_upload => copy.name = another_name(),
        Ok(found) if now.get().saturating_sub(found.stored_at.get()) < millis(UNLISTED_AGE_MAX) => {
            let sha = sha_of(to, &object.name).await.map_err(CopyError::TargetStore)?;
            if sha == object.sha256 {
                return Ok((copy, found.stored_at));
            }
            return Err(CopyError::TargetStore(StoreError::Exists { name: object.name.clone() }));
        }
        // Too old to reuse: pruning may delete it at any time.
        Ok(_) => copy.name = another_name(),
        Err(StoreError::Missing { .. }) => {}
        Err(error) => return Err(CopyError::TargetStore(error)),
    }
    if object.bytes <= PART_BYTES as u64 {
        let content = from.get(&object.name, PART_BYTES).await?;
        if Sha::of(&content) != object.sha256 {
            return Err(corrupt("its SHA-256 does not match the manifest".into()).into());
        }
        let at = clock::wall();
        to.create(&copy.name, content).await.map_err(CopyError::TargetStore)?;
        return Ok((copy, at));
    }
    let (_, mut stream) = from.stream(&object.name).await?;
    let mut upload = to.upload(&copy.name).await.map_err(CopyError::TargetStore)?;
    let part_bytes = part_bytes(object.bytes);
    let mut part = BytesMut::new();
    let mut hash = Sha256::new();
    let mut bytes = 0_u64;
    let copied = async {
        while let Some(piece) = stream.try_next().await? {
            hash.update(&piece);
            bytes += piece.len() as u64;
            part.extend_from_slice(&piece);
            while part.len() >= part_bytes {
                upload.part(part.split_to(part_bytes).freeze()).await.map_err(CopyError::TargetStore)?;
            }
        }
        if !part.is_empty() {
            upload.part(part.split().freeze()).await.map_err(CopyError::TargetStore)?;
        }
        Ok::<(), CopyError>(())
    };
    let copied = copied.await;
    let is_intact = Sha(hash.finalize()) == object.sha256 && bytes == object.bytes;
    match copied {
        Ok(()) if is_intact => upload.complete().await.map_err(CopyError::TargetStore)?,
        Ok(()) => {
            upload.abort().await;
            return Err(corrupt("its SHA-256 does not match the manifest".into()).into());
        }
        Err(error) => {
            upload.abort().await;
            return Err(error);
        }
    }
    Ok((copy, clock::wall()))
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

async fn sha_of(repository: &Repository, name: &str) -> Result<Sha, StoreError> {
    let (_, mut stream) = repository.stream(name).await?;
    let mut hash = Sha256::new();
    while let Some(piece) = stream.try_next().await? {
        hash.update(&piece);
    }
    Ok(Sha(hash.finalize()))
}

/// Copies an object by decrypting it and encrypting it to other keys.
async fn copy_reencrypted(
    from: &Repository,
    to: &Repository,
    cluster: ClusterId,
    object: &Object,
    reseal: ReencryptOptions<'_>,
) -> Result<Object, CopyError> {
    let file = transfer::LocalFile(reseal.scratch.join(format!("copy-{:016x}", rand::random::<u64>())));
    transfer::fetch(from, object, reseal.identities, &file.0, |_| {}).await?;
    Ok(transfer::store_again(to, cluster, object, &file.0, reseal.recipients).await?)
}

#[cfg(test)]
mod tests;
