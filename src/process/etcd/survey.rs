//! Reads what etcd's `--data-dir` holds, and finds the node's directory in it. Changes nothing.

use std::path::{Path, PathBuf};

use super::data::{check_etcd_data, has_node};
use crate::config::{InvalidValue, Name};
use crate::host::data_files::MEMBERS;
use crate::migrate::cluster::EtcdDirectory;
use crate::node::{EtcdOrigin, requested_join};
use crate::recovery::Error;

/// Whose data the directory has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Data {
    /// No identity.
    #[default]
    Empty,
    /// A node's identity.
    Node,
    /// The node's data is in the folder `quorate`, or will be there after the adoption of a restored snapshot.
    Migrated,
    /// Nothing is left of that folder.
    LostMigrated,
}

/// What is known about etcd's `--data-dir`.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) data: Data,
    /// The node's directory.
    pub(super) data_dir: PathBuf,
    /// Whether the node has ever been a member.
    pub(super) has_members_file: bool,
    /// Whether the operator has requested that the node joins a cluster.
    pub(super) has_join_request: bool,
    /// The name that the migration has given to the member, if etcd's was not valid.
    pub(super) name: Option<Name>,
    /// The peer addresses of the other members at the time of the migration.
    pub(super) migrated_members: Vec<String>,
}

impl Facts {
    /// The facts of a node's own directory.
    pub(super) fn of_node(data_dir: &Path) -> Self {
        Self {
            data: if has_node(data_dir) { Data::Node } else { Data::Empty },
            data_dir: data_dir.to_owned(),
            has_members_file: MEMBERS.at(data_dir).exists(),
            has_join_request: requested_join(data_dir).is_some(),
            name: None,
            migrated_members: Vec::new(),
        }
    }

    /// Fails if etcd has data that no migration has seen. `wal_dir` is etcd's flag. `restored` describes a directory
    /// that will be adopted before the node starts.
    pub(super) fn survey(dir: &Path, wal_dir: Option<&Path>, restored: Option<&EtcdOrigin>) -> Result<Self, Error> {
        let directory = EtcdDirectory(dir);
        let origin = restored.cloned().or(directory.origin()?);
        if restored.is_none() {
            check_etcd_data(directory, origin.as_ref(), wal_dir)?;
        }
        let migrated = Self::of_node(&directory.migrated());
        let has_copy = origin.is_some() || migrated.data == Data::Node;
        if has_node(dir) || !(has_copy || directory.marker().exists()) {
            return Ok(Self::of_node(dir));
        }
        let invalid = |error: InvalidValue| Error::usage(format!("the members in {}: {error}", dir.display()));
        let renamed = origin.as_ref().filter(|origin| origin.has_replaced_name());
        let others = origin.iter().flat_map(EtcdOrigin::others);
        Ok(Self {
            data: if has_copy || migrated.has_members_file { Data::Migrated } else { Data::LostMigrated },
            name: renamed.map(|origin| origin.me.member.name.parse::<Name>()).transpose().map_err(invalid)?,
            migrated_members: others.map(|other| other.member.peer_addr.clone()).collect(),
            ..migrated
        })
    }

    pub(super) fn is_migrated(&self) -> bool {
        matches!(self.data, Data::Migrated | Data::LostMigrated)
    }
}
