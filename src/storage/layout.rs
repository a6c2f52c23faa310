//! Opens a store in the layout that it has, and converts the row layout of 0.2.0 and earlier to pages.

use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::encrypted::EncryptedRowEngine;
use super::engine::{BATCH_OPERATIONS_MAX, Engine, Error, Order, Scan, Write};
use super::paged::{PagedEngine, SharedCache};
use super::sled::{RowEngine, SledConfig, allocated_bytes, has_row_layout};
use crate::encryption::{self, Keyring};
use crate::host::disk_space;

/// A conversion needs this multiple of the old rows' size as free disk space, plus [`FREE_BYTES_MIN`].
const FREE_SPACE_FACTOR: u64 = 2;
const FREE_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Opens sled in a directory, creating it if it is missing. The store is encrypted if it is inside an encrypted data
/// directory. Blocks on the disk, and for up to `lock_timeout`.
///
/// # Errors
/// [`Error::InUse`] if another process holds the directory for longer than `lock_timeout`. [`Error::Damaged`] if
/// sled finds corruption, panics or spins for `open_timeout`. [`Error::Io`] for an I/O error.
/// Corruption that truncates sled's own log can also open as an *older* store, so compare the applied marker with
/// the log.
pub fn open(path: &Path, config: &SledConfig) -> Result<Box<dyn Engine>, Error> {
    open_with_cache(path, config, SharedCache::new(config))
}

/// Like [`open`], with a cache that other stores may use too.
pub(crate) fn open_with_cache(path: &Path, config: &SledConfig, cache: SharedCache) -> Result<Box<dyn Engine>, Error> {
    Layout::of(path)?.open(path, config, cache, encryption::keyring_of(path))
}

/// How a store keeps its rows in sled.
#[derive(Clone, Copy)]
pub(crate) enum Layout {
    /// The layout of 0.2.0 and earlier.
    Rows,
    Pages,
}

impl Layout {
    /// The layout of the store in a directory. A new store gets pages.
    pub(crate) fn of(path: &Path) -> Result<Self, Error> {
        Ok(if has_row_layout(path)? { Self::Rows } else { Self::Pages })
    }

    pub(crate) fn open(
        self,
        path: &Path,
        config: &SledConfig,
        cache: SharedCache,
        keyring: Option<Arc<Keyring>>,
    ) -> Result<Box<dyn Engine>, Error> {
        Ok(match (self, keyring) {
            (Self::Pages, keyring) => Box::new(PagedEngine::open(path, config, cache, keyring)?),
            (Self::Rows, Some(keyring)) => Box::new(EncryptedRowEngine::open(path, config, keyring)?),
            (Self::Rows, None) => Box::new(RowEngine::open(path, config)?),
        })
    }
}

/// Durably copies the rows of a store into an empty one, and hard-links its value files. The new store must be opened
/// again before it is used.
pub(crate) fn copy_store(
    (from, from_path): (&dyn Engine, &Path),
    (to, to_path): (&dyn Engine, &Path),
) -> Result<(), Error> {
    let failed = |source| Error::Io { action: format!("copy {}", from_path.display()), source };
    let needed = allocated_bytes(&from_path.join("slabs")).map_err(failed)? * FREE_SPACE_FACTOR + FREE_BYTES_MIN;
    if disk_space(to_path).is_some_and(|disk| disk.free < needed) {
        return Err(failed(io::ErrorKind::StorageFull.into()));
    }
    link_files(&from_path.join("values"), &to_path.join("values")).map_err(failed)?;
    File::open(to_path).and_then(|folder| folder.sync_all()).map_err(failed)?;
    let mut last: Option<Bytes> = None;
    loop {
        let start = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let end = Bound::Unbounded;
        let rows = from.scan(Scan {
            start,
            end,
            order: Order::Ascending,
            limit: BATCH_OPERATIONS_MAX,
            bytes_max: usize::MAX,
        })?;
        let Some((key, _)) = rows.last() else { return to.flush() };
        last = Some(key.clone());
        to.commit(rows.into_iter().map(|(key, value)| Write::Put(key, value)).collect())?;
    }
}

fn link_files(from: &Path, to: &Path) -> io::Result<()> {
    if !from.try_exists()? {
        return Ok(());
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        fs::hard_link(from.join(&name), to.join(&name))?;
        // The link count is in the inode.
        File::open(to.join(name))?.sync_all()?;
    }
    File::open(to)?.sync_all()
}
