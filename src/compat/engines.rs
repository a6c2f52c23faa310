//! The public engines on a directory of sled. They open both layouts, and create a new store in the row layout. Nodes
//! use [`open`](crate::storage::open) instead.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::encryption::Keyring;
use crate::storage::{
    Batch, Engine, Error, Layout, Location, Scan, SharedCache, SledConfig, Spill, ValueOwner, Values,
};

fn open(path: &Path, config: &SledConfig, keyring: Option<Arc<Keyring>>) -> Result<Box<dyn Engine>, Error> {
    let layout = if path.join("durability_cookie").exists() { Layout::of(path)? } else { Layout::Rows };
    layout.open(path, config, SharedCache::new(config), keyring)
}

/// An [`Engine`] on a directory of sled.
#[deprecated = "use `storage::open`"]
pub struct SledEngine(Box<dyn Engine>);

impl SledEngine {
    /// Opens the directory, creating it if it is missing. Blocks on the disk, and for up to `lock_timeout`.
    ///
    /// # Errors
    /// As [`open`](crate::storage::open).
    pub fn open(path: &Path, config: &SledConfig) -> Result<Self, Error> {
        open(path, config, None).map(Self)
    }
}

impl std::fmt::Debug for SledEngine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("SledEngine").finish_non_exhaustive()
    }
}

/// An [`Engine`] that stores encrypted pages in sled.
#[deprecated = "use `storage::open`"]
pub struct EncryptedEngine(Box<dyn Engine>);

impl EncryptedEngine {
    /// Opens the directory, creating it if it is missing.
    ///
    /// # Errors
    /// As [`SledEngine::open`].
    pub fn open(path: &Path, config: &SledConfig, keyring: Arc<Keyring>) -> Result<Self, Error> {
        open(path, config, Some(keyring)).map(Self)
    }

    fn value_files(&self) -> &dyn Values {
        self.0.values().expect("both layouts have value files")
    }
}

macro_rules! forward_engine {
    ($engine:ty) => {
        impl Engine for $engine {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
                self.0.get(key)
            }

            fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
                self.0.scan(scan)
            }

            fn commit(&self, batch: Batch) -> Result<(), Error> {
                self.0.commit(batch)
            }

            fn flush(&self) -> Result<(), Error> {
                self.0.flush()
            }

            fn size_on_disk(&self) -> Result<u64, Error> {
                self.0.size_on_disk()
            }

            fn drop_caches(&self) -> Result<(), Error> {
                self.0.drop_caches()
            }

            fn may_stall(&self) -> bool {
                self.0.may_stall()
            }

            fn values(&self) -> Option<&dyn Values> {
                self.0.values()
            }

            fn spill(&self, bytes: u64) -> Option<Spill> {
                self.0.spill(bytes)
            }
        }
    };
}

forward_engine!(SledEngine);
forward_engine!(EncryptedEngine);

impl Values for EncryptedEngine {
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error> {
        self.value_files().append(values)
    }

    fn begin_bulk_load(&self) {
        self.value_files().begin_bulk_load();
    }

    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error> {
        self.value_files().read(owner, at)
    }

    fn overhead_bytes(&self) -> u32 {
        self.value_files().overhead_bytes()
    }

    fn files(&self) -> Result<BTreeMap<u64, u64>, Error> {
        self.value_files().files()
    }

    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error> {
        self.value_files().list(file, from, limit)
    }

    fn remove(&self, file: u64) -> Result<(), Error> {
        self.value_files().remove(file)
    }
}
