//! `operator/cluster.json`: a cluster's name, the clusters that share its CA, and the rotation in progress.
//!
//! Release 0.3.0 wrote no such file. The name is then that in the CA's certificate.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::files::{self, usage};
use crate::cli::Failure;

const STATE: &str = "cluster.json";

/// What a rotation replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum KeyKind {
    /// The certificate authority, in three rounds
    Ca,
    /// Each node's key for encryption at rest, in two rounds
    DataKey,
    /// The archive's key, in one round
    BackupKey,
}

impl KeyKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Ca => "ca",
            Self::DataKey => "data-key",
            Self::BackupKey => "backup-key",
        }
    }

    pub(super) fn rounds(self) -> u8 {
        match self {
            Self::Ca => 3,
            Self::DataKey => 2,
            Self::BackupKey => 1,
        }
    }
}

/// A rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rotation {
    pub(super) kind: KeyKind,
    /// The round that the folders have, from 1.
    pub(super) round: u8,
    /// The members that were seen to run the previous round.
    pub(super) confirmed: Vec<String>,
}

/// Another cluster with the same CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    pub(super) name: String,
    /// Relative if the two directories are side by side, so that they can be moved together.
    dir: PathBuf,
}

impl Link {
    /// The link from the cluster in `from` to the one in `to`. Both directories must exist.
    pub(super) fn new(name: &str, from: &Path, to: &Path) -> Result<Self, Failure> {
        let from = files::absolute(from)?;
        let to = files::absolute(to)?;
        let beside = to.file_name().filter(|_| from.parent() == to.parent()).map(|name| Path::new("..").join(name));
        Ok(Self { name: name.to_owned(), dir: beside.unwrap_or(to) })
    }

    /// The other cluster's directory, by a short path if there is one.
    pub(super) fn dir(&self, from: &Path) -> PathBuf {
        let exact = from.join(&self.dir);
        let short = self.dir.file_name().map(|name| from.with_file_name(name));
        let target = exact.canonicalize().ok();
        short.filter(|short| target.is_some() && short.canonicalize().ok() == target).unwrap_or(exact)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct State {
    pub(super) name: String,
    /// The cluster that this one is a standby of. A switchover does not change it.
    pub(super) primary: Option<Link>,
    pub(super) standbys: Vec<Link>,
    pub(super) rotation: Option<Rotation>,
}

impl State {
    /// Reads the state in an operator's folder; `None` if there is none.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(STATE);
        if !path.exists() {
            return Ok(None);
        }
        let invalid =
            |error: serde_json::Error| usage(format!("{}: {error}; restore it from your copy", path.display()));
        serde_json::from_str(&files::read_text(&path)?).map(Some).map_err(invalid)
    }

    pub(super) fn write(&self, folder: &Path) -> Result<(), Failure> {
        files::write(&folder.join(STATE), serde_json::to_string_pretty(self).map_err(usage)? + "\n")
    }

    pub(super) fn links(&self) -> impl Iterator<Item = &Link> {
        self.primary.iter().chain(&self.standbys)
    }

    pub(super) fn is_linked(&self) -> bool {
        self.links().next().is_some()
    }

    pub(super) fn rotates(&self, kind: KeyKind) -> bool {
        self.rotation.as_ref().is_some_and(|rotation| rotation.kind == kind)
    }
}
