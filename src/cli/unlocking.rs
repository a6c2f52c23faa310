//! `--encryption-key-from` of the commands that work on the directory of a stopped node.
//!
//! Guarantees: a command that only looks makes no keyring. Leaves out: `serve`, whose key is a setting (`config`).

use std::path::Path;

use super::{Failure, recover};
use crate::config::KeyFrom;
use crate::encryption::{self, Keyring, MasterKeys};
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
    pub(super) fn unlock(&self, read: &[&Path], written: Option<&Path>) -> Result<(), Failure> {
        let Some(KeyFrom(source)) = &self.encryption_key_from else { return Ok(()) };
        let masters = written.map_or_else(|| source.read(), |dir| source.read_for(dir));
        let masters = masters.map_err(|error| Failure::usage(error.to_string()))?;
        unlock(&masters, read, written).map_err(|error| recover::failure(error.into()))
    }
}

fn unlock(masters: &MasterKeys, read: &[&Path], written: Option<&Path>) -> Result<(), DirectoryError> {
    for dir in read.iter().copied().filter_map(encryption::directory_of) {
        encryption::unlock(&dir, Keyring::open(&dir, masters)?);
    }
    written.map_or(Ok(()), |dir| node::unlock_to_restore(dir, masters).map(drop))
}
