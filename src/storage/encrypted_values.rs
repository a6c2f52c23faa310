//! [`EncryptedValues`]: value files in which each value is encrypted.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::engine::Error;
use super::value_files::ValueFiles;
use super::values::{Location, ValueOwner, Values, value_context};
use crate::encryption::{Keyring, OVERHEAD_BYTES};

/// The long values of an encrypted store.
pub(super) struct EncryptedValues {
    files: Arc<ValueFiles>,
    keyring: Arc<Keyring>,
}

impl EncryptedValues {
    pub(super) fn new(files: Arc<ValueFiles>, keyring: Arc<Keyring>) -> Self {
        Self { files, keyring }
    }
}

impl Values for EncryptedValues {
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error> {
        let encrypt =
            |(owner, value): &(ValueOwner, Bytes)| (*owner, self.keyring.encrypt(&value_context(owner), value).into());
        self.files.append(&values.iter().map(encrypt).collect::<Vec<_>>())
    }

    fn begin_bulk_load(&self) {
        self.files.begin_bulk_load();
    }

    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error> {
        let Some(stored) = self.files.read(owner, at)? else { return Ok(None) };
        let corrupt = |error| Error::Damaged(format!("the value at {} in file {}: {error}", at.offset, at.file));
        Ok(Some(self.keyring.decrypt(&value_context(owner), &stored).map_err(corrupt)?.into()))
    }

    fn rewrite(&self, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
        self.files.rewrite(owner, at, &self.keyring.encrypt(&value_context(owner), value))
    }

    fn read_ahead(&self, at: Location) -> bool {
        self.files.read_ahead(at)
    }

    fn share(&self, file: u64, folder: &Path) -> io::Result<()> {
        self.files.share(file, folder)
    }

    fn adopt(&self, folder: &Path) -> io::Result<()> {
        self.files.adopt(folder)
    }

    fn overhead_bytes(&self) -> u32 {
        OVERHEAD_BYTES as u32
    }

    fn files(&self) -> Result<BTreeMap<u64, u64>, Error> {
        self.files.files()
    }

    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error> {
        self.files.list(file, from, limit)
    }

    fn remove(&self, file: u64) -> Result<(), Error> {
        self.files.remove(file)
    }
}
