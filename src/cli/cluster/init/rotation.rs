//! The rounds of a rotation. Every member must run one round before the folders get the next.
//!
//! | kind | rounds |
//! |---|---|
//! | CA | trust both CAs; use certificates from the new one; trust only that |
//! | data key | use a new key, and keep the old; drop the old |
//! | backup key | encrypt to a new key. The operator keeps the old one. |
//!
//! A round is recorded before its files are written, and [`apply`] can be repeated, so an interrupted command loses
//! nothing. A primary and its standbys rotate their CA together, and the primary's record counts.

use toml::Value;

use super::cluster::Cluster;
use super::cluster::{KeyKind, Rotation};
use super::files::{self, BACKUP_KEY, CA, CA_KEY, usage};
use super::folders::{self, Changes, Renewal};
use crate::backup::format::seal::Identities;
use crate::cli::Failure;
use crate::cli::access::tls::CA_DAYS;
use crate::tls::CertificateAuthority;

/// The new CA, during its rotation.
const NEXT_CA: &str = "next-ca.crt";
const NEXT_CA_KEY: &str = "next-ca.key";

/// The clusters that rotate this key together, with their configurations checked. The one that keeps the record comes
/// first.
pub(super) fn participants(cluster: Cluster, kind: KeyKind) -> Result<Vec<Cluster>, Failure> {
    let mut clusters = vec![cluster];
    if kind == KeyKind::Ca {
        if let Some(link) = &clusters[0].state.primary {
            let own = &clusters[0].name;
            let primary = clusters[0].open_linked(link)?;
            if primary.state.standbys.iter().all(|standby| standby.name != own.as_str()) {
                let other = &primary.name;
                return Err(usage(format!("{other} has no standby {own}; run 'quorate init {own} --unlink {other}'")));
            }
            clusters[0] = primary;
        }
        for link in clusters[0].state.standbys.clone() {
            let standby = clusters[0].open_linked(&link)?;
            if standby.state.primary.is_none() {
                let own = &clusters[0].name;
                let other = &standby.name;
                return Err(usage(format!(
                    "{other} is no standby of {own}; run 'quorate init {own} --unlink {other}'"
                )));
            }
            clusters.push(standby);
        }
    }
    clusters.iter().try_for_each(folders::check)?;
    Ok(clusters)
}

/// Begins a rotation. One of this kind that is in progress stays at its round.
pub(super) fn start(clusters: &mut [Cluster], kind: KeyKind, changes: &mut Changes) -> Result<(), Failure> {
    for Cluster { name, state, .. } in clusters.iter() {
        if let Some(other) = state.rotation.as_ref().filter(|rotation| rotation.kind != kind) {
            return Err(usage(format!(
                "{name} is rotating its {}; finish that with 'quorate init {name} --continue'",
                other.kind.as_str()
            )));
        }
    }
    let first = &mut clusters[0];
    if first.state.rotation.is_none() {
        match kind {
            KeyKind::Ca => generate_ca(first)?,
            KeyKind::DataKey => generate_data_keys(first, changes)?,
            KeyKind::BackupKey => generate_backup_key(first)?,
        }
        first.state.rotation = Some(Rotation { kind, round: 1, confirmed: Vec::new() });
        first.save_state()?;
    }
    apply(clusters, kind, changes)
}

/// Moves to the next round, or ends the rotation. `confirmed` are the members that run the present round.
pub(super) fn advance(clusters: &mut [Cluster], confirmed: Vec<String>, changes: &mut Changes) -> Result<(), Failure> {
    let Some(Rotation { kind, round, .. }) = clusters[0].state.rotation.take() else { return Ok(()) };
    clusters[0].state.rotation = (round < kind.rounds()).then(|| Rotation { kind, round: round + 1, confirmed });
    clusters[0].save_state()?;
    apply(clusters, kind, changes)
}

/// Makes all files match the recorded round.
pub(super) fn apply(clusters: &mut [Cluster], kind: KeyKind, changes: &mut Changes) -> Result<(), Failure> {
    match kind {
        KeyKind::Ca => apply_ca(clusters)?,
        KeyKind::DataKey => {}
        KeyKind::BackupKey => apply_backup_key(&mut clusters[0])?,
    }
    clusters.iter().try_for_each(|cluster| folders::update(cluster, Renewal::Nothing, changes))
}

fn generate_ca(cluster: &Cluster) -> Result<(), Failure> {
    // The name is also in the clients' certificates, so it stays.
    let ca = CertificateAuthority::new(cluster.authority()?.cluster().clone(), CA_DAYS).map_err(usage)?.files();
    files::write(&cluster.file(NEXT_CA), ca.certificate)?;
    files::write(&cluster.file(NEXT_CA_KEY), ca.key)
}

fn apply_ca(clusters: &mut [Cluster]) -> Result<(), Failure> {
    let Some((primary, standbys)) = clusters.split_first_mut() else { return Ok(()) };
    let rotation = primary.state.rotation.clone().filter(|rotation| rotation.kind == KeyKind::Ca);
    if let Some(Rotation { round, .. }) = rotation {
        let present = files::read_text(&primary.file(CA))?;
        let next = files::read_text(&primary.file(NEXT_CA))?;
        if round >= 2 {
            files::write(&primary.file(CA_KEY), files::read(&primary.file(NEXT_CA_KEY))?)?;
        }
        if round >= 3 {
            files::write(&primary.file(CA), next)?;
        } else if !present.contains(&next) {
            files::write(&primary.file(CA), format!("{present}{next}"))?;
        }
    }
    // With the new CA, a standby can finish the rotation if the primary is lost. In this order, its key always has a
    // certificate in its CA file.
    let names: &[&str] = if rotation.is_some() { &[NEXT_CA, NEXT_CA_KEY, CA, CA_KEY] } else { &[] };
    for standby in standbys {
        for name in names {
            files::write(&standby.file(name), files::read(&primary.file(name))?)?;
        }
        standby.state.rotation.clone_from(&rotation);
        standby.save_state()?;
    }
    if rotation.is_none() {
        for cluster in clusters.iter() {
            [NEXT_CA, NEXT_CA_KEY].into_iter().try_for_each(|name| files::remove(&cluster.file(name)))?;
        }
    }
    Ok(())
}

/// If this is interrupted and repeated, some nodes get a key that they never use.
fn generate_data_keys(cluster: &Cluster, changes: &mut Changes) -> Result<(), Failure> {
    let installed = files::installed(files::DATA_KEY);
    for member in &cluster.members {
        let source = [&member.own, &cluster.common].into_iter().find_map(|part| part.value("encryption_key_from"));
        if source.as_ref().and_then(Value::as_str) != Some(installed.as_str()) {
            return Err(usage(format!(
                "{} does not read its key from {installed}; rotate the key at its source: see \
                 docs/operate/encryption.md#rotating-the-encryption-key",
                member.node.name
            )));
        }
    }
    folders::update(cluster, Renewal::DataKeys, changes)
}

/// The public keys of `backup.key`, the newest first.
pub(super) fn backup_recipients(cluster: &Cluster) -> Result<Vec<String>, Failure> {
    Ok(Identities::from_file(&cluster.file(BACKUP_KEY)).map_err(usage)?.public())
}

/// Puts a new key before the old ones, which the archive's old objects need.
fn generate_backup_key(cluster: &Cluster) -> Result<(), Failure> {
    let file = cluster.file(BACKUP_KEY);
    let own = backup_recipients(cluster)?;
    let blocks = cluster.common.settings()?.backup.unwrap_or_default();
    if !blocks.into_iter().filter_map(|block| block.recipients).flatten().any(|recipient| own.contains(&recipient)) {
        let common = cluster.file(files::COMMON);
        return Err(usage(format!(
            "no backup target in {} has a key of {} among its recipients; add one, or restore these files from your copy",
            common.display(),
            file.display()
        )));
    }
    let staging = files::staging(&cluster.dir)?;
    let new = staging.path().join(BACKUP_KEY);
    Identities::generate_into(&new).map_err(usage)?;
    files::write(&file, [files::read_text(&new)?, files::read_text(&file)?].concat())
}

fn apply_backup_key(cluster: &mut Cluster) -> Result<(), Failure> {
    if let [newest, older @ ..] = backup_recipients(cluster)?.as_slice() {
        older.iter().for_each(|old| cluster.common.replace(old, newest));
    }
    cluster.save_common()
}
