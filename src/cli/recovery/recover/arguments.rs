//! The flags of `recover` that choose and open archives.

use crate::backup::target::Options;
use crate::cli::Failure;
use crate::cli::support::repository::{KeyArgs, StoreArgs};
use crate::recovery::{self, ArchiveAccess};

#[derive(Debug, Default, clap::Args)]
pub(in crate::cli) struct ArchiveArgs {
    /// Also compare with this repository, and continue from it if it is newer; can be repeated
    #[arg(long, value_name = "URL")]
    archive: Vec<String>,
    /// Do not continue from this backup target, and lose the writes that only it has; can be repeated
    #[arg(long, value_name = "NAME")]
    ignore_archive: Vec<String>,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
}

impl ArchiveArgs {
    /// The flags of `restore`, which continues a snapshot file from no archive.
    pub(in crate::cli) fn of(keys: KeyArgs, store: StoreArgs) -> Self {
        Self { keys, store, ..Self::default() }
    }

    pub(super) fn store_options(&self) -> Result<Options, Failure> {
        Ok(recovery::check_options(self.store.options()?)?)
    }

    /// Reads the files with keys and credentials.
    pub(super) fn access(&self) -> Result<ArchiveAccess, Failure> {
        Ok(ArchiveAccess {
            given: self.archive.clone(),
            ignored: self.ignore_archive.clone(),
            identities: self.keys.identities()?,
            options: self.store_options()?,
        })
    }
}
