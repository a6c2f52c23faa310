//! A snapshot file as the input of a command, converted if it is gzipped or from etcd.

use std::path::{Path, PathBuf};

use super::scratch::{Scratch, scratch};
use crate::migrate::cluster::{convert_snapshot, needs_conversion};
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;

/// A snapshot in Quorate's format. A converted one exists until this is dropped.
pub(crate) struct ReadableSnapshot {
    pub(crate) path: PathBuf,
    pub(in crate::recovery) is_from_etcd: bool,
    _folder: Option<Scratch>,
}

impl ReadableSnapshot {
    /// Converts the file if necessary, in a temporary directory below `parent`. Blocks on the disk.
    pub(crate) async fn open(file: &Path, parent: Option<&PathBuf>, observer: &dyn Observer) -> Result<Self, Error> {
        if !needs_conversion(file) {
            return Ok(Self { path: file.to_owned(), is_from_etcd: false, _folder: None });
        }
        let unwritable = |_| Error::usage("can't create a temporary directory; set TMPDIR to a writable one");
        let folder = scratch(parent).map_err(unwritable)?;
        let hint = if parent.is_none() { "; TMPDIR chooses the location" } else { "" };
        observer.note(&format!("converting {} in {}{hint}", file.display(), folder.path().display()));
        let (path, migrated) = Box::pin(convert_snapshot(file, folder.path())).await?;
        migrated.iter().flat_map(|migrated| &migrated.warnings).for_each(|warning| observer.note(warning));
        Ok(Self { path, is_from_etcd: migrated.is_some(), _folder: Some(folder) })
    }
}
