//! Makes each member's folder match the operator's folder.
//!
//! A folder's `version` rises with every change, so that `install.sh` can refuse an older copy. The files are written
//! in an order that lets the next run complete an interrupted one. A folder that gets another CA file or data key also
//! gets a new certificate: a node that presents it has installed the rest.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::json;
use toml::Table;

use super::cluster::{Cluster, KeyKind, MARKER, Member, ORIGINS};
use super::files::{self, CA, CERTIFICATE, CONFIG, DATA_KEY, KEY, NewFolders, SYNC_FILES, usage};
use super::stores;
use crate::cli::Failure;
use crate::cli::access::tls::CERTIFICATE_DAYS;
use crate::config::{NodeSettings, ResolvedConfig};
use crate::encryption::MasterKeys;
use crate::tls::{self, PeerIdentity};
use crate::types::Name;

const VERSION: &str = "version";

/// A copy of a node's configuration from before `init` first rewrote it.
const ORIGINAL_CONFIG: &str = "quorate.toml.orig";

/// The operator's file with the data keys that rotations have removed. Copies of a data directory still need them.
pub(super) const RETIRED_KEYS: &str = "retired-data.keys";

/// The settings that `common.toml` can't have.
const PER_NODE: [&str; 8] = [
    "name",
    "client_addr",
    "peer_addr",
    "client_listen",
    "peer_listen",
    "advertise_client_url",
    "advertise_peer_addr",
    "replaces",
];

/// What is renewed in every folder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    Nothing,
    Certificates,
    DataKeys,
}

/// What an update has changed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) folders: BTreeSet<PathBuf>,
    /// The keys of the settings that differ on a member that had a folder.
    pub(super) settings: BTreeSet<String>,
}

/// Files by their path in a node's folder, in the order in which they are written.
type Contents = Vec<(PathBuf, Vec<u8>)>;

/// Checks the configuration of every member. Changes nothing.
pub(super) fn check(cluster: &Cluster) -> Result<(), Failure> {
    if let Some(key) = PER_NODE.into_iter().chain(ORIGINS).find(|key| cluster.common.has(key)) {
        let message =
            format!("--{} is not a common setting; 'quorate init' sets it for each node", key.replace('_', "-"));
        return Err(cluster.common.locate(&message).unwrap_or_else(|| usage(&message)));
    }
    for member in &cluster.members {
        let checked = check_config(&config(cluster, member)?, cluster.state.is_linked());
        checked.map_err(|why| {
            member.own.locate(&why).or_else(|| cluster.common.locate(&why)).unwrap_or_else(|| usage(&why))
        })?;
    }
    stores::check_saved_credentials(cluster)
}

fn check_config(config: &str, shares_ca: bool) -> Result<(), String> {
    let mut settings = NodeSettings::from_toml(config, Path::new(CONFIG)).map_err(|error| error.to_string())?;
    // The nodes have these files and variables, and this machine does not.
    for block in settings.backup.iter_mut().flatten() {
        block.credentials_file = None;
        block.credentials_env = None;
    }
    let tls = ResolvedConfig::resolve(settings).map_err(|error| error.to_string())?.tls;
    let weakenings = [
        ("--tls-peer-identity", tls.peer_identity != PeerIdentity::Name),
        ("--tls-peer-plaintext", tls.peer_plaintext),
        ("--tls-peer-auto", tls.peer_auto),
        ("--tls-optional", tls.optional),
    ];
    match weakenings.into_iter().find(|(_, is_set)| *is_set && shares_ca) {
        Some((flag, _)) => {
            Err(format!("{flag} would let the members of a primary and its standby pass as peers; remove it"))
        }
        None => Ok(()),
    }
}

/// A member's configuration. Its own settings override the common ones. A JSON list of strings is valid TOML.
fn config(cluster: &Cluster, member: &Member) -> Result<String, Failure> {
    let peers: Vec<String> = cluster.members.iter().map(|member| member.node.peer.to_string()).collect();
    let mut common = cluster.common.clone();
    common.set(&format!("backup_declare_allow = {}", json!(stores::allow_list(cluster)?)))?;
    common.retain(|key| !member.own.has(key));
    Ok(format!(
        "{}{MARKER} from operator/common.toml. Put settings for this node alone above.\npeers = {}\n{}",
        member.own.text(),
        json!(peers),
        common.text()
    ))
}

/// Writes the folders of new members, and the changed files of the others.
pub(super) fn update(cluster: &Cluster, renewal: Renewal, changes: &mut Changes) -> Result<(), Failure> {
    check(cluster)?;
    // Prepare all folders first, so that an error changes none.
    let mut prepared = Vec::new();
    for member in &cluster.members {
        let folder = cluster.folder(&member.node);
        let mut contents = contents(cluster, member, renewal)?;
        contents.retain(|(name, content)| !files::has(&folder.join(name), content));
        if !contents.is_empty() {
            contents.insert(0, (PathBuf::from(VERSION), next_version(&folder)?.into_bytes()));
            changes.settings.extend(changed_settings(&folder.join(CONFIG), &config(cluster, member)?));
            prepared.push((member, folder, contents));
        }
    }
    // A new folder comes first. It is the only record of a new member, whose address the others get.
    prepared.sort_by_key(|(_, folder, _)| folder.exists());
    for (member, folder, contents) in prepared {
        let write = |to: &Path| contents.iter().try_for_each(|(name, content)| files::write(&to.join(name), content));
        if folder.exists() {
            keep_original_config(&folder)?;
            if drops_old_keys(cluster, member) {
                retire_keys(cluster, member)?;
            }
            write(&folder)?;
        } else {
            let staging = files::staging(&cluster.dir)?;
            let mut created = NewFolders::default();
            write(staging.path())?;
            created.rename(staging.path(), &folder)?;
            created.keep();
        }
        changes.folders.insert(folder);
    }
    Ok(())
}

/// Release 0.3.0 wrote no marker and never rewrote the file, so it may have edits anywhere.
fn keep_original_config(folder: &Path) -> Result<(), Failure> {
    let file = folder.join(CONFIG);
    if files::read_text(&file)?.contains(MARKER) {
        return Ok(());
    }
    files::write(&folder.join(ORIGINAL_CONFIG), files::read(&file)?)
}

/// The files that a member's folder must have. A certificate that stays is left out.
fn contents(cluster: &Cluster, member: &Member, renewal: Renewal) -> Result<Contents, Failure> {
    let folder = cluster.folder(&member.node);
    let authority = cluster.authority()?;
    let ca = files::read(&cluster.file(CA))?;
    let keys = data_keys(cluster, member, renewal)?;
    let is_linked = cluster.state.is_linked();
    let for_syncs = Path::new(SYNC_FILES);
    let is_current = renewal == Renewal::Nothing
        && files::has(&folder.join(CA), &ca)
        && files::has(&folder.join(DATA_KEY), &keys)
        && authority.has_issued(&folder.join(CERTIFICATE), &folder.join(KEY));
    let mut contents = Contents::new();
    if is_linked && !(is_current && folder.join(SYNC_FILES).join(files::MIRROR_IDENTITY).exists()) {
        let user = files::MIRROR_USER.parse::<Name>().map_err(usage)?;
        let issued = authority.client(&user, CERTIFICATE_DAYS).map_err(usage)?;
        contents.push((for_syncs.join(files::MIRROR_IDENTITY), [issued.certificate, issued.key].concat().into_bytes()));
    }
    if !is_current {
        let hosts = [vec![member.node.host()], tls::hosts_in(&folder.join(CERTIFICATE))].concat();
        let issued = authority.member_of(&cluster.name, member.node.name.clone(), &hosts, CERTIFICATE_DAYS);
        let issued = issued.map_err(usage)?;
        contents.push((KEY.into(), issued.key.into_bytes()));
        contents.push((CERTIFICATE.into(), issued.certificate.into_bytes()));
    }
    if is_linked {
        contents.push((for_syncs.join(files::MIRROR_CA), ca.clone()));
    }
    contents.push((CA.into(), ca));
    contents.push((DATA_KEY.into(), keys));
    contents.extend(shared_files(cluster)?);
    contents.push(("install.sh".into(), include_str!("install.sh").as_bytes().to_vec()));
    contents.push((CONFIG.into(), config(cluster, member)?.into_bytes()));
    Ok(contents)
}

/// The files of the operator's folder that every node gets unchanged.
fn shared_files(cluster: &Cluster) -> Result<Contents, Failure> {
    let mut names = vec![PathBuf::from(files::CREDENTIALS), PathBuf::from(files::WITNESS_CREDENTIALS)];
    if cluster.file(SYNC_FILES).is_dir() {
        let visible = files::list(&cluster.file(SYNC_FILES))?.into_iter().filter(|name| !name.starts_with('.'));
        names.extend(visible.map(|name| Path::new(SYNC_FILES).join(name)));
    }
    let operator = cluster.dir.join(files::OPERATOR);
    names.retain(|name| operator.join(name).is_file());
    names.push(files::SETUP_SECRET.into());
    names.into_iter().map(|name| files::read(&operator.join(&name)).map(|content| (name, content))).collect()
}

/// A member keeps its old keys unless it was seen to use the new one.
fn drops_old_keys(cluster: &Cluster, member: &Member) -> bool {
    let rotation = cluster.state.rotation.as_ref().filter(|rotation| rotation.kind == KeyKind::DataKey);
    rotation.is_some_and(|rotation| rotation.confirmed.iter().any(|name| name == member.node.name.as_str()))
}

/// The content of a member's key file. Its first key is the active one.
fn data_keys(cluster: &Cluster, member: &Member, renewal: Renewal) -> Result<Vec<u8>, Failure> {
    let folder = cluster.folder(&member.node);
    if !folder.exists() {
        return files::random_secret().map(String::into_bytes);
    }
    let file = folder.join(DATA_KEY);
    let present = files::read_text(&file).map_err(|failure| failure.with("copy it back from the node"))?;
    MasterKeys::parse(present.as_bytes()).map_err(|why| usage(format!("{}: {why}", file.display())))?;
    let active = present.split_inclusive('\n').find(|line| MasterKeys::parse(line.as_bytes()).is_ok());
    match active {
        _ if renewal == Renewal::DataKeys => Ok(format!("{}{present}", files::random_secret()?).into_bytes()),
        Some(line) if drops_old_keys(cluster, member) => Ok(line.as_bytes().to_vec()),
        _ => files::read(&file),
    }
}

fn retire_keys(cluster: &Cluster, member: &Member) -> Result<(), Failure> {
    let file = cluster.file(RETIRED_KEYS);
    let mut retired = if file.exists() { files::read_text(&file)? } else { String::new() };
    let keys = files::read_text(&cluster.folder(&member.node).join(DATA_KEY))?;
    for line in keys.lines().filter(|line| MasterKeys::parse(line.as_bytes()).is_ok()).skip(1) {
        if !retired.contains(line) {
            retired.extend([line, " # ", member.node.name.as_str(), "\n"]);
        }
    }
    files::write(&file, retired)
}

/// The fingerprint of the active key in a node's folder.
pub(super) fn key_fingerprint(folder: &Path) -> Result<String, Failure> {
    let keys = MasterKeys::parse(&files::read(&folder.join(DATA_KEY))?).map_err(usage)?;
    // The debug form is the list of fingerprints.
    Ok(format!("{keys:?}").chars().take_while(char::is_ascii_hexdigit).collect())
}

/// Release 0.3.0 wrote no version, which counts as 0.
fn next_version(folder: &Path) -> Result<String, Failure> {
    let file = folder.join(VERSION);
    let text = if file.exists() { files::read_text(&file)? } else { "0".to_owned() };
    let invalid =
        |_| usage(format!("{} is not a number; copy /etc/quorate/version back from the node", file.display()));
    Ok(format!("{}\n", u64::from(text.trim().parse::<u32>().map_err(invalid)?) + 1))
}

fn changed_settings(file: &Path, config: &str) -> Vec<String> {
    let old = files::read_text(file).ok().and_then(|text| text.parse::<Table>().ok());
    let (Some(old), Ok(new)) = (old, config.parse::<Table>()) else { return Vec::new() };
    let differs = |key: &&String| old.get(key.as_str()) != new.get(key.as_str()) && !ORIGINS.contains(&key.as_str());
    old.keys().chain(new.keys()).filter(differs).cloned().collect()
}
