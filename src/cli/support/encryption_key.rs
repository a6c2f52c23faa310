//! The flags for the encryption key of a data directory or a snapshot file.

use std::path::PathBuf;

use crate::config::KeyFrom;
use crate::recovery::files::key::{Encryption, KeyOptions};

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
    pub(in crate::cli) fn options(&self) -> KeyOptions {
        KeyOptions { from: self.encryption_key_from.clone(), config: self.config.clone() }
    }
}

/// Says whether a new directory will be encrypted, before the operator confirms.
pub(in crate::cli) const fn encryption_notice(encryption: &Encryption) -> &'static str {
    if encryption.is_enabled() {
        "Encryption at rest: the new directory will be encrypted.\n"
    } else {
        "Encryption at rest: the new directory will NOT be encrypted, and a node that has a key will refuse it. To \
         encrypt it, give --encryption-key-from or --config.\n"
    }
}
