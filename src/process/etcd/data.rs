//! Reads what etcd's `--data-dir` holds, and finds the node's directory in it. Refuses data of etcd that no migration
//! has seen.
//!
//! Only [`retire`] changes the disk.

use std::path::{Path, PathBuf};

use crate::host::data_files::{ETCD_ORIGIN, IDENTITY, MEMBERS};
use crate::migrate::cluster::EtcdDirectory;
use crate::node::{EtcdOrigin, requested_join};
use crate::recovery::Error;
use crate::types::escape::quoted;
use crate::types::{InvalidValue, Name};

/// For `serve`: refuses etcd's directory, and migrated data that etcd has outdated.
pub(crate) fn refuse_etcd_directory(data_dir: &Path) -> Result<(), Error> {
    if let Some(parent) = data_dir.parent().map(EtcdDirectory).filter(|parent| parent.migrated() == data_dir)
        && let Some(origin) = parent.origin()?
    {
        return check_etcd_data(parent, Some(&origin), None);
    }
    let directory = EtcdDirectory(data_dir);
    if has_node(data_dir) {
        return Ok(());
    }
    if directory.origin()?.is_some() {
        return Err(Error::usage(format!(
            "{} was migrated from etcd; start 'quorate etcd' with etcd's flags, or give --data-dir {}",
            data_dir.display(),
            quoted(&directory.migrated())
        )));
    }
    check_etcd_data(directory, None, None)
}

/// For commands on a node's files: they also take etcd's `--data-dir`, if the node's data is in a folder there.
pub(crate) fn node_directory(data_dir: &Path) -> PathBuf {
    let migrated = EtcdDirectory(data_dir).migrated();
    if !has_node(data_dir) && ETCD_ORIGIN.at(&migrated).exists() { migrated } else { data_dir.to_owned() }
}

/// Retires etcd in a migrated directory, unless it may have writes that the migration did not see.
pub(crate) fn retire(directory: EtcdDirectory<'_>, wal_dir: Option<&Path>) -> Result<(), Error> {
    let _stopped = directory.keep_stopped()?;
    check_etcd_data(directory, directory.origin()?.as_ref(), wal_dir)?;
    Ok(directory.retire()?)
}

pub(super) fn lost_node(directory: EtcdDirectory<'_>) -> String {
    format!(
        "{} was migrated from etcd, but the node's data in {} is missing. {}",
        directory.0.display(),
        directory.migrated().display(),
        EtcdDirectory::REJOIN
    )
}

pub(super) fn has_node(dir: &Path) -> bool {
    IDENTITY.at(dir).exists()
}

/// Fails if etcd has data in the directory that the migration did not see.
pub(super) fn check_etcd_data(
    directory: EtcdDirectory<'_>,
    origin: Option<&EtcdOrigin>,
    wal_dir: Option<&Path>,
) -> Result<(), Error> {
    if !directory.has_etcd_data() {
        let had_node =
            origin.is_some() || directory.marker().exists() || has_node(directory.0) || has_node(&directory.migrated());
        if !had_node && directory.retired().exists() {
            return Err(Error::usage(format!(
                "{} has only the retired data of etcd. To use that data, run 'rm -f member && mv member.retired member \
                 && rm proxy' there, and migrate it. To start without it, move member.retired away",
                directory.0.display()
            )));
        }
        return Ok(());
    }
    let wal_flag = wal_dir.map(|dir| format!(" --wal-dir {}", quoted(dir))).unwrap_or_default();
    let migrate = format!(
        "stop etcd on all members, and run this on each of them: quorate migrate --from {}{wal_flag}",
        quoted(directory.0)
    );
    let dir = directory.0.display();
    let etcd = quoted(&directory.etcd_files());
    let ours = quoted(&directory.migrated());
    let marker = quoted(&directory.marker());
    Err(Error::usage(match origin {
        _ if has_node(directory.0) || (origin.is_none() && has_node(&directory.migrated())) => {
            format!("{dir} has data of both etcd and Quorate; to continue with Quorate's data, move {etcd} away")
        }
        None if directory.marker().exists() => {
            format!("{}. To start again from etcd's old data, delete {marker}, {migrate}", lost_node(directory))
        }
        None => format!("{dir} is a data directory of etcd, and was not changed; {migrate}"),
        Some(origin) if !directory.has_changed_since(origin)? => return Ok(()),
        Some(origin) if origin.choice.is_none() => format!("etcd has run in {dir} since the migration; {migrate}"),
        Some(_) => format!(
            "etcd has run in {dir} since the migration, so etcd and Quorate may each have writes that the other lacks. \
             To continue with Quorate's data, move {etcd} away. To continue with etcd's data, move {ours} and {marker} \
             away on all members, {migrate}"
        ),
    }))
}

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
