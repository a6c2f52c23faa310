//! What a node does if its `--data-dir` is etcd's: it uses the migrated data there, or refuses to start.
//!
//! Only [`retire`] changes the disk.

use std::path::{Path, PathBuf};

use super::Failure;
use crate::config::{Addresses, InitialCluster, InvalidValue, NodeSettings};
use crate::migrate::cluster::EtcdDirectory;
use crate::node::EtcdOrigin;
use crate::types::HostPort;

/// In etcd mode: points the settings to the migrated data, if there is any. `wal_dir` is etcd's flag. `restored`
/// describes a directory that will be adopted before the node starts.
pub(super) fn adjust_settings(
    settings: &mut NodeSettings,
    wal_dir: Option<&Path>,
    restored: Option<&EtcdOrigin>,
) -> Result<(), Failure> {
    let Some(data_dir) = settings.data_dir.clone() else { return Ok(()) };
    let directory = EtcdDirectory(&data_dir);
    let (origin, migrated) = (restored.cloned().or(directory.origin()?), directory.migrated());
    if restored.is_none() {
        check_etcd_data(directory, origin.as_ref(), wal_dir)?;
    }
    if has_node(&data_dir) || !(origin.is_some() || has_node(&migrated) || directory.marker().exists()) {
        return Ok(());
    }
    let is_lost = !has_node(&migrated) && origin.is_none() && !migrated.join("members").exists();
    settings.data_dir = Some(migrated);
    // These flags date from when the member was added to etcd. kubeadm's first member lists only itself, and would
    // bootstrap a second cluster if it lost its data.
    let invalid = |error: InvalidValue| Failure::usage(format!("the members in {}: {error}", data_dir.display()));
    if let Some(origin) = origin.as_ref().filter(|origin| origin.has_replaced_name()) {
        settings.name = Some(origin.me.member.name.parse().map_err(invalid)?);
    }
    let known = origin.iter().flat_map(EtcdOrigin::others).map(|other| other.member.peer_addr.clone());
    join_instead_of_bootstrap(settings, known.collect()).map_err(invalid)?;
    if is_lost && settings.join.is_none() {
        return Err(Failure::usage(lost_node(directory)));
    }
    // The node then joins in the role that the cluster lists.
    settings.learner = None;
    Ok(())
}

/// Replaces the list of initial members with a join through the other listed members, and through `others`. The node
/// then never bootstraps a cluster, and joins only one that lists it.
fn join_instead_of_bootstrap(settings: &mut NodeSettings, mut others: Vec<String>) -> Result<(), InvalidValue> {
    others.extend(settings.join.iter().flat_map(Addresses::all).map(ToString::to_string));
    if let Some(listed) = settings.initial_cluster.take() {
        let members = listed.members().iter().filter(|member| Some(&member.name) != settings.name.as_ref());
        let members = members.filter(|member| Some(&member.peer_addr) != settings.advertise_peer_addr.as_ref());
        others.extend(members.map(|member| member.peer_addr.to_string()));
    }
    others.sort();
    others.dedup();
    if !others.is_empty() {
        settings.join = Some(others.join(",").parse()?);
    }
    settings.replaces = settings.name.clone().filter(|_| settings.join.is_some());
    Ok(())
}

/// etcd ignores `--initial-cluster` once it has data, so the list may lack the member's present name or address.
/// It then only gives the addresses for a rejoin. Call it only for a node that has data.
pub(super) fn ignore_outdated_list(settings: &mut NodeSettings, moved_to: Option<HostPort>) -> Result<(), Failure> {
    let lacks_name = |listed: &InitialCluster| settings.name.as_ref().is_none_or(|name| listed.find(name).is_none());
    if settings.initial_cluster.as_ref().is_some_and(|listed| moved_to.is_some() || lacks_name(listed)) {
        join_instead_of_bootstrap(settings, Vec::new())
            .map_err(|error| Failure::usage(format!("--initial-cluster: {error}")))?;
    }
    settings.advertise_peer_addr = moved_to.or(settings.advertise_peer_addr.take());
    Ok(())
}

/// For `serve`: refuses etcd's directory, and migrated data that etcd has outdated.
pub(super) fn refuse_etcd_directory(data_dir: &Path) -> Result<(), Failure> {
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
        return Err(Failure::usage(format!(
            "{} was migrated from etcd; start 'quorate etcd' with etcd's flags, or give --data-dir {}",
            data_dir.display(),
            quoted(&directory.migrated())
        )));
    }
    check_etcd_data(directory, None, None)
}

/// For commands on a node's files: they also take etcd's `--data-dir`, if the node's data is in a folder there.
pub(super) fn node_directory(data_dir: &Path) -> PathBuf {
    let migrated = EtcdDirectory(data_dir).migrated();
    if !has_node(data_dir) && migrated.join("etcd-origin").exists() { migrated } else { data_dir.to_owned() }
}

/// Retires etcd in a migrated directory, unless it may have writes that the migration did not see.
pub(super) fn retire(directory: EtcdDirectory<'_>, wal_dir: Option<&Path>) -> Result<(), Failure> {
    let _stopped = directory.keep_stopped()?;
    check_etcd_data(directory, directory.origin()?.as_ref(), wal_dir)?;
    Ok(directory.retire()?)
}

fn lost_node(directory: EtcdDirectory<'_>) -> String {
    format!(
        "{} was migrated from etcd, but the node's data in {} is missing. {}",
        directory.0.display(),
        directory.migrated().display(),
        EtcdDirectory::REJOIN
    )
}

pub(super) fn has_node(dir: &Path) -> bool {
    dir.join("identity").exists()
}

/// Fails if etcd has data in the directory that the migration did not see.
fn check_etcd_data(
    directory: EtcdDirectory<'_>,
    origin: Option<&EtcdOrigin>,
    wal_dir: Option<&Path>,
) -> Result<(), Failure> {
    if !directory.has_etcd_data() {
        let had_node =
            origin.is_some() || directory.marker().exists() || has_node(directory.0) || has_node(&directory.migrated());
        if !had_node && directory.retired().exists() {
            return Err(Failure::usage(format!(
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
    let (dir, etcd, ours) = (directory.0.display(), quoted(&directory.etcd_files()), quoted(&directory.migrated()));
    let marker = quoted(&directory.marker());
    Err(Failure::usage(match origin {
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

/// A path as one word for a shell.
pub(super) fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|character| character.is_alphanumeric() || "/._-".contains(character));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
