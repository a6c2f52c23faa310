//! The encryption key of the commands that work on a data directory or a snapshot file.
//!
//! It comes from the same flag, variable or configuration file as for `serve`, in the same order of precedence. A
//! command that only reads, or is declined, creates no keyring.

use std::path::{Path, PathBuf};

use super::secret_file;
use crate::cli::Failure;
use crate::config::{KeyFrom, NodeSettings};
use crate::encryption::{self, KEYRING, KeySource, Keyring, MasterKeys};
use crate::node::{self, DirectoryError};

/// The advice in errors about a missing encryption key.
const GIVE_KEY: &str = "give the key with --encryption-key-from or --config";

#[derive(Debug, Default, clap::Args)]
pub(in crate::cli) struct EncryptionArg {
    /// Key for encryption at rest, as for 'serve': FILE, env:NAME or command:LINE. 'restore' and 'recover' encrypt a
    /// new data directory with it
    #[arg(long, env = "QUORATE_ENCRYPTION_KEY_FROM", hide_env_values = true, value_name = "SOURCE")]
    encryption_key_from: Option<KeyFrom>,
    /// Configuration file of the node, for its encryption key and an archive's backup settings; a new cluster from a
    /// snapshot or an archive gets its zone and client URL. 'restore' also reads its name, data directory and peer
    /// address
    #[arg(long, env = "QUORATE_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub(in crate::cli) config: Option<PathBuf>,
}

impl EncryptionArg {
    pub(in crate::cli) fn of_node(settings: &NodeSettings) -> Self {
        Self { encryption_key_from: settings.encryption_key_from.clone(), config: None }
    }

    /// The settings in `--config`, if that file is usable. [`Self::source`] reports a file that is needed and is not.
    pub(in crate::cli) fn settings(&self) -> Option<Box<NodeSettings>> {
        // A pipe can be read only once, and the key must not be missed.
        NodeSettings::from_file(self.config.as_deref().filter(|path| path.is_file())?).ok().map(Box::new)
    }

    /// Where the key comes from, if there is one.
    pub(in crate::cli) fn source(&self) -> Result<Option<KeySource>, Failure> {
        let from = match (&self.encryption_key_from, &self.config) {
            (Some(from), _) => Some(from.clone()),
            (None, Some(config)) => NodeSettings::from_file(config)?.encryption_key_from,
            (None, None) => None,
        };
        Ok(from.map(|KeyFrom(source)| source))
    }

    /// Loads the keys for the encrypted paths in `read`, and prepares the encryption of the directory `written`.
    pub(in crate::cli) fn unlock<'a>(
        &self,
        read: &[&Path],
        written: Option<&'a Path>,
    ) -> Result<Encryption<'a>, Failure> {
        // A plaintext snapshot stays readable wherever it was saved.
        let is_encrypted = |path: &&Path| match path.is_file() {
            true => encryption::is_encrypted_file(path),
            false => encryption::directory_of(path).is_some(),
        };
        let read: Vec<&Path> = read.iter().copied().filter(is_encrypted).collect();
        if let Some(file) = read.iter().find(|path| encryption::directory_of(path).is_none()) {
            return Err(Failure::usage(format!(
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
        let masters = masters.map_err(|error| Failure::usage(error.to_string()))?;
        unlock(&masters, &read, written).map_err(|error| Failure::of_recovery(error.into()))?;
        Ok(Encryption(written.map(|dir| (dir, masters))))
    }

    /// Unlocks one file or data directory, if it is encrypted. Takes no lock, so its node may be running.
    pub(in crate::cli) fn unlock_existing(&self, path: &Path) -> Result<(), Failure> {
        drop(self.unlock(&[path], None)?);
        if path.join(KEYRING).is_file() && encryption::keyring_of(path).is_none() {
            return Err(key_missing(path));
        }
        Ok(())
    }
}

/// The directory to encrypt and its master keys, if a key was given.
#[must_use = "a new directory is written in plaintext unless `begin` is called"]
pub(in crate::cli) struct Encryption<'a>(Option<(&'a Path, MasterKeys)>);

impl Encryption<'_> {
    /// Says whether a new directory will be encrypted, before the operator confirms.
    pub(in crate::cli) fn notice(&self) -> &'static str {
        match self.0 {
            Some(_) => "Encryption at rest: the new directory will be encrypted.\n",
            None => {
                "Encryption at rest: the new directory will NOT be encrypted, and a node that has a key will refuse it. To \
                 encrypt it, give --encryption-key-from or --config.\n"
            }
        }
    }

    /// Creates the new directory's keyring. Call this after the operator has confirmed and the directory is locked.
    pub(in crate::cli) fn begin(self) -> Result<(), Failure> {
        let Some((dir, masters)) = self.0 else { return Ok(()) };
        node::unlock_held(dir, &masters).map(drop).map_err(|error| Failure::of_recovery(error.into()))
    }
}

fn key_missing(path: &Path) -> Failure {
    Failure::usage(format!("{} is encrypted; {GIVE_KEY}", path.display()))
}

fn unlock(masters: &MasterKeys, read: &[&Path], written: Option<&Path>) -> Result<(), DirectoryError> {
    written.map(node::check_encryptable).transpose()?;
    let begun = written.filter(|dir| dir.join(KEYRING).is_file());
    for dir in read.iter().copied().chain(begun).filter_map(encryption::directory_of) {
        encryption::unlock(&dir, Keyring::open(&dir, masters)?);
    }
    Ok(())
}
