//! Checks that an archive can be restored: its private keys, a verification, and a drill.
//!
//! The archive only gains a report. A report that can't be stored causes a note, not a failure.

mod disk_space;
pub(crate) mod drill;
pub(crate) mod keys;
mod trial_node;
mod verify;

use std::path::PathBuf;

use super::observer::Observer;
use crate::backup::format::report::{self, StoredReport};
use crate::backup::store::repository::Repository;
use crate::types::ClusterId;

/// One cluster's archive, and how it is checked.
pub(crate) struct ArchiveCheck<'a> {
    pub(crate) repository: Repository,
    pub(crate) cluster: ClusterId,
    pub(crate) identity_files: &'a [PathBuf],
    /// The parent of the temporary directory.
    pub(crate) scratch: Option<&'a PathBuf>,
    pub(crate) stores_report: bool,
    pub(crate) observer: &'a dyn Observer,
}

impl ArchiveCheck<'_> {
    async fn store_report(&self, report: &StoredReport) {
        if self.stores_report
            && let Err(error) = report::write(&self.repository, self.cluster, report).await
        {
            self.observer.note(&format!("can't store the verification report: {error}"));
        }
    }
}
