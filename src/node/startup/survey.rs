//! Reads what a data directory holds, and keeps what the later steps of a start find out about it.

use std::path::Path;

use super::plan::{Data, Facts, LastMembership, Refusal};
use super::start_error::StartError;
use crate::node::datadir::advertised::is_renamed;
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::requests::JoinRequest;
use crate::node::datadir::{files, swap};
use crate::node::lifecycle::bootstrap::BootstrapError;
use crate::node::lifecycle::config::NodeConfig;
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::types::{ClusterId, Member};

/// The contents of a data directory. The default is an empty one.
#[derive(Default)]
pub(in crate::node) struct Survey {
    pub(super) data: Data,
    /// Set if the data is intact or renamed.
    pub(super) identity: Option<Identity>,
    /// Why the data can't be used.
    problem: Option<StartError>,
    pub(super) last_members: Option<LastMembers>,
    pub(super) unchosen_copy: Option<EtcdOrigin>,
    pub(super) join_request: Option<JoinRequest>,
    pub(super) is_confirmed: bool,
}

impl Survey {
    /// Reads a few small files, and changes nothing. With `may_rename`, the member's name follows its settings.
    ///
    /// Fails if the directory can't be read for another reason than corruption.
    pub(super) fn take(directory: &Directory, member: &Member, may_rename: bool) -> Result<Self, DirectoryError> {
        let dir = directory.path();
        let read = match directory.identity(&member.name) {
            Err(DirectoryError::OtherName { found, .. }) if may_rename && is_renamed(dir, member) => {
                directory.identity(&found)
            }
            read => read,
        };
        let mut survey = Self::default();
        match read {
            Ok(None) => {}
            Ok(Some(identity)) => {
                survey.data = if identity.name == member.name { Data::Intact(identity.cluster) } else { Data::Renamed };
                survey.identity = Some(identity);
            }
            Err(error) => {
                survey.data = match error {
                    DirectoryError::OtherName { .. } => Data::OtherName,
                    DirectoryError::Restoring { .. } => Data::Restoring,
                    DirectoryError::Exchanging { .. } => Data::Swapping,
                    _ if error.is_damage() => Data::Lost,
                    _ => return Err(error),
                };
                survey.problem = Some(error.into());
            }
        }
        survey.last_members = LastMembers::read(dir);
        survey.unchosen_copy = EtcdOrigin::read(dir)?.filter(|origin| origin.choice.is_none());
        survey.join_request = JoinRequest::read(dir)?;
        Ok(survey)
    }

    pub(super) fn facts(&self) -> Facts {
        let last_membership = match &self.last_members {
            None => LastMembership::Unknown,
            Some(last) if last.peer_addrs.is_empty() => LastMembership::Alone,
            Some(_) => LastMembership::WithOthers,
        };
        Facts {
            data: self.data,
            last_membership,
            has_unchosen_copy: self.unchosen_copy.is_some(),
            requested: self.join_request.as_ref().map(|request| request.cluster),
            is_confirmed: self.is_confirmed,
        }
    }

    /// Records the identity that a step has left in the directory.
    pub(super) fn note_identity(&mut self, identity: Option<Identity>) {
        self.data = identity.as_ref().map_or(Data::Discarded, |identity| Data::Intact(identity.cluster));
        self.identity = identity;
        self.problem = None;
    }

    /// Records that the node must not run under its old id, and the error that shows it.
    pub(super) fn note_loss(&mut self, error: Option<StartError>) {
        self.data = Data::Lost;
        self.identity = None;
        self.problem = error;
    }

    /// Writes the member's new name into its identity.
    pub(super) fn rename(&mut self, directory: &Directory, name: &str) -> Result<(), DirectoryError> {
        let mut identity = self.identity.take();
        if let Some(identity) = &mut identity {
            let old_name = std::mem::replace(&mut identity.name, name.to_owned());
            directory.write_identity(identity)?;
            tracing::info!(from = old_name, to = name, "renaming this member");
        }
        self.note_identity(identity);
        Ok(())
    }

    /// Why the data can't be used. Without an error, only the file with the other members' addresses is left.
    pub(super) fn take_problem(&mut self, config: &NodeConfig) -> StartError {
        let cluster = self.last_members.as_ref().map_or(ClusterId::ZERO, |last| last.cluster);
        let wiped = || StartError::Forming(BootstrapError::Wiped { name: config.member.name.clone(), cluster });
        self.problem.take().unwrap_or_else(wiped)
    }

    pub(super) fn refuse(&mut self, refusal: Refusal, config: &NodeConfig) -> StartError {
        match refusal {
            Refusal::Directory => self.take_problem(config),
            Refusal::NoIdentity => StartError::NoIdentity(config.data_dir.clone()),
            Refusal::RejoinDisabled => StartError::rejoin_disabled(self.take_problem(config)),
        }
    }
}

/// The member that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredMember {
    pub(crate) name: String,
    pub(crate) cluster: ClusterId,
    /// The cluster from which its own was recovered or restored. Zero means an etcd.
    pub(crate) parent: Option<ClusterId>,
    /// The last known addresses of the other members. After a recovery, they are those of the old cluster until the
    /// node has started.
    pub(crate) peer_addrs: Vec<String>,
}

/// Reads the identity in a data directory, whose keyring the caller has unlocked. Takes no lock, changes nothing, and
/// does not look at the log.
///
/// Returns `None` for a missing or empty directory, and while a swap is unfinished. A corrupt identity, or data without
/// one, is an error with [`DirectoryError::is_damage`].
pub(crate) fn peek_member(data_dir: &Path) -> Result<Option<StoredMember>, DirectoryError> {
    if !files::exists(data_dir)? || swap::unfinished(data_dir)?.is_some() {
        return Ok(None);
    }
    let directory = Directory::unlocked(data_dir)?;
    Ok(directory.stored_identity()?.map(|identity| StoredMember {
        name: identity.name,
        cluster: identity.cluster,
        parent: directory.lineage().parent,
        peer_addrs: LastMembers::read(data_dir).map(|last| last.peer_addrs).unwrap_or_default(),
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::node::datadir::lineage::Lineage;
    use crate::state::Level;
    use crate::types::NodeId;

    #[test]
    fn a_member_is_read_beside_a_running_node_but_not_during_a_swap() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("n1");
        assert_eq!(peek_member(&dir).unwrap(), None);
        assert!(!dir.exists() && !swap::has_unfinished_swap(&dir));
        let running = Directory::open(&dir).unwrap();
        assert_eq!(peek_member(&dir).unwrap(), None);

        let identity = Identity { cluster: ClusterId::new(8), id: NodeId::new(1), name: "n1".into(), has_log: true };
        running.write_new_identity(&identity, Level::FIRST, Lineage::restored(ClusterId::new(7), None)).unwrap();
        let peer_addrs = vec!["h2:1".to_owned()];
        LastMembers { cluster: identity.cluster, me: identity.id, peer_addrs: peer_addrs.clone() }.write(&dir).unwrap();
        let expected =
            StoredMember { name: "n1".into(), cluster: identity.cluster, parent: Some(ClusterId::new(7)), peer_addrs };
        assert_eq!(peek_member(&dir).unwrap(), Some(expected));

        fs::write(dir.join("identity"), "QIDN?").unwrap();
        assert!(peek_member(&dir).unwrap_err().is_damage());
        fs::create_dir(dir.join("recovery-1")).unwrap();
        assert_eq!(peek_member(&dir).unwrap(), None);
        assert!(swap::has_unfinished_swap(&dir));
    }
}
