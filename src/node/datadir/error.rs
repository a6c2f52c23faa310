//! The error of all operations on a data directory.

use std::io;
use std::path::PathBuf;

use crate::codec::framed::FrameError;
use crate::encryption::KeyringError;
use crate::host::io_fault;
use crate::types::NodeId;

/// Why a directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// A file system operation failed.
    #[error("can't {action} {path}: {source}{}", ownership_hint(.source))]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// Another process holds the directory's lock.
    #[error("{0} is in use by another process; stop that one, or name another directory with --data-dir")]
    InUse(PathBuf),
    /// The identity file is corrupt, or was written by a newer release.
    #[error("{path}: {source}")]
    Identity {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: FrameError,
    },
    /// The directory is encrypted, and was not unlocked.
    #[error("{0} is encrypted; give its key with --encryption-key-from")]
    Encrypted(PathBuf),
    /// An encryption key was given, but the directory has data and no keyring.
    #[error(
        "{0} holds data and no keyring: it is not encrypted, or has lost that file. Encryption can only be enabled on \
         an empty directory: move this one away and let the node rejoin, or omit --encryption-key-from"
    )]
    NoKeyring(PathBuf),
    /// Its keyring can't be used.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// The directory belongs to a node with another name.
    #[error("{path} belongs to node {found}, not {expected}; give --name {found}, or another --data-dir")]
    OtherName {
        /// The directory.
        path: PathBuf,
        /// The name that was given.
        expected: String,
        /// The name in the identity.
        found: String,
    },
    /// There is an identity, but its log is gone.
    #[error("{path} has lost its log, and with it the node's votes: node {id} may not run again under its old id")]
    LogGone {
        /// The directory.
        path: PathBuf,
        /// The node.
        id: NodeId,
    },
    /// There is a log or state, but no identity.
    #[error("{0} holds data but no identity file")]
    NoIdentity(PathBuf),
    /// `quorate recover` or `quorate restore` was interrupted while it swapped the contents.
    #[error(
        "{path} holds a recovery or restore that was not finished; run 'quorate recover --data-dir {path} --as-new-cluster' \
         again, or the same 'quorate restore'"
    )]
    Exchanging {
        /// The directory.
        path: PathBuf,
    },
    /// `quorate restore` was interrupted before the restored data was complete.
    #[error(
        "{path} holds a restore that was not finished; run the same 'quorate restore' again to resume it, or remove \
         the directory; after an interrupted 'quorate migrate', run that again"
    )]
    Restoring {
        /// The directory.
        path: PathBuf,
    },
}

fn ownership_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; run this as the node's user; if root has left files there, give them to that user with 'chown -R'"
        }
        _ => "",
    }
}

impl DirectoryError {
    /// Whether the error means corrupt or missing data, as opposed to a wrong setting or environment.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Identity { source, .. } | Self::Keyring(KeyringError::Frame(_, source)) => {
                !matches!(source, FrameError::Newer { .. })
            }
            Self::LogGone { .. } | Self::NoIdentity(_) => true,
            Self::Io { action: "read", source, .. } => io_fault::is_unreadable(source),
            Self::Io { .. }
            | Self::InUse(_)
            | Self::Encrypted(_)
            | Self::NoKeyring(_)
            | Self::Keyring(_)
            | Self::OtherName { .. }
            | Self::Exchanging { .. }
            | Self::Restoring { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denied_access_suggests_changing_the_owner() {
        let message = |kind: io::ErrorKind| {
            DirectoryError::Io { action: "lock", path: "d".into(), source: kind.into() }.to_string()
        };
        assert!(message(io::ErrorKind::PermissionDenied).contains("chown -R"));
        assert!(!message(io::ErrorKind::StorageFull).contains("chown"));
    }
}
