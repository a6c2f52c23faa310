//! Gives Raft access to the witness's object store. Its settings follow the rules for a declared backup target.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::archiving::{ArchiveConfig, DeclarationParser};
use crate::backup::repository::{Repository, StoreError};
use crate::backup::target::StoreProvider;
use crate::host;
use crate::raft::{WitnessLocation, WitnessStore, WitnessStores};
use crate::transport::BoxFuture;

const OBJECT_BYTES_MAX: usize = 16 * 1024;

pub(super) struct StoreOpener {
    parser: DeclarationParser,
    stores: StoreProvider,
    /// One permit for each URL, so that a hanging mount blocks one thread and not one per attempt.
    openings: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl StoreOpener {
    pub(super) fn new(config: &ArchiveConfig) -> Self {
        Self { parser: config.declare.clone(), stores: config.stores.clone(), openings: <_>::default() }
    }

    fn permits(&self, url: &str) -> Arc<Semaphore> {
        let mut openings = self.openings.lock();
        openings.retain(|_, permits| Arc::strong_count(permits) > 1);
        openings.entry(url.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(1))).clone()
    }
}

impl WitnessStores for StoreOpener {
    fn open<'a>(&'a self, location: &'a WitnessLocation) -> BoxFuture<'a, Result<Arc<dyn WitnessStore>, String>> {
        Box::pin(async move {
            let mut settings = (self.parser.read)(&location.declaration, &self.parser.allow)?;
            let (permit, stores) = (self.permits(&location.url).acquire_owned().await, self.stores.clone());
            let opening = host::blocking(move || {
                let _permit = permit;
                settings.options.extend(settings.credentials.resolve()?);
                stores.open_existing(&settings.url, &settings.options).map_err(|error| error.to_string())
            });
            Ok(Arc::new(opening.await.map_err(|error| error.to_string())??) as _)
        })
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
                result => result.map(|()| true).map_err(|error| error.to_string()),
            }
        })
    }
}
