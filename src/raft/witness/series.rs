//! The numbered objects of one witness. The newest is its record.
//!
//! ```text
//! FOLDER/00000000000000000007.json   {"format": 1, "nonce": …, "record": {"vote": …, "floor": …, "replicas": …}}
//! FOLDER/probe                       any content
//! ```
//!
//! A write creates the next object only if that does not exist, and no object is deleted (W1). So a stale read can only
//! make a write fail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::record::{Record, WitnessLocation, WitnessReport};
use crate::clock::{self, Instant};
use crate::host;
use crate::raft::types::LeaderId;
use crate::transport::BoxFuture;

const FORMAT: u8 = 1;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the store is opened and probed again. Reads alone would not show that the permission to write is gone.
const PROBE_INTERVAL: Duration = Duration::from_secs(300);

/// An object store. Errors are messages for the operator.
pub(crate) trait WitnessStore: Send + Sync {
    /// `None` if there is no such object.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, String>>;
    /// `false` if the object exists. After an error, the object may still be created at any time.
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<bool, String>>;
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

/// An object of the series, and when this node first saw it.
#[derive(Debug, Clone)]
pub(super) struct Version {
    number: u64,
    pub(super) record: Record,
    pub(super) seen_at: Instant,
}

pub(in crate::raft) struct Series {
    location: WitnessLocation,
    stores: Arc<dyn WitnessStores>,
    cache: Mutex<SeriesCache>,
}

#[derive(Default)]
struct SeriesCache {
    /// The store, and when it passed the probe.
    store: Option<(Arc<dyn WitnessStore>, Instant)>,
    newest: Option<Version>,
    error: Option<String>,
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    result.map_err(|_| format!("the store did not respond within {} s", REQUEST_TIMEOUT.as_secs()))?
}

impl Series {
    pub(in crate::raft) fn new(location: WitnessLocation, stores: Arc<dyn WitnessStores>) -> Self {
        Self { location, stores, cache: Mutex::default() }
    }

    /// Creates object 0. A dry run only checks that the store can be read.
    pub(in crate::raft) async fn begin(&self, is_dry_run: bool) -> Result<(), String> {
        let store = with_timeout(self.stores.open(&self.location)).await?;
        self.get(&*store, 0).await?;
        if !is_dry_run {
            self.probe(&*store).await?;
            if !self.create(&*store, 0, Record::default()).await? {
                return Err(format!("{} exists already", self.name(0)));
            }
        }
        Ok(())
    }

    /// Checks that this node can read and continue the series.
    pub(in crate::raft) async fn check(&self) -> Result<(), String> {
        self.read().await.map(drop)
    }

    /// The newest object that this node has seen.
    pub(super) fn cached(&self) -> Option<Version> {
        self.cache.lock().newest.clone()
    }

    pub(super) fn report(&self) -> WitnessReport {
        let cache = self.cache.lock();
        let replicas = cache.newest.as_ref().map(|newest| newest.record.replicas.clone()).unwrap_or_default();
        WitnessReport {
            number: cache.newest.as_ref().map(|newest| newest.number),
            replicas,
            is_counted: false,
            error: cache.error.clone(),
        }
    }

    /// Reads the newest object.
    pub(super) async fn read(&self) -> Result<Version, String> {
        let result = async { self.find_newest(&*self.store().await?).await }.await;
        self.note_result(result)
    }

    /// Creates the object after `base`, with `vote`. Returns its record, or `None` if that is not known to be stored.
    pub(super) async fn write(&self, base: Version, vote: LeaderId, edit: impl FnOnce(&mut Record)) -> Option<Record> {
        // W2
        if base.record.vote() > vote {
            return None;
        }
        let (number, mut record) = (base.number + 1, Record { vote: (vote.term, vote.node_id), ..base.record });
        edit(&mut record);
        let result = async { self.create(&*self.store().await?, number, record.clone()).await }.await;
        self.note_result(result).ok()?.then(|| {
            self.remember(number, record.clone());
            record
        })
    }

    /// After an error the store is opened again, in case its credentials have changed.
    fn note_result<T>(&self, result: Result<T, String>) -> Result<T, String> {
        let mut cache = self.cache.lock();
        cache.error = result.as_ref().err().cloned();
        cache.store.take_if(|_| result.is_err());
        result
    }

    fn remember(&self, number: u64, record: Record) -> Version {
        let newest = &mut self.cache.lock().newest;
        newest.take_if(|newest| newest.number < number);
        newest.get_or_insert(Version { number, record, seen_at: clock::now() }).clone()
    }

    async fn store(&self) -> Result<Arc<dyn WitnessStore>, String> {
        let cached = self.cache.lock().store.clone();
        if let Some((store, _)) = cached.filter(|(_, probed_at)| probed_at.elapsed() < PROBE_INTERVAL) {
            return Ok(store);
        }
        let store = with_timeout(self.stores.open(&self.location)).await?;
        self.get(&*store, 0).await?.ok_or_else(|| self.missing(0))?;
        self.probe(&*store).await?;
        self.cache.lock().store = Some((store.clone(), clock::now()));
        Ok(store)
    }

    /// Fails unless the store rejects a write to an existing name. The first attempt may create the object.
    async fn probe(&self, store: &dyn WitnessStore) -> Result<(), String> {
        let name = format!("{}/probe", self.location.folder);
        for _ in 0..2 {
            if !with_timeout(store.create(&name, host::random().to_string().into())).await? {
                return Ok(());
            }
        }
        Err("the store overwrites an object on a create-only write, so both sites could get its vote; use a store with \
             conditional writes (for S3: If-None-Match on PutObject)"
            .to_owned())
    }

    /// Searches with doubling steps, so that a long series needs few requests and no listing.
    async fn find_newest(&self, store: &dyn WitnessStore) -> Result<Version, String> {
        let known = self.cached().map_or(0, |newest| newest.number);
        // The known object is read again, because a series that was deleted must not be continued.
        let (current, mut next) = futures::try_join!(self.get(store, known), self.get(store, known + 1))?;
        let mut newest = current.ok_or_else(|| self.missing(known))?;
        let (mut number, mut step, mut is_bounded) = (known, 1_u64, false);
        loop {
            is_bounded |= next.is_none();
            if let Some(record) = next {
                (number, newest) = (number + step, record);
            }
            step = if is_bounded { step / 2 } else { step * 2 };
            if step == 0 {
                return Ok(self.remember(number, newest));
            }
            next = self.get(store, number + step).await?;
        }
    }

    fn name(&self, number: u64) -> String {
        format!("{}/{number:020}.json", self.location.folder)
    }

    fn missing(&self, number: u64) -> String {
        format!(
            "{} is missing: either it was deleted, or the URL names another store on this member",
            self.name(number)
        )
    }

    async fn get(&self, store: &dyn WitnessStore, number: u64) -> Result<Option<Record>, String> {
        let name = self.name(number);
        let Some(content) = with_timeout(store.get(&name)).await? else { return Ok(None) };
        match serde_json::from_slice(&content) {
            Ok(StoredObject { format: FORMAT, record, .. }) => Ok(Some(record)),
            Ok(StoredObject { format, .. }) => Err(format!("{name} has the unknown format {format}")),
            Err(error) => Err(format!("{name} is corrupt: {error}")),
        }
    }

    async fn create(&self, store: &dyn WitnessStore, number: u64, record: Record) -> Result<bool, String> {
        let object = StoredObject { format: FORMAT, nonce: host::random(), record };
        let content = serde_json::to_vec(&object).map_err(|error| error.to_string())?;
        with_timeout(store.create(&self.name(number), content.into())).await
    }
}

#[cfg(test)]
mod tests;
