//! The encryption key of the commands that work on a data directory or a snapshot file.
//!
//! It comes from the same sources as for `serve`, in the same order of precedence. A command that only reads, or is
//! declined, creates no keyring.

use std::path::{Path, PathBuf};

use crate::backup::format::catalogue::Catalogue;
use crate::config::{KeyFrom, NodeSettings, secret_file};
use crate::encryption::{self, KEYRING, KeySource, Keyring, MasterKeys};
use crate::node::{self, DirectoryError};
use crate::recovery::error::Error;

/// The advice in errors about a missing encryption key.
const GIVE_KEY: &str = "give the key with --encryption-key-from or --config";

/// Where a command looks for the key.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyOptions {
    pub(crate) from: Option<KeyFrom>,
    /// The node's configuration file, which `from` overrides.
    pub(crate) config: Option<PathBuf>,
}

impl KeyOptions {
    /// The settings in `--config`, if that file is usable. [`Self::source`] reports a file that is needed and is not.
    pub(crate) fn settings(&self) -> Option<Box<NodeSettings>> {
        // A pipe can be read only once, and the key must not be missed.
        NodeSettings::from_file(self.config.as_deref().filter(|path| path.is_file())?).ok().map(Box::new)
    }

    /// Where the key comes from, if there is one.
    pub(crate) fn source(&self) -> Result<Option<KeySource>, Error> {
        let from = match (&self.from, &self.config) {
            (Some(from), _) => Some(from.clone()),
            (None, Some(config)) => NodeSettings::from_file(config)?.encryption_key_from,
            (None, None) => None,
        };
        Ok(from.map(|KeyFrom(source)| source))
    }

    /// Loads the keys for the encrypted paths in `read`, and prepares the encryption of the directory `written`.
    pub(crate) fn unlock(&self, read: &[&Path], written: Option<&Path>) -> Result<Encryption, Error> {
        // A plaintext snapshot stays readable wherever it was saved.
        let is_encrypted = |path: &&Path| match path.is_file() {
            true => encryption::is_encrypted_file(path),
            false => encryption::directory_of(path).is_some(),
        };
        let read: Vec<&Path> = read.iter().copied().filter(is_encrypted).collect();
        if let Some(file) = read.iter().find(|path| encryption::directory_of(path).is_none()) {
            return Err(Error::usage(format!(
                "{} is encrypted, and needs the file '{KEYRING}' from the data directory of the node that wrote it; \
                 copy that file into the same folder, and {GIVE_KEY}",
                file.display()
            )));
        }
        if read.is_empty() && written.is_none() {
            return Ok(Encryption(None));
        }
        let Some(source) = self.source()? else {
            // For a directory, the missing key is reported when the directory is opened.
            return match read.iter().find(|path| path.is_file()) {
                Some(path) => Err(key_missing(path)),
                None => Ok(Encryption(None)),
            };
        };
        secret_file::require_key(Some(&source))?;
        let masters = written.map_or_else(|| source.read(), |dir| source.read_for(dir));
        let masters = masters.map_err(|error| Error::usage(error.to_string()))?;
        unlock(&masters, &read, written)?;
        Ok(Encryption(written.map(|dir| (dir.to_owned(), masters))))
    }

    /// Unlocks one file or data directory, if it is encrypted. Takes no lock, so its node may be running.
    pub(crate) fn unlock_existing(&self, path: &Path) -> Result<(), Error> {
        drop(self.unlock(&[path], None)?);
        if path.join(KEYRING).is_file() && encryption::keyring_of(path).is_none() {
            return Err(key_missing(path));
        }
        Ok(())
    }
}

/// The directory to encrypt and its master keys, if a key was given.
#[must_use = "a new directory is written in plaintext unless `begin` is called"]
pub(crate) struct Encryption(Option<(PathBuf, MasterKeys)>);

impl Encryption {
    /// Whether a new directory will be encrypted.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Creates the new directory's keyring. Call this after the operator has confirmed and the directory is locked.
    pub(crate) fn begin(&self) -> Result<(), Error> {
        let Some((dir, masters)) = &self.0 else { return Ok(()) };
        Ok(node::unlock_held(dir, masters).map(drop)?)
    }
}

/// Refuses to restore the archive of an encrypted cluster without a key.
pub(in crate::recovery) fn check_plaintext_restore(archive: &Catalogue) -> Result<(), Error> {
    if !archive.is_encrypted_at_rest {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cluster {} was encrypted at rest, but there is no key for the new directory; nothing was changed. Give a key \
         as for 'serve' (encryption_key_from), or allow a plaintext directory with --plaintext",
        archive.cluster()
    )))
}

fn key_missing(path: &Path) -> Error {
    Error::usage(format!("{} is encrypted; {GIVE_KEY}", path.display()))
}

fn unlock(masters: &MasterKeys, read: &[&Path], written: Option<&Path>) -> Result<(), DirectoryError> {
    written.map(node::check_encryptable).transpose()?;
    let begun = written.filter(|dir| dir.join(KEYRING).is_file());
    for dir in read.iter().copied().chain(begun).filter_map(encryption::directory_of) {
        encryption::unlock(&dir, Keyring::open(&dir, masters)?);
    }
    Ok(())
}
