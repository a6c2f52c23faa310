//! Keeps an upgrade from locking out the clients of a cluster that was open before protected mode existed.
//!
//! The first upgraded node refuses to start instead, until the operator has chosen.

use super::start_error::StartError;
use crate::node::access::AccessPolicy;
use crate::node::datadir::directory::{Directory, Identity};
use crate::raft::{self, RaftNode};

fn is_at_risk(directory: &Directory, access: &AccessPolicy) -> bool {
    access.is_undecided && !directory.knows_protected_mode()
}

/// The check of a start. Raft is open, and no client has been served yet.
pub(in crate::node) fn check_running(
    directory: &Directory,
    access: &AccessPolicy,
    identity: &Identity,
    raft: &RaftNode,
) -> Result<(), StartError> {
    if directory.knows_protected_mode() || access.allows_anonymous || raft.integrity().is_out_of_service() {
        return Ok(());
    }
    if is_at_risk(directory, access) && !raft.may_have_auth() {
        return Err(StartError::WouldLockOut);
    }
    if let Err(error) = directory.mark_protected_mode(identity) {
        tracing::warn!(%error, "can't record protected mode in the data directory; the next start tries again");
    }
    Ok(())
}

/// The check of `quorate config check`, which reads the files of a node that may be running. Returns a warning if they
/// can't be read.
pub(super) fn check_files(directory: &Directory, access: &AccessPolicy) -> Result<Option<String>, StartError> {
    if !is_at_risk(directory, access) {
        return Ok(None);
    }
    match raft::stored_auth_status(directory.path()) {
        Ok(true) => Ok(None),
        Ok(false) => Err(StartError::WouldLockOut),
        Err(error) => Ok(Some(format!(
            "can't find out whether authentication is enabled: {error}. If it is not, the node needs --allow-anonymous"
        ))),
    }
}
