//! `--encryption-key-from` of the commands that work on the directory of a stopped node.
//!
//! Guarantees: a command that only looks, or is declined, makes no keyring. Leaves out: `serve`, whose key is a setting (`config`).

use std::path::Path;

use super::{Failure, recover};
use crate::config::KeyFrom;
use crate::encryption::{self, KEYRING, Keyring, MasterKeys};
use crate::node::{self, DirectoryError};

#[derive(Debug, clap::Args)]
pub(super) struct EncryptionArg {
    /// Where the key of an encrypted data directory comes from: FILE, env:NAME or command:LINE; a new one is encrypted with it
    #[arg(long, env = "QUORATE_ENCRYPTION_KEY_FROM", hide_env_values = true, value_name = "SOURCE")]
    encryption_key_from: Option<KeyFrom>,
}

impl EncryptionArg {
    pub(super) fn is_given(&self) -> bool {
        self.encryption_key_from.is_some()
    }

    /// Unlocks the encrypted directories that hold what is `read`, and the one that is `written`.
    pub(super) fn unlock<'a>(&self, read: &[&Path], written: Option<&'a Path>) -> Result<Encryption<'a>, Failure> {
        let Some(KeyFrom(source)) = &self.encryption_key_from else { return Ok(Encryption(None)) };
        let masters = written.map_or_else(|| source.read(), |dir| source.read_for(dir));
        let masters = masters.map_err(|error| Failure::usage(error.to_string()))?;
        unlock(&masters, read, written).map_err(|error| recover::failure(error.into()))?;
        Ok(Encryption(written.map(|dir| (dir, masters))))
    }
}

/// The directory that is to be written with a key, if there is one.
#[must_use = "a new directory is written in the clear until this is begun"]
pub(super) struct Encryption<'a>(Option<(&'a Path, MasterKeys)>);

impl Encryption<'_> {
    /// Gives a new directory its keyring: once the command is confirmed, and holds the lock.
    pub(super) fn begin(self) -> Result<(), Failure> {
        let Some((dir, masters)) = self.0 else { return Ok(()) };
        node::unlock_held(dir, &masters).map(drop).map_err(|error| recover::failure(error.into()))
    }
}

fn unlock(masters: &MasterKeys, read: &[&Path], written: Option<&Path>) -> Result<(), DirectoryError> {
    written.map(node::check_encryptable).transpose()?;
    let begun = written.filter(|dir| dir.join(KEYRING).is_file());
    for dir in read.iter().copied().chain(begun).filter_map(encryption::directory_of) {
        encryption::unlock(&dir, Keyring::open(&dir, masters)?);
    }
    Ok(())
}
