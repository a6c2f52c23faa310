//! Gives Raft access to the witness's object store. Its settings follow the rules for a declared backup target.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::archiving::{ArchiveConfig, DeclarationParser};
use crate::backup::store::probe::race::{self, NOT_ATOMIC, RaceReport};
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::target::{StoreProvider, folder_of};
use crate::host;
use crate::raft::{RaceOutcome, WitnessLocation, WitnessStore, WitnessStores};
use crate::transport::BoxFuture;

const OBJECT_BYTES_MAX: usize = 16 * 1024;

/// The most blocking calls at a time for one URL. A call to a hanging mount keeps its thread after its timeout.
const BLOCKING_CALLS_MAX: usize = 8;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct StoreOpener {
    parser: DeclarationParser,
    stores: StoreProvider,
    permits: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    /// The last warning of expiring credentials. The store is opened again and again, and each warning is logged once.
    expiry_warning: Mutex<Option<String>>,
}

impl StoreOpener {
    pub(super) fn new(config: &ArchiveConfig) -> Self {
        let parser = config.declare.clone();
        Self { parser, stores: config.stores.clone(), permits: <_>::default(), expiry_warning: <_>::default() }
    }

    fn warn_of_expiry(&self, warning: Option<String>) {
        let before = std::mem::replace(&mut *self.expiry_warning.lock(), warning.clone());
        if let Some(warning) = warning.filter(|warning| before.as_ref() != Some(warning)) {
            tracing::warn!(store = "witness", "{warning}");
        }
    }

    fn permits(&self, url: &str) -> Arc<Semaphore> {
        let mut by_url = self.permits.lock();
        by_url.retain(|_, permits| Arc::strong_count(permits) > 1);
        by_url.entry(url.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(BLOCKING_CALLS_MAX))).clone()
    }
}

/// Holds a permit until `work` has ended, even if the caller stops waiting.
async fn blocking<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let permit = tokio::time::timeout(PERMIT_TIMEOUT, Arc::clone(permits).acquire_owned()).await;
    let permit = permit.map_err(|_| "earlier calls to the store still hang; if it is repaired, restart this member")?;
    let call = host::blocking(move || {
        let _permit = permit;
        work()
    });
    call.await.map_err(|error| error.to_string())?
}

impl WitnessStores for StoreOpener {
    fn open<'a>(&'a self, location: &'a WitnessLocation) -> BoxFuture<'a, Result<Arc<dyn WitnessStore>, String>> {
        Box::pin(async move {
            let mut settings = (self.parser.read)(&location.declaration, &self.parser.allow)?;
            let permits = self.permits(&location.url);
            let stores = self.stores.clone();
            let opening = blocking(&permits, move || {
                let expiry_warning = settings.credentials.refresh(&mut settings.options)?;
                let store =
                    stores.open_existing(&settings.url, &settings.options).map_err(|error| error.to_string())?;
                Ok((store, expiry_warning))
            });
            let (store, expiry_warning) = opening.await?;
            self.warn_of_expiry(expiry_warning);
            let store: Arc<dyn WitnessStore> = Arc::new(store);
            Ok(if location.url.starts_with("file:") { Arc::new(SharedDirectory { store, permits }) } else { store })
        })
    }
}

/// Keeps a hanging mount from using up the blocking threads that the log and the state need.
struct SharedDirectory {
    store: Arc<dyn WitnessStore>,
    permits: Arc<Semaphore>,
}

/// Returns only when the request's file operations have ended, because dropping a runtime waits for its threads.
fn run_to_end<T>(request: BoxFuture<'_, Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.map_err(|error| error.to_string())?.block_on(request)
}

impl WitnessStore for SharedDirectory {
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, String>> {
        let store = Arc::clone(&self.store);
        let name = name.to_owned();
        Box::pin(blocking(&self.permits, move || run_to_end(store.get(&name))))
    }

    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<bool, String>> {
        let store = Arc::clone(&self.store);
        let name = name.to_owned();
        Box::pin(blocking(&self.permits, move || run_to_end(store.create(&name, content))))
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        let store = Arc::clone(&self.store);
        let folder = folder.to_owned();
        let after = after.to_owned();
        Box::pin(blocking(&self.permits, move || run_to_end(store.list(&folder, &after))))
    }

    fn race<'a>(&'a self, prefix: &'a str, is_thorough: bool) -> BoxFuture<'a, Result<RaceOutcome, String>> {
        let store = Arc::clone(&self.store);
        let prefix = prefix.to_owned();
        Box::pin(blocking(&self.permits, move || run_to_end(store.race(&prefix, is_thorough))))
    }

    fn is_directory(&self) -> bool {
        self.store.is_directory()
    }
}

impl WitnessStore for Repository {
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, String>> {
        Box::pin(async move {
            match Self::get(self, name, OBJECT_BYTES_MAX).await {
                Err(StoreError::Missing { .. }) => Ok(None),
                result => result.map(Some).map_err(|error| error.to_string()),
            }
        })
    }

    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            match Self::create(self, name, content).await {
                Err(StoreError::Exists { .. }) => Ok(false),
                result => result.map(|()| true).map_err(describe),
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        Box::pin(async move {
            let objects = Self::list(self, folder, Some(after)).await.map_err(|error| error.to_string())?;
            Ok(objects.into_iter().map(|object| object.name).collect())
        })
    }

    fn race<'a>(&'a self, prefix: &'a str, is_thorough: bool) -> BoxFuture<'a, Result<RaceOutcome, String>> {
        Box::pin(async move {
            Ok(match race::run(self, prefix, is_thorough).await.map_err(describe)? {
                RaceReport { is_atomic: true, is_cleaned_up } => RaceOutcome::Passed { is_cleaned_up },
                RaceReport { is_atomic: false, .. } => RaceOutcome::NotAtomic(NOT_ATOMIC.to_owned()),
            })
        })
    }

    fn is_directory(&self) -> bool {
        folder_of(self.url()).is_some()
    }
}

/// The message for a failed write, without the advice that applies only to an archive.
fn describe(error: StoreError) -> String {
    match error {
        StoreError::NoRoom { why } => format!("the store is full ({why})"),
        StoreError::Forbidden { why } => format!("the store denies it ({why})"),
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::backup::store::target::open_existing;

    #[test]
    fn a_path_and_a_file_url_open_a_directory() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().to_str().unwrap();
        for url in [path, &format!("file://{path}")] {
            let store = Arc::new(open_existing(url, &BTreeMap::new()).unwrap());
            assert!(SharedDirectory { store, permits: Arc::new(Semaphore::new(1)) }.is_directory(), "{url}");
        }
    }

    #[tokio::test]
    async fn an_abandoned_read_of_a_hanging_directory_keeps_its_permit_until_it_ends() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("hangs");
        assert!(std::process::Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let store = Arc::new(open_existing(folder.path().to_str().unwrap(), &BTreeMap::new()).unwrap());
        let directory = SharedDirectory { store, permits: Arc::new(Semaphore::new(1)) };
        assert_eq!(directory.get("hangs").now_or_never(), None);
        let free = directory.permits.available_permits();
        std::fs::write(fifo, "").unwrap();
        assert_eq!((free, directory.get("missing").await), (0, Ok(None)));
    }
}
