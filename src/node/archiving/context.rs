//! The dependencies of the tasks that run on an archiver thread.

use std::path::PathBuf;

use super::directories::Directories;
use crate::audit::AuditLog;
use crate::backup::store::target::StoreProvider;
use crate::types::ClusterId;

/// The node's identity and resources, shared by its archiver threads.
#[derive(Clone)]
pub(super) struct ArchiverContext {
    pub(super) cluster: ClusterId,
    /// The name of this node.
    pub(super) name: String,
    /// A temporary directory for verifications.
    pub(super) scratch: PathBuf,
    /// Opens the object stores.
    pub(super) stores: StoreProvider,
    pub(super) directories: Directories,
    /// The node's audit log, if it has one.
    pub(super) audit: Option<AuditLog>,
    /// The memory for each upload or download of a backup; `None` for the default.
    pub(super) buffer_bytes: Option<usize>,
}
