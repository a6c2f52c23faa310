//! Reads a cluster's archive contents from its manifest chain, and appends to the chain.
//!
//! A missing or wrongly linked manifest among those read is an error. Readers do not need manifests before the newest
//! full list; `hole` finds gaps there. Of two concurrent appends one wins, and the loser reads the winner's manifest
//! before it retries. Adding an object twice is harmless. An append succeeds only if both ends of the chain and the
//! repository marker still exist afterwards.
//!
//! A create-only write is not enough where manifests are also deleted. Every name is free in an emptied target, and so
//! are the names that others trimmed while a writer was paused. The writer therefore checks for the previous manifest
//! both before and after it writes.
//!
//! Manifests that are appended while the archive is being emptied remain, but can't be read. [`Catalogue::resume`]
//! skips them: the next manifest lists all objects, has no predecessor, and has a higher number than theirs.

mod error;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::layout::{self, Kind, Layout};
use super::manifest::{FORMAT_VERSION, Manifest, ManifestRetention, Object, Sha};
use super::marker;
use crate::backup::store::repository::{Repository, StoreError};
use crate::clock;
use crate::types::{ClusterId, LogPosition, WallTime};

pub use self::error::CatalogueError;

/// The size limit for a manifest, in bytes: enough to list several hundred thousand objects.
pub const MANIFEST_BYTES_MAX: usize = 256 * 1024 * 1024;

/// How many manifests are read concurrently.
const READS_AT_ONCE: usize = 32;

/// Every manifest whose number is a multiple of this is a base manifest: it lists all objects of the archive.
pub const BASE_EVERY: u64 = 256;

/// `Catalogue::walk` reads at most this many of the newest manifests. At one manifest per second, that is longer than
/// the grace period for superseded manifests. `trim` checks older manifests before it deletes them.
pub const WALK_MAX: u64 = 32 * BASE_EVERY;

/// The newest manifest that a catalogue has read or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Its number.
    pub seq: u64,
    /// Its SHA-256.
    pub sha256: Sha,
    /// When it was written, by its writer's clock, in milliseconds since the epoch.
    pub written_at: u64,
}

/// The objects in one cluster's archive, according to its manifest chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalogue {
    cluster: ClusterId,
    head: Option<Head>,
    objects: BTreeMap<String, Object>,
    /// When the first object was stored, as recorded in the chain.
    began: Option<WallTime>,
    /// The number of the newest base manifest, or else of the first manifest. In an empty archive, one less than the
    /// number that the first manifest will get.
    begin: u64,
    /// [`Manifest::encrypted_at_rest`] of the newest manifest, and of the next one that is appended.
    pub(crate) is_encrypted_at_rest: bool,
    /// [`Manifest::copy`], in the same way.
    pub(crate) is_copy: bool,
    /// [`Manifest::keep`], in the same way.
    pub(crate) keep: Option<ManifestRetention>,
}

impl Catalogue {
    /// The catalogue of a cluster that has archived nothing.
    #[must_use]
    pub fn empty(cluster: ClusterId) -> Self {
        Self { cluster, ..Self::default() }
    }

    /// A catalogue of these objects, without a manifest chain.
    #[cfg(test)]
    pub(in crate::backup) fn of(cluster: ClusterId, objects: impl IntoIterator<Item = Object>) -> Self {
        let objects = objects.into_iter().map(|object| (object.name.clone(), object)).collect();
        Self { objects, ..Self::empty(cluster) }
    }

    /// Reads a cluster's chain, back to the newest base manifest.
    ///
    /// # Errors
    /// [`CatalogueError`].
    pub async fn read(repository: &Repository, cluster: ClusterId) -> Result<Self, CatalogueError> {
        let mut seqs = seqs(repository, cluster, None).await?;
        let mut found: Vec<Vec<(Manifest, Sha)>> = Vec::new();
        // Read nothing before the base manifest: older manifests may be trimmed at any time.
        while !seqs.is_empty() {
            let begin = seqs.iter().rposition(|seq| lists_all(*seq)).unwrap_or(0);
            let read = read_all(repository, cluster, seqs.split_off(begin)).await?;
            let lists_all = read.first().is_some_and(|(manifest, _)| manifest.base.is_some());
            found.push(read);
            if lists_all {
                break;
            }
        }
        let mut catalogue = Self::empty(cluster);
        for (manifest, sha) in found.into_iter().rev().flatten() {
            catalogue.link(manifest, sha)?;
        }
        Ok(catalogue)
    }

    /// Like [`Self::read`], for an archiver. If the only manifests left were appended while the archive was being
    /// emptied, starts a new chain after them.
    ///
    /// # Errors
    /// [`CatalogueError`]. An unreadable chain stays an error while full snapshots that it was built on exist, because
    /// it can be repaired.
    pub async fn resume(repository: &Repository, cluster: ClusterId) -> Result<Self, CatalogueError> {
        let error = match Self::read(repository, cluster).await {
            Err(error) if error.is_unreadable() => error,
            read => return read,
        };
        let layout = Layout::new(cluster);
        let stored = stored(repository, cluster, None).await?;
        let mut seqs = newest_run(numbers(&stored));
        seqs.drain(..seqs.iter().rposition(|seq| lists_all(*seq)).unwrap_or(0));
        let begun = stored.iter().find(|(seq, _)| Some(seq) == seqs.first()).map(|(_, at)| *at);
        let left = match read_all(repository, cluster, seqs).await {
            Err(corrupt) if corrupt.is_unreadable() => Vec::new(),
            read => read?,
        };
        let added: BTreeSet<&String> =
            left.iter().flat_map(|(manifest, _)| &manifest.adds).map(|object| &object.name).collect();
        let fulls = repository.list(&layout.data(Kind::Full), None).await?;
        if fulls.iter().any(|full| Some(full.stored_at) <= begun && !added.contains(&full.name)) {
            return Err(error);
        }
        let newest = stored.last().map_or(0, |(seq, _)| *seq);
        // Leave a gap in the numbers, or the old and new manifests would look like one chain.
        let first = (newest / BASE_EVERY + 2).checked_mul(BASE_EVERY).ok_or(error)?;
        Ok(Self { begin: first - 1, ..Self::empty(cluster) })
    }

    /// Reads newly appended manifests and returns their number. The last known manifest is read again and must be
    /// unchanged, unless a later base manifest has allowed it to be trimmed.
    ///
    /// # Errors
    /// [`CatalogueError`]. Manifests that were applied before the error stay applied.
    pub async fn refresh(&mut self, repository: &Repository) -> Result<usize, CatalogueError> {
        let known = self.head;
        let layout = Layout::new(self.cluster);
        // List from one earlier, so that the last known manifest is included.
        let seqs = seqs(repository, self.cluster, known.map(|head| head.seq.saturating_sub(1))).await?;
        let replaced = |seq: u64| CatalogueError::Replaced { name: layout.manifest(seq) };
        match (known, seqs.first()) {
            (Some(head), None) => return Err(replaced(head.seq)),
            (None, None) => return Ok(0),
            (_, Some(first)) if *first != known.map_or(1, |head| head.seq) => {
                // The manifests in between were trimmed, which a later base manifest allows.
                self.reload(repository).await?;
                return Ok(seqs.len());
            }
            _ => {}
        }
        let mut read = match read_all(repository, self.cluster, seqs).await {
            Err(CatalogueError::Store(StoreError::Missing { .. })) => {
                // A listed manifest was trimmed before it could be read, so start again from the newest base manifest.
                self.reload(repository).await?;
                return Ok(0);
            }
            read => read?.into_iter(),
        };
        if let Some(head) = known
            && read.next().is_none_or(|(_, sha)| sha != head.sha256)
        {
            return Err(replaced(head.seq));
        }
        let count = read.len();
        for (manifest, sha) in read {
            self.link(manifest, sha)?;
        }
        Ok(count)
    }

    async fn reload(&mut self, repository: &Repository) -> Result<(), CatalogueError> {
        *self = match self.head {
            Some(_) => Self::read(repository, self.cluster).await?,
            None => Self::resume(repository, self.cluster).await?,
        };
        Ok(())
    }

    /// Reads and verifies the manifest chain, oldest first. For each manifest, `seen` receives the catalogue built from
    /// the earlier manifests, and the manifest itself.
    ///
    /// Only the newest consecutive manifests are read, at most [`WALK_MAX`]. If they include manifest 1, reading starts
    /// there. Otherwise it starts at the oldest base manifest among them. A base manifest lists all archived objects.
    ///
    /// Unlike [`Self::read`], this checks every link, compares each base manifest with the earlier manifests, and looks
    /// for a gap in the manifest numbers before the first manifest read.
    ///
    /// # Errors
    /// [`CatalogueError`]. [`StoreError::Missing`] means that a manifest vanished after the listing, possibly because
    /// it was trimmed.
    pub async fn walk(
        repository: &Repository,
        cluster: ClusterId,
        seen: impl FnMut(&Self, &Manifest),
    ) -> Result<Self, CatalogueError> {
        let stored = stored(repository, cluster, None).await?;
        let mut seqs = newest_run(numbers(&stored));
        let most = usize::try_from(WALK_MAX).unwrap_or(usize::MAX);
        seqs.drain(..seqs.len().saturating_sub(most));
        let walked = Self::walk_over(repository, cluster, from_beginning(seqs), seen).await?;
        match hole(repository, cluster, &stored).await? {
            Some(seq) => Err(CatalogueError::Gap { seq }),
            None => Ok(walked),
        }
    }

    /// Like [`Self::walk`], over the manifests with these consecutive numbers.
    pub(in crate::backup) async fn walk_over(
        repository: &Repository,
        cluster: ClusterId,
        seqs: Vec<u64>,
        mut seen: impl FnMut(&Self, &Manifest),
    ) -> Result<Self, CatalogueError> {
        let mut catalogue = Self::empty(cluster);
        for batch in seqs.chunks(READS_AT_ONCE) {
            for (manifest, sha) in read_all(repository, cluster, batch.to_vec()).await? {
                if let (Some(base), Some(_)) = (&manifest.base, catalogue.head) {
                    let mut expected = catalogue.objects.clone();
                    apply_manifest(&mut expected, &Manifest { base: None, ..manifest.clone() });
                    if !expected.values().eq(base) {
                        return Err(CatalogueError::Unequal { seq: manifest.seq });
                    }
                }
                seen(&catalogue, &manifest);
                catalogue.link(manifest, sha)?;
            }
        }
        Ok(catalogue)
    }

    /// Appends a manifest. Objects in `adds` must be stored already.
    ///
    /// # Errors
    /// [`CatalogueError`]. After [`CatalogueError::Overtaken`], the catalogue includes the other writer's manifests and
    /// nothing else has changed; the caller must decide whether its append is still needed. After
    /// [`CatalogueError::Replaced`], the chain is gone and no data counts as archived.
    pub async fn append(
        &mut self,
        repository: &Repository,
        author: &str,
        adds: Vec<Object>,
        drops: Vec<String>,
    ) -> Result<(), CatalogueError> {
        self.append_beside(repository, author, adds, drops, &[]).await
    }

    /// Like [`Self::append`], but the objects named in `beside` must also exist once the manifest is stored. An archive
    /// is emptied object by object, in any order.
    ///
    /// # Errors
    /// See [`Self::append`].
    pub(crate) async fn append_beside(
        &mut self,
        repository: &Repository,
        author: &str,
        adds: Vec<Object>,
        drops: Vec<String>,
        beside: &[String],
    ) -> Result<(), CatalogueError> {
        let seq = self.head.map_or(self.begin, |head| head.seq) + 1;
        let layout = Layout::new(self.cluster);
        let before = self.head.map(|head| layout.manifest(head.seq));
        if let Some(name) = before.as_ref()
            && stored_at(repository, name).await?.is_none()
        {
            return Err(self.classify_missing(repository, name.clone(), seq - 1).await);
        }
        let began = self.start_time_to_record(repository, seq, &adds).await?;
        let manifest = self.manifest(seq, author, adds, drops, began);
        let bytes = manifest.encode();
        let sha = Sha::of(&bytes);
        match repository.create(&layout.manifest(seq), Bytes::from(bytes)).await {
            Ok(()) => {
                // Deletion may start at either end of the chain, and every reader needs the manifest at `begin`.
                let begin = self.head.filter(|head| head.seq != self.begin).map(|_| layout.manifest(self.begin));
                let all: Vec<String> = before.into_iter().chain(begin).chain(beside.iter().cloned()).collect();
                match marker::missing(repository, &all).await? {
                    Some(name) => Err(self.classify_missing(repository, name, seq).await),
                    None => self.link(manifest, sha),
                }
            }
            Err(StoreError::Exists { .. }) => {
                self.refresh(repository).await?;
                Err(CatalogueError::Overtaken)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The archive's start time to record in manifest `seq`, by the store's clock. Only the first manifest and base
    /// manifests record it.
    async fn start_time_to_record(
        &self,
        repository: &Repository,
        seq: u64,
        adds: &[Object],
    ) -> Result<Option<WallTime>, StoreError> {
        if self.head.is_none() {
            let names = adds.iter().map(|object| object.name.as_str());
            let times = try_join_all(names.map(|name| stored_at(repository, name))).await?;
            return Ok(times.into_iter().flatten().min());
        }
        if lists_all(seq) { self.began(repository).await } else { Ok(None) }
    }

    /// When the archive began, by the store's clock; `None` if there is no archive. Older objects are orphans, or
    /// belong to an earlier archive at this target.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn began(&self, repository: &Repository) -> Result<Option<WallTime>, StoreError> {
        if self.began.is_some() || self.head.is_none() {
            return Ok(self.began);
        }
        // The chain records no start time, so estimate it from the upload time of manifest `begin`.
        stored_at(repository, &Layout::new(self.cluster).manifest(self.begin)).await
    }

    fn manifest(
        &self,
        seq: u64,
        author: &str,
        adds: Vec<Object>,
        drops: Vec<String>,
        began: Option<WallTime>,
    ) -> Manifest {
        let mut manifest = Manifest {
            format: FORMAT_VERSION,
            cluster: layout::cluster_name(self.cluster),
            seq,
            previous: self.head.map(|head| head.sha256),
            written_at: clock::wall().get(),
            written_by: author.to_owned(),
            encrypted_at_rest: self.is_encrypted_at_rest,
            copy: self.is_copy,
            keep: self.keep,
            began: began.map(WallTime::get),
            adds,
            drops,
            base: None,
        };
        if lists_all(seq) {
            let mut objects = self.objects.clone();
            apply_manifest(&mut objects, &manifest);
            manifest.base = Some(objects.into_values().collect());
        }
        manifest
    }

    /// Classifies a missing object that an append depended on. Either other writers have continued past manifest `own`
    /// and removed what they superseded, or the archive was emptied or replaced.
    async fn classify_missing(&mut self, repository: &Repository, name: String, own: u64) -> CatalogueError {
        match Self::read(repository, self.cluster).await {
            Ok(now) if now.head.is_some_and(|head| head.seq > own) && now.object(&name).is_none() => {
                *self = now;
                CatalogueError::Overtaken
            }
            Err(error) if !error.is_loss() => error,
            Ok(_) | Err(_) => CatalogueError::Replaced { name },
        }
    }

    fn link(&mut self, manifest: Manifest, sha256: Sha) -> Result<(), CatalogueError> {
        let seq = manifest.seq;
        match self.head {
            Some(head) if seq != head.seq + 1 => return Err(CatalogueError::Gap { seq: head.seq + 1 }),
            Some(head) if manifest.previous != Some(head.sha256) => return Err(CatalogueError::Unlinked { seq }),
            // If older manifests were deleted or skipped, reading must start at a base manifest.
            None if seq != 1 && manifest.base.is_none() => return Err(CatalogueError::Gap { seq: seq - 1 }),
            _ => {}
        }
        apply_manifest(&mut self.objects, &manifest);
        if manifest.base.is_some() || self.head.is_none() {
            self.begin = seq;
        }
        self.began = manifest.began.map(WallTime::new).or(self.began);
        self.is_encrypted_at_rest = manifest.encrypted_at_rest;
        self.is_copy = manifest.copy;
        self.keep = manifest.keep;
        self.head = Some(Head { seq, sha256, written_at: manifest.written_at });
        Ok(())
    }

    /// The cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The last manifest; `None` if there is none.
    #[must_use]
    pub fn head(&self) -> Option<Head> {
        self.head
    }

    /// The numbers of the manifests that a reader needs.
    #[must_use]
    pub fn manifests(&self) -> RangeInclusive<u64> {
        self.begin.max(1)..=self.head.map_or(0, |head| head.seq)
    }

    /// All data objects, sorted by name.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.objects.values()
    }

    /// The object with this name.
    #[must_use]
    pub fn object(&self, name: &str) -> Option<&Object> {
        self.objects.get(name)
    }

    /// The snapshots, oldest first.
    #[must_use]
    pub fn fulls(&self) -> Vec<&Object> {
        self.of_kind(Kind::Full)
    }

    /// The newest snapshot.
    pub(crate) fn newest_full(&self) -> Option<&Object> {
        self.objects.values().filter(|object| object.kind == Kind::Full).max_by_key(|object| object.last.index)
    }

    /// The log segments, by their last entry.
    #[must_use]
    pub fn segments(&self) -> Vec<&Object> {
        self.of_kind(Kind::Log)
    }

    fn of_kind(&self, kind: Kind) -> Vec<&Object> {
        let mut objects: Vec<&Object> = self.objects.values().filter(|object| object.kind == kind).collect();
        objects.sort_by_key(|object| object.last.index);
        objects
    }

    /// The last entry that the log reaches from `begin_at` without a gap, and the segments that lead there, in order.
    /// Segments may overlap.
    #[must_use]
    pub fn follow(&self, begin_at: LogPosition) -> (LogPosition, Vec<&Object>) {
        let mut segments: Vec<&Object> = self.objects().filter(|object| object.kind == Kind::Log).collect();
        let begin = |object: &Object| object.previous.map(|previous| previous.index);
        segments.sort_by_key(|object| begin(object));
        let mut rest = segments.into_iter().peekable();
        let mut at = begin_at;
        let mut path = Vec::new();
        let mut furthest = None::<&Object>;
        loop {
            while let Some(next) = rest.next_if(|object| begin(object) <= Some(at.index.get())) {
                // A segment whose predecessor is a different entry with the same index belongs to another history.
                let previous = next.previous.map(LogPosition::from);
                let joins = previous.is_none_or(|previous| previous.index < at.index || previous == at);
                if joins && furthest.is_none_or(|furthest| next.last.index > furthest.last.index) {
                    furthest = Some(next);
                }
            }
            match furthest.take() {
                Some(next) if next.last.index > at.index.get() => {
                    at = next.last.into();
                    path.push(next);
                }
                _ => return (at, path),
            }
        }
    }

    /// The last entry that can be restored; `None` without any snapshot.
    #[must_use]
    pub fn end(&self) -> Option<LogPosition> {
        let newest = self.newest_full()?;
        Some(self.follow(newest.last.into()).0)
    }
}

fn apply_manifest(objects: &mut BTreeMap<String, Object>, manifest: &Manifest) {
    if let Some(base) = &manifest.base {
        *objects = base.iter().map(|object| (object.name.clone(), object.clone())).collect();
        return;
    }
    for name in &manifest.drops {
        objects.remove(name);
    }
    for object in &manifest.adds {
        objects.insert(object.name.clone(), object.clone());
    }
}

/// Whether manifest `seq` is a base manifest, which lists all objects.
pub(in crate::backup) const fn lists_all(seq: u64) -> bool {
    seq.is_multiple_of(BASE_EVERY)
}

/// Shortens a run of consecutive numbers so that it starts where checking can start: at manifest 1, or else at the
/// oldest base manifest.
pub(in crate::backup) fn from_beginning(mut seqs: Vec<u64>) -> Vec<u64> {
    if seqs.first() != Some(&1)
        && let Some(begin) = seqs.iter().position(|seq| lists_all(*seq))
    {
        seqs.drain(..begin);
    }
    seqs
}

/// The name of the first of these manifests that is not there.
pub(in crate::backup) async fn missing(
    repository: &Repository,
    cluster: ClusterId,
    mut seqs: RangeInclusive<u64>,
) -> Result<Option<String>, StoreError> {
    let there = numbers(&stored(repository, cluster, seqs.start().checked_sub(1)).await?);
    let missing = seqs.find(|seq| there.binary_search(seq).is_err());
    Ok(missing.map(|seq| Layout::new(cluster).manifest(seq)))
}

/// When an object was stored, by the store's clock; `None` if it is not there.
async fn stored_at(repository: &Repository, name: &str) -> Result<Option<WallTime>, StoreError> {
    Ok(repository.find(name).await?.map(|found| found.stored_at))
}

/// The newest run of consecutive manifest numbers, ascending. Readers start at the newest base manifest and detect any
/// gap after it. A walk finds gaps before it ([`hole`]).
async fn seqs(repository: &Repository, cluster: ClusterId, after: Option<u64>) -> Result<Vec<u64>, CatalogueError> {
    Ok(newest_run(numbers(&stored(repository, cluster, after).await?)))
}

fn numbers(stored: &[(u64, WallTime)]) -> Vec<u64> {
    stored.iter().map(|(seq, _)| *seq).collect()
}

/// The number of a missing manifest that lies between older stored manifests and the first one that `Catalogue::walk`
/// reads. Trimming can't cause such a gap, because it deletes the oldest manifests first.
///
/// A manifest that a paused writer stored under a trimmed number is ignored: it is newer than those after the gap.
/// `stored` is a fresh listing of all manifests.
///
/// # Errors
/// [`StoreError`].
pub(in crate::backup) async fn hole(
    repository: &Repository,
    cluster: ClusterId,
    stored: &[(u64, WallTime)],
) -> Result<Option<u64>, StoreError> {
    let run = newest_run(numbers(stored));
    let Some(first) = run.first().copied() else { return Ok(None) };
    let begin = from_beginning(run).first().copied();
    let begun = stored.iter().find(|(seq, _)| Some(*seq) == begin).map(|(_, at)| *at);
    let Some(at) = stored.iter().rposition(|(seq, at)| *seq < first && Some(*at) < begun) else { return Ok(None) };
    let follows = stored[at..].windows(2).take_while(|pair| pair[0].0 + 1 == pair[1].0).count();
    let before = stored[at + follows].0;
    // A trim during the listing can look like a hole, so check that the manifest before it still exists.
    let is_there = stored_at(repository, &Layout::new(cluster).manifest(before)).await?.is_some();
    let is_hole = is_there && !is_first(repository, cluster, begin.unwrap_or_default()).await?;
    Ok(is_hole.then_some(before + 1))
}

/// Whether a manifest has no predecessor: it started a new archive after the remains of another.
async fn is_first(repository: &Repository, cluster: ClusterId, seq: u64) -> Result<bool, StoreError> {
    let bytes = repository.get(&Layout::new(cluster).manifest(seq), MANIFEST_BYTES_MAX).await?;
    Ok(Manifest::decode(&bytes, cluster, seq).is_ok_and(|manifest| manifest.previous.is_none()))
}

/// The longest suffix of ascending numbers that has no gap.
pub(in crate::backup) fn newest_run(mut seqs: Vec<u64>) -> Vec<u64> {
    let gap = seqs.windows(2).rposition(|pair| pair[0] + 1 != pair[1]);
    seqs.drain(..gap.map_or(0, |gap| gap + 1));
    seqs
}

/// Reads manifests, several at a time, and returns them in the order of `seqs`.
async fn read_all(
    repository: &Repository,
    cluster: ClusterId,
    seqs: Vec<u64>,
) -> Result<Vec<(Manifest, Sha)>, CatalogueError> {
    let read = stream::iter(seqs).map(|seq| async move {
        let bytes = repository.get(&Layout::new(cluster).manifest(seq), MANIFEST_BYTES_MAX).await?;
        let manifest =
            Manifest::decode(&bytes, cluster, seq).map_err(|source| CatalogueError::Manifest { seq, source })?;
        Ok::<_, CatalogueError>((manifest, Sha::of(&bytes)))
    });
    read.buffered(READS_AT_ONCE).try_collect().await
}

/// Where the readable part of a chain ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChainGap {
    /// The name of the first manifest that is missing.
    pub(crate) missing: String,
    /// How many manifests exist after it.
    pub(crate) later: usize,
}

impl Catalogue {
    /// Like [`Self::read`], but stops at the first gap after the newest base manifest.
    ///
    /// Reads a chain up to a missing manifest. A replica of a bucket has such gaps, because objects arrive in any
    /// order.
    ///
    /// The result is only for reading. A writer would fork the chain, and pruning would delete the later data as
    /// orphans.
    pub(crate) async fn read_to_gap(
        repository: &Repository,
        cluster: ClusterId,
    ) -> Result<(Self, Option<ChainGap>), CatalogueError> {
        let error = match Self::read(repository, cluster).await {
            Err(error @ CatalogueError::Gap { .. }) => error,
            read => return read.map(|catalogue| (catalogue, None)),
        };
        let mut seqs = numbers(&stored(repository, cluster, None).await?);
        seqs.drain(..seqs.iter().rposition(|seq| *seq == 1 || lists_all(*seq)).ok_or(error)?);
        let readable = 1 + seqs.windows(2).take_while(|pair| pair[0] + 1 == pair[1]).count();
        let later = seqs.split_off(readable).len();
        // The manifest may have arrived since the first listing.
        let gap =
            (later > 0).then(|| ChainGap { missing: Layout::new(cluster).manifest(seqs[readable - 1] + 1), later });
        Ok((Self::walk_over(repository, cluster, seqs, |_, _| ()).await?, gap))
    }
}

/// The furthest lookup after the end of a listing. It limits the search in a store that claims to have every name.
const DISTANCE_MAX: u64 = 1 << 20;

/// The numbers of all stored manifests above `after`, ascending, and when each was stored.
///
/// Some stores list a new object late, or end a listing early. A restore would then stop before acknowledged writes,
/// and an archiver would take its own manifests for lost. Manifests have consecutive numbers, so lookups find the rest.
async fn stored(
    repository: &Repository,
    cluster: ClusterId,
    after: Option<u64>,
) -> Result<Vec<(u64, WallTime)>, StoreError> {
    let layout = Layout::new(cluster);
    let start_after = after.map(|seq| layout.manifest(seq));
    let listed = repository.list(&layout.chain(), start_after.as_deref()).await?;
    let mut found: BTreeMap<u64, WallTime> =
        listed.iter().filter_map(|object| Some((layout.manifest_seq(&object.name)?, object.stored_at))).collect();
    let after = after.unwrap_or(0);
    let last = found.last_key_value().map_or(after, |(seq, _)| *seq);
    // The distance doubles, so that the search ends even while a fast writer appends.
    let mut distance = 1_u64;
    while let Some(seq) = last.checked_add(distance).filter(|_| distance <= DISTANCE_MAX)
        && stored_at(repository, &layout.manifest(seq)).await?.is_some()
    {
        distance *= 2;
    }
    let unlisted = (1..distance).filter_map(|step| last.checked_add(step)).collect();
    found.extend(look_up(repository, cluster, unlisted).await?);
    // A gap counts only if a lookup confirms it.
    let newest = found.last_key_value().map_or(after, |(seq, _)| *seq);
    for seq in (after.saturating_add(1)..newest).rev() {
        if let Entry::Vacant(unlisted) = found.entry(seq) {
            let Some(at) = stored_at(repository, &layout.manifest(seq)).await? else { break };
            unlisted.insert(at);
        }
    }
    Ok(found.into_iter().collect())
}

/// Those of these manifests that exist.
async fn look_up(
    repository: &Repository,
    cluster: ClusterId,
    seqs: Vec<u64>,
) -> Result<Vec<(u64, WallTime)>, StoreError> {
    let lookups = stream::iter(seqs).map(|seq| async move {
        let at = stored_at(repository, &Layout::new(cluster).manifest(seq)).await?;
        Ok::<_, StoreError>(at.map(|at| (seq, at)))
    });
    let found: Vec<Option<(u64, WallTime)>> = lookups.buffered(READS_AT_ONCE).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use crate::backup::format::manifest::ManifestPosition;
    use crate::backup::tests::faults::{Fault, Faults};

    const CLUSTER: ClusterId = ClusterId::new(7);

    fn repository() -> Repository {
        Repository::new(Arc::new(InMemory::new()), Path::from("some/prefix"), "memory:")
    }

    fn position(index: u64) -> ManifestPosition {
        ManifestPosition { term: 1, leader: 1, index }
    }

    fn object(kind: Kind, previous: Option<u64>, last: u64) -> Object {
        Object {
            name: format!("{kind}-{previous:?}-{last}"),
            kind,
            bytes: 1,
            sha256: Sha([0; 32]),
            plain_bytes: 1,
            previous: previous.map(position),
            last: position(last),
            state: None,
            times: None,
        }
    }

    #[tokio::test]
    async fn one_of_two_concurrent_appends_wins_and_the_loser_catches_up() {
        let repository = repository();
        let mut one = Catalogue::empty(CLUSTER);
        let mut two = Catalogue::empty(CLUSTER);
        one.append(&repository, "n1", vec![object(Kind::Full, None, 3)], vec![]).await.unwrap();
        let lost = two.append(&repository, "n2", vec![object(Kind::Full, None, 4)], vec![]).await;
        assert!(matches!(lost, Err(CatalogueError::Overtaken)));
        assert_eq!(one, two);
        two.append(&repository, "n2", vec![object(Kind::Log, Some(3), 9)], vec![]).await.unwrap();
        assert_eq!(one.refresh(&repository).await.unwrap(), 1);
        assert_eq!(one, two);
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), two);
        assert_eq!(two.end().unwrap().index.get(), 9);
    }

    #[tokio::test]
    async fn a_long_chain_is_read_back_to_the_newest_base_manifest() {
        let repository = repository();
        let mut catalogue = Catalogue::empty(CLUSTER);
        catalogue.append(&repository, "n1", vec![object(Kind::Full, None, 0)], vec![]).await.unwrap();
        for at in 1..BASE_EVERY + 40 {
            let drops = if at > 5 { vec![object(Kind::Log, Some(at - 6), at - 5).name] } else { vec![] };
            catalogue.append(&repository, "n1", vec![object(Kind::Log, Some(at - 1), at)], drops).await.unwrap();
        }
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), catalogue);
        // Manifests before the base manifest are not needed.
        for seq in 1..BASE_EVERY {
            repository.delete(&Layout::new(CLUSTER).manifest(seq)).await.unwrap();
        }
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), catalogue);
        repository.delete(&Layout::new(CLUSTER).manifest(BASE_EVERY)).await.unwrap();
        assert!(matches!(Catalogue::read(&repository, CLUSTER).await, Err(CatalogueError::Gap { .. })));
    }

    #[tokio::test]
    async fn resume_skips_the_remains_of_an_emptied_archive_but_not_a_repairable_chain() {
        let repository = repository();
        let layout = Layout::new(CLUSTER);
        let full = |last| Object { name: layout.full(last, 0, false), ..object(Kind::Full, None, last) };
        let mut old = Catalogue::empty(CLUSTER);
        for at in 0..7 {
            repository.create(&full(at).name, "x".into()).await.unwrap();
            old.append(&repository, "n1", vec![full(at)], vec![]).await.unwrap();
        }
        for seq in [1, 2, 3, 5] {
            repository.delete(&layout.manifest(seq)).await.unwrap();
        }
        let resumed = Catalogue::resume(&repository, CLUSTER).await;
        assert!(matches!(resumed, Err(CatalogueError::Gap { seq: 5 })), "{resumed:?}");
        // The last two snapshots were added while the archive was being emptied.
        for at in 0..5 {
            repository.delete(&full(at).name).await.unwrap();
        }
        let mut new = Catalogue::resume(&repository, CLUSTER).await.unwrap();
        assert_eq!((new.head, new.objects.len()), (None, 0));
        new.refresh(&repository).await.unwrap();
        let mut late = new.clone();
        new.append(&repository, "n2", vec![full(20)], vec![]).await.unwrap();
        new.append(&repository, "n2", vec![object(Kind::Log, Some(20), 21)], vec![]).await.unwrap();
        assert_eq!(new.manifests(), 2 * BASE_EVERY..=2 * BASE_EVERY + 1);
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), new);
        assert_eq!(Catalogue::walk(&repository, CLUSTER, |_, _| ()).await.unwrap(), new, "nothing is missing");
        // A second node that resumed at the same time loses the race to append.
        let lost = late.append(&repository, "n3", vec![full(20)], vec![]).await;
        assert!(matches!(lost, Err(CatalogueError::Overtaken)) && late == new);
    }

    #[tokio::test]
    async fn a_manifest_that_is_missing_or_was_replaced_is_detected() {
        let repository = repository();
        let mut catalogue = Catalogue::empty(CLUSTER);
        for at in 0..5 {
            catalogue.append(&repository, "n1", vec![object(Kind::Full, None, at)], vec![]).await.unwrap();
        }
        let name = Layout::new(CLUSTER).manifest(3);
        let kept = repository.get(&name, 10_000).await.unwrap();
        repository.delete(&name).await.unwrap();
        let error = Catalogue::read(&repository, CLUSTER).await.unwrap_err();
        assert!(matches!(error, CatalogueError::Gap { seq: 3 }), "{error}");
        let other = String::from_utf8(kept.to_vec()).unwrap().replace("n1", "n9");
        repository.create(&name, other.into()).await.unwrap();
        let error = Catalogue::read(&repository, CLUSTER).await.unwrap_err();
        assert!(matches!(error, CatalogueError::Unlinked { seq: 4 }), "{error}");
    }

    #[tokio::test]
    async fn refresh_and_append_detect_an_emptied_or_replaced_archive() {
        let repository = repository();
        let mut catalogue = Catalogue::empty(CLUSTER);
        for at in 0..3 {
            catalogue.append(&repository, "n1", vec![object(Kind::Full, None, at)], vec![]).await.unwrap();
        }
        assert_eq!(catalogue.refresh(&repository).await.unwrap(), 0);
        for seq in 1..=3 {
            repository.delete(&Layout::new(CLUSTER).manifest(seq)).await.unwrap();
        }
        let is_replaced = |error: &CatalogueError| matches!(error, CatalogueError::Replaced { .. }) && error.is_loss();
        let error = catalogue.clone().refresh(&repository).await.unwrap_err();
        assert!(is_replaced(&error), "{error}");
        // A different, longer archive replaces it.
        let mut other = Catalogue::empty(CLUSTER);
        for at in 10..15 {
            other.append(&repository, "n1", vec![object(Kind::Full, None, at)], vec![]).await.unwrap();
        }
        let error = catalogue.clone().refresh(&repository).await.unwrap_err();
        assert!(is_replaced(&error), "{error}");
        let error = catalogue.append(&repository, "n1", vec![object(Kind::Full, None, 4)], vec![]).await.unwrap_err();
        assert!(is_replaced(&error), "{error}");
    }

    #[tokio::test]
    async fn nothing_is_appended_to_an_archive_that_was_emptied() {
        let repository = repository();
        let layout = Layout::new(CLUSTER);
        let mut catalogue = Catalogue::empty(CLUSTER);
        for at in 0..3 {
            catalogue.append(&repository, "n1", vec![object(Kind::Full, None, at)], vec![]).await.unwrap();
        }
        // A required object is deleted before the manifests.
        let beside = ["full".to_owned()];
        repository.create("full", "x".into()).await.unwrap();
        catalogue.append_beside(&repository, "n1", vec![], vec![], &beside).await.unwrap();
        repository.delete("full").await.unwrap();
        let appended = catalogue.clone().append_beside(&repository, "n1", vec![], vec![], &beside).await;
        assert!(matches!(appended, Err(CatalogueError::Replaced { name }) if name == "full"));
        for seq in 1..=5 {
            repository.delete(&layout.manifest(seq)).await.unwrap();
        }
        let appended = catalogue.append(&repository, "n1", vec![], vec![]).await;
        assert!(matches!(appended, Err(CatalogueError::Replaced { name }) if name == layout.manifest(4)));
        assert_eq!(repository.list(&layout.chain(), None).await.unwrap(), [], "no orphan manifest is written");
        // A new archive at the target is not mistaken for the old one.
        let mut other = Catalogue::empty(CLUSTER);
        for at in 0..2 {
            other.append(&repository, "n2", vec![object(Kind::Full, None, at)], vec![]).await.unwrap();
        }
        let appended = catalogue.append(&repository, "n1", vec![], vec![]).await;
        assert!(matches!(appended, Err(CatalogueError::Replaced { .. })));
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), other);
    }

    #[tokio::test]
    async fn a_chain_check_finds_a_gap_before_the_base_manifest_and_ignores_reused_trimmed_numbers() {
        let repository = repository();
        let layout = Layout::new(CLUSTER);
        let mut catalogue = Catalogue::empty(CLUSTER);
        for _ in 0..2 * BASE_EVERY + 7 {
            catalogue.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        let walk =
            async || Catalogue::walk(&repository, CLUSTER, |_, _| ()).await.map(|walked| walked.head.unwrap().seq);
        let end = catalogue.head.unwrap().seq;
        // Delete the oldest manifests, as a running or interrupted trim does.
        for seq in 1..=60 {
            repository.delete(&layout.manifest(seq)).await.unwrap();
        }
        assert_eq!(walk().await.unwrap(), end);
        for missing in [BASE_EVERY - 1, BASE_EVERY, BASE_EVERY + 90, 2 * BASE_EVERY - 1] {
            let kept = repository.get(&layout.manifest(missing), 10_000).await.unwrap();
            repository.delete(&layout.manifest(missing)).await.unwrap();
            assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), catalogue, "a reader does not need it");
            assert!(matches!(walk().await, Err(CatalogueError::Gap { seq }) if seq == missing));
            repository.create(&layout.manifest(missing), kept).await.unwrap();
            assert_eq!(walk().await.unwrap(), end);
        }
        // A paused writer stores a manifest under a number that was trimmed in the meantime.
        repository.create(&layout.manifest(17), "what it wrote".into()).await.unwrap();
        assert_eq!(walk().await.unwrap(), end);
    }

    #[tokio::test]
    async fn the_start_time_survives_trimming_of_the_first_manifests() {
        let repository = repository();
        let layout = Layout::new(CLUSTER);
        let first = object(Kind::Full, None, 3);
        repository.create(&first.name, "x".into()).await.unwrap();
        let began = stored_at(&repository, &first.name).await.unwrap();
        let mut catalogue = Catalogue::empty(CLUSTER);
        assert_eq!(catalogue.began(&repository).await.unwrap(), None);
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        catalogue.append(&repository, "n1", vec![first], vec![]).await.unwrap();
        for _ in 1..2 * BASE_EVERY {
            catalogue.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        for seq in 1..2 * BASE_EVERY {
            repository.delete(&layout.manifest(seq)).await.unwrap();
        }
        let read = Catalogue::read(&repository, CLUSTER).await.unwrap();
        assert_eq!(read, catalogue);
        assert!(began.is_some() && read.began(&repository).await.unwrap() == began);
    }

    #[tokio::test]
    async fn a_chain_check_reads_a_limited_number_of_manifests_starting_at_a_base_manifest() {
        let repository = repository();
        let mut catalogue = Catalogue::empty(CLUSTER);
        for _ in 0..WALK_MAX + BASE_EVERY + 7 {
            catalogue.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        let mut walked = Vec::new();
        Catalogue::walk(&repository, CLUSTER, |_, manifest| walked.push(manifest.seq)).await.unwrap();
        assert_eq!((walked[0], walked.len() as u64), (2 * BASE_EVERY, WALK_MAX - BASE_EVERY + 8));
    }

    #[test]
    fn the_archived_log_continues_across_overlapping_segments_but_not_gaps_or_diverged_histories() {
        let mut catalogue = Catalogue::empty(CLUSTER);
        let other =
            Object { previous: Some(ManifestPosition { term: 9, ..position(20) }), ..object(Kind::Log, Some(20), 40) };
        for object in [
            object(Kind::Full, None, 5),
            object(Kind::Log, Some(2), 9),
            object(Kind::Log, Some(5), 12),
            object(Kind::Log, Some(10), 20),
            other,
            object(Kind::Log, Some(25), 30),
        ] {
            catalogue.objects.insert(object.name.clone(), object);
        }
        let (end, path) = catalogue.follow(position(5).into());
        assert_eq!(end, position(20).into());
        assert_eq!(path.iter().map(|object| object.last.index).collect::<Vec<_>>(), [12, 20]);
        assert_eq!(catalogue.end(), Some(position(20).into()));
    }

    #[tokio::test]
    async fn a_chain_is_read_up_to_its_first_gap_after_the_newest_base_manifest() {
        let repository = Faults::repository().0;
        let cluster = ClusterId::new(7);
        let mut written = Catalogue::empty(cluster);
        let layout = Layout::new(cluster);
        for _ in 0..BASE_EVERY + 9 {
            written.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        let without = async |seq| {
            repository.delete(&layout.manifest(seq)).await.unwrap();
            let (catalogue, gap) = Catalogue::read_to_gap(&repository, cluster).await?;
            Ok::<_, CatalogueError>((catalogue.head().unwrap().seq, gap.map(|gap| (gap.missing, gap.later))))
        };
        let gap = |seq, later| (seq - 1, Some((layout.manifest(seq), later)));
        assert_eq!(without(100).await.unwrap(), (BASE_EVERY + 9, None), "the base manifest replaces it");
        assert_eq!(without(BASE_EVERY + 8).await.unwrap(), gap(BASE_EVERY + 8, 1));
        assert_eq!(without(BASE_EVERY + 3).await.unwrap(), gap(BASE_EVERY + 3, 5));
        assert_eq!(without(BASE_EVERY).await.unwrap(), gap(100, 162));
        assert!(matches!(without(1).await, Err(CatalogueError::Gap { .. })));
    }

    #[tokio::test]
    async fn manifests_that_a_listing_omits_are_found() {
        let (repository, faults) = Faults::repository();
        let cluster = ClusterId::new(7);
        let mut written = Catalogue::empty(cluster);
        for _ in 0..11 {
            written.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        for unlisted in [".json", "11.json", "05.json", "01.json"] {
            faults.set(Fault::Unlisted(unlisted));
            assert_eq!(Catalogue::read(&repository, cluster).await.unwrap().head(), written.head(), "{unlisted}");
            assert_eq!(written.refresh(&repository).await.unwrap(), 0, "{unlisted}");
            assert_eq!(missing(&repository, cluster, 1..=11).await.unwrap(), None, "{unlisted}");
        }
        repository.delete(&Layout::new(cluster).manifest(6)).await.unwrap();
        faults.set(Fault::Unlisted(".json"));
        assert!(matches!(Catalogue::read(&repository, cluster).await, Err(CatalogueError::Gap { seq: 6 })));
    }
}
