//! The objects in a witness's folder, and the requests for them.
//!
//! ```text
//! FOLDER/0-probe-RANDOM              any content; deleted after a probe, if the credentials allow that
//! FOLDER/00000000000000000007.json   {"format": 1, "nonce": …, "record": {"vote": …, "floor": …, "replicas": …}}
//! FOLDER/probe                       any content
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::{Record, WitnessLocation};
use crate::host;
use crate::transport::BoxFuture;
use crate::types::Term;

const FORMAT: u8 = 1;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a call that takes many requests: a listing of the whole series, or a probe.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of concurrent create-only writes to new names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RaceOutcome {
    /// Each name was created once.
    Passed { is_cleaned_up: bool },
    /// The store has accepted two writes to one name. Holds the message for the operator.
    NotAtomic(String),
}

/// An object store. Errors are messages for the operator.
pub(crate) trait WitnessStore: Send + Sync {
    /// `None` if there is no such object.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, String>>;
    /// `false` if the object exists. After an error, the object may still be created at any time.
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<bool, String>>;
    /// The names in a folder that sort after `after`. All names include the folder.
    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>>;
    /// Races writers for a new name with this prefix, or for several names if `is_thorough`.
    fn race<'a>(&'a self, prefix: &'a str, is_thorough: bool) -> BoxFuture<'a, Result<RaceOutcome, String>>;
    /// Whether this is a directory. If it was just unmounted or moved, a write succeeds in a new, empty directory.
    fn is_directory(&self) -> bool;
}

/// Opens stores with this node's current credentials.
pub(crate) trait WitnessStores: Send + Sync {
    fn open<'a>(&'a self, location: &'a WitnessLocation) -> BoxFuture<'a, Result<Arc<dyn WitnessStore>, String>>;
}

#[derive(Serialize, Deserialize)]
struct StoredObject {
    format: u8,
    /// Makes each write unique, because a store client recognizes its own write by the content.
    nonce: u64,
    record: Record,
}

pub(super) async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let result = tokio::time::timeout(timeout, request).await;
    result.map_err(|_| format!("the store did not respond within {} s", timeout.as_secs()))?
}

/// The folder of one witness in an open store.
pub(super) struct Objects<'a> {
    pub(super) store: &'a dyn WitnessStore,
    pub(super) folder: &'a str,
}

impl Objects<'_> {
    pub(super) fn name(&self, number: u64) -> String {
        format!("{}/{number:020}.json", self.folder)
    }

    pub(super) fn missing(&self, number: u64) -> String {
        format!(
            "{} is missing: either it was deleted, or the URL names another store on this member",
            self.name(number)
        )
    }

    pub(super) async fn get(&self, number: u64) -> Result<Option<Record>, String> {
        let name = self.name(number);
        let Some(content) = with_timeout(REQUEST_TIMEOUT, self.store.get(&name)).await? else { return Ok(None) };
        match serde_json::from_slice(&content) {
            Ok(StoredObject { format: FORMAT, record, .. }) => Ok(Some(record)),
            Ok(StoredObject { format, .. }) => Err(format!("{name} has the unknown format {format}")),
            Err(error) => Err(format!("{name} is corrupt: {error}")),
        }
    }

    pub(super) async fn create(&self, number: u64, record: Record) -> Result<bool, String> {
        let object = StoredObject { format: FORMAT, nonce: host::random(), record };
        let content = serde_json::to_vec(&object).map_err(|error| error.to_string())?;
        with_timeout(REQUEST_TIMEOUT, self.store.create(&self.name(number), content.into())).await
    }

    /// [`Self::create`] after object 0. Fails if the object went to another directory than the store.
    pub(super) async fn append(&self, number: u64, record: Record) -> Result<bool, String> {
        let is_created = self.create(number, record.clone()).await?;
        if is_created && self.store.is_directory() {
            self.check_first().await?;
            // The right directory may have returned since the write.
            if self.get(number).await? != Some(record) {
                return Err(self.missing(number));
            }
        }
        Ok(is_created)
    }

    /// Fails unless object 0 exists. No write creates it under an empty mount point, so it identifies the store.
    pub(super) async fn check_first(&self) -> Result<(), String> {
        self.get(0).await?.map(drop).ok_or_else(|| self.missing(0))
    }

    /// The numbers above `after` that a listing shows.
    pub(super) async fn list(&self, after: u64, timeout: Duration) -> Result<BTreeSet<u64>, String> {
        let names = with_timeout(timeout, self.store.list(self.folder, &self.name(after))).await?;
        let number_of = |name: &String| {
            let number = name.rsplit_once('/')?.1.strip_suffix(".json")?.parse().ok()?;
            (number > after && *name == self.name(number)).then_some(number)
        };
        Ok(names.iter().filter_map(number_of).collect())
    }

    /// Describes the first object above `after` that is missing although a later one exists.
    pub(super) async fn find_gap(&self, after: u64, timeout: Duration) -> Result<Option<String>, String> {
        let listed = self.list(after, timeout).await?;
        let Some(&last) = listed.last() else { return Ok(None) };
        for number in (after + 1..last).filter(|number| !listed.contains(number)) {
            // A listing may omit an object that was created while it ran.
            if self.get(number).await?.is_none() {
                let name = self.name(number);
                return Ok(Some(format!("{name} is missing although object {last} exists, so objects were deleted")));
            }
        }
        Ok(None)
    }

    /// Fails unless the store rejects a write to an existing name. The first attempt may create the object.
    pub(super) async fn check_create_only(&self) -> Result<(), String> {
        let name = format!("{}/probe", self.folder);
        for _ in 0..2 {
            if !with_timeout(REQUEST_TIMEOUT, self.store.create(&name, host::random().to_string().into())).await? {
                return Ok(());
            }
        }
        Err("the store overwrites an object on a create-only write, so both sites could get its vote; use a store with \
             conditional writes (for S3: If-None-Match on PutObject); on Ceph, try a bucket without versioning"
            .to_owned())
    }

    /// The names sort before the series, so that leftovers don't lengthen its listings.
    pub(super) async fn race(&self, is_thorough: bool) -> Result<RaceOutcome, String> {
        with_timeout(LONG_TIMEOUT, self.store.race(&format!("{}/0-probe-", self.folder), is_thorough)).await
    }
}

/// A fence's vote is this many terms after the record's, because a leader may not have written its vote yet. It is not
/// the highest term: members adopt it, and a cluster that was fenced by mistake must still hold elections.
const TERMS_AHEAD: u64 = 1_000_000;

/// How often the old cluster may take the fence's number first.
const ATTEMPTS_MAX: usize = 20;

impl WitnessLocation {
    /// Makes the witness refuse every vote, and deposes a leader that reads it. A dry run only reads the store.
    ///
    /// After an error, the fence may be stored or not. Repeating the call is safe.
    ///
    /// Fences the witness of a cluster that a recovery has replaced (W10).
    pub(crate) async fn fence(&self, store: &dyn WitnessStore, is_dry_run: bool) -> Result<(), String> {
        let objects = Objects { store, folder: &self.folder };
        let mut numbers = objects.list(0, LONG_TIMEOUT).await?;
        numbers.extend(objects.get(0).await?.map(|_| 0));
        if numbers.is_empty() {
            return Err(objects.missing(0));
        }
        // The old cluster may run an older version, which takes a gap for the end of the series. So each gap gets a
        // fence.
        let ends = numbers.iter().rev().filter(|number| !numbers.contains(&number.saturating_add(1)));
        for end in ends.copied().collect::<Vec<_>>() {
            append_fence(&objects, end, is_dry_run).await?;
        }
        // The fence that was found may be one that a failed write has left under the mount point.
        if store.is_directory() && !is_dry_run {
            objects.check_first().await?;
        }
        Ok(())
    }
}

async fn append_fence(objects: &Objects<'_>, end: u64, is_dry_run: bool) -> Result<(), String> {
    for number in (end..u64::MAX).take(ATTEMPTS_MAX) {
        let record = objects.get(number).await?.ok_or_else(|| objects.missing(number))?;
        let term = record.vote().term;
        let fence = Record::fence(Term::new(term.get().saturating_add(TERMS_AHEAD)));
        if is_dry_run || record == Record::fence(term) || objects.append(number + 1, fence).await? {
            return Ok(());
        }
    }
    Err(format!("the old cluster keeps writing to {}; stop its members, and try again", objects.folder))
}
