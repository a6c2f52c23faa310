//! File system operations whose errors name the action and the path.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::error::DirectoryError;
use crate::host;

/// Returns a function that wraps an I/O error with its action and path.
pub(in crate::node) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |source| DirectoryError::Io { action, path, source }
}

pub(in crate::node) fn exists(path: &Path) -> Result<bool, DirectoryError> {
    path.try_exists().map_err(failed("look for", path))
}

/// The names of the entries of a folder.
pub(in crate::node) fn names(dir: &Path) -> Result<Vec<String>, DirectoryError> {
    let list = || -> io::Result<Vec<String>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    list().map_err(failed("list", dir))
}

/// Fsyncs a folder, which makes its entries durable.
pub(in crate::node) fn sync(folder: &Path) -> Result<(), DirectoryError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed("sync", folder))
}

/// Durably creates or replaces a small file.
pub(in crate::node) fn write_file(folder: &Path, name: &str, bytes: &[u8]) -> Result<(), DirectoryError> {
    host::replace_file(folder, name, bytes).map_err(failed("write", &folder.join(name)))
}
