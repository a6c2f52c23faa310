//! etcd's two recovery procedures, which change the data directory before a node starts in etcd mode: adopting the
//! result of `etcdutl snapshot restore`, and `--force-new-cluster`.

use std::path::{Path, PathBuf};

use super::data::{has_node, node_directory};
use crate::config::etcd::ForcedOptions;
use crate::config::{NodeSettings, ResolvedConfig};
use crate::migrate::cluster::{EtcdDirectory, StoppedMember};
use crate::node::{EtcdOrigin, FORCED_MARKER, RecoverError, Restorable, RestoreDirectory, requested_join};
use crate::recovery::configured::Peers;
use crate::recovery::directory::{Inspection, Intent, Opened, Outcome, Request};
use crate::recovery::files::key::KeyOptions;
use crate::recovery::{ArchiveAccess, Choices, Error, Observer, Purpose, WitnessChoice, replay};
use crate::types::escape::quoted;

/// What `--force-new-cluster` shares with the command `quorate recover`.
pub(crate) trait Frontend {
    fn observer(&self) -> &dyn Observer;

    /// Describes what a recovery keeps and loses.
    fn describe(&self, inspection: &Inspection<'_>) -> String;
}

/// The work to do on the data directory, once the settings have been checked.
pub(in crate::process) struct Preparation<'a> {
    pub(super) restored: Option<StoppedMember<'a>>,
    /// `None` without `--force-new-cluster`.
    pub(super) forced: Option<ForcedOptions>,
    /// The node's directory, which is a folder in etcd's after an adoption.
    pub(super) data_dir: PathBuf,
    pub(super) key: KeyOptions,
    pub(super) frontend: &'a dyn Frontend,
}

/// Locks a directory that `etcdutl snapshot restore` wrote, and in which neither etcd nor a node has served since.
pub(super) fn open_restored<'a>(
    directory: EtcdDirectory<'a>,
    wal_dir: Option<&Path>,
    settings: &NodeSettings,
) -> Result<Option<StoppedMember<'a>>, Error> {
    if !directory.is_freshly_restored(wal_dir) {
        return Ok(None);
    }
    let origin = directory.origin()?;
    // The operator has run `quorate migrate` on these files.
    if let Some(origin) = &origin
        && !directory.retired().exists()
        && !directory.has_changed_since(origin)?
    {
        return Ok(None);
    }
    let was_interrupted = origin.is_some_and(|origin| origin.is_adopted() && origin.choice.is_none());
    let had_copy = directory.marker().exists() || has_node(&directory.migrated());
    if has_node(directory.0) || directory.retired().exists() || (had_copy && !was_interrupted) {
        return Err(Error::usage(format!(
            "{} has a restored snapshot in 'member', and also files of an earlier node. To restore the snapshot, move \
             everything else out of that directory. To continue with the node's data, move {} away",
            directory.0.display(),
            quoted(&directory.etcd_files())
        )));
    }
    let mut stopped = StoppedMember::open(directory, wal_dir)?;
    apply_flags(&mut stopped.origin, settings)?;
    Ok(Some(stopped))
}

/// Warns if the snapshot was restored for fewer members than the flags list.
pub(super) fn missing_members(origin: &EtcdOrigin, settings: &NodeSettings) -> Option<String> {
    let restored = origin.members.len();
    let listed = settings.initial_cluster.as_ref()?.members().len();
    (restored < listed).then(|| {
        format!(
            "--initial-cluster lists {listed} members, but the snapshot was restored for {restored}; the others are not \
             in this cluster, so stop them, or restore again with the same --initial-cluster"
        )
    })
}

/// Kubernetes' guide restores without `--name` and URLs, so the only member takes them from its own flags.
fn apply_flags(origin: &mut EtcdOrigin, settings: &NodeSettings) -> Result<(), Error> {
    let Some(name) = settings.name.as_ref().map(ToString::to_string) else { return Ok(()) };
    if let [only] = &mut origin.members[..] {
        only.member.name = name;
        let is_default = only.member.peer_addr == "localhost:2380";
        if let Some(address) = settings.advertise_peer_addr.as_ref().filter(|_| is_default) {
            only.member.peer_addr = address.to_string();
        }
        origin.me = only.clone();
    } else if origin.me.member.name != name && !origin.has_replaced_name() {
        return Err(Error::usage(format!(
            "the snapshot was restored for the member {}, but --name is {name}; restore it with this member's --name \
             and --initial-advertise-peer-urls",
            origin.me.member.name
        )));
    }
    Ok(())
}

impl Preparation<'_> {
    pub(in crate::process) fn is_needed(&self) -> bool {
        self.restored.is_some() || self.forced.is_some()
    }

    /// Blocks for a time that grows with the data. It can be repeated after a crash.
    pub(in crate::process) async fn run(self, config: &ResolvedConfig) -> Result<(), Error> {
        if let Some(restored) = self.restored {
            Box::pin(adopt(restored, &self.key)).await?;
        }
        let Some(options) = self.forced else { return Ok(()) };
        if let Some(cluster) = requested_join(&self.data_dir) {
            tracing::warn!(%cluster, "ignoring --force-new-cluster, because 'quorate node rejoin' has requested a join");
            return Ok(());
        }
        if self.data_dir.join(FORCED_MARKER).exists() {
            tracing::warn!(
                marker = %self.data_dir.join(FORCED_MARKER).display(),
                "ignoring --force-new-cluster, because the last start had it too; remove the flag, or delete the marker \
                 file to force another new cluster"
            );
            return Ok(());
        }
        // A restore moves the marker away, and the flag may still be in the unit of every member.
        let origin = EtcdOrigin::read(&self.data_dir)?;
        if origin.is_some_and(|origin| origin.choice.is_none()) {
            tracing::warn!(
                "ignoring --force-new-cluster, because a restore or migration has just created the cluster; remove the \
                 flag, and use 'quorate recover' if this member must start alone"
            );
            return Ok(());
        }
        let request = Request {
            data_dir: node_directory(&self.data_dir),
            key: self.key,
            intent: Intent::Recover,
            choices: Choices {
                purpose: Purpose::Replacement,
                witness: WitnessChoice::of(options.fence_witness, options.keep_witness),
                ignores_members: options.ignore_members,
                cluster: options.cluster,
                rewinds_access: false,
            },
            configured: Some(config.archive.clone()),
            ..Request::default()
        };
        let identities = replay::read_identities(&options.identity)?;
        let access = ArchiveAccess { ignored: options.ignore_archive, identities, ..ArchiveAccess::default() };
        let forced = Box::pin(force_new_cluster(&request, &access, &Peers::of(config)?, self.frontend)).await;
        forced.map_err(|error| {
            let lacks_option =
                ["--accept-lost-end", "--salvage", "--rehearse"].iter().any(|flag| error.message.contains(flag));
            if lacks_option {
                error.with("for more options than --force-new-cluster has, use 'quorate recover'")
            } else {
                error
            }
        })
    }
}

/// Recovers without a confirmation. Does nothing if no quorum can have been lost.
async fn force_new_cluster(
    request: &Request,
    access: &ArchiveAccess,
    peers: &Peers,
    frontend: &dyn Frontend,
) -> Result<(), Error> {
    let source = match Box::pin(request.open(frontend.observer())).await? {
        Opened::Source(source) => source,
        Opened::Finished(outcome) => {
            log_new_cluster(&outcome);
            return Ok(());
        }
        Opened::NoData(_) => {
            tracing::warn!("ignoring --force-new-cluster, because this node has no data; remove the flag");
            return Ok(());
        }
    };
    let mut inspection = Box::pin(source.inspect(access, peers)).await?;
    if matches!(inspection.permits(), Err(RecoverError::HasQuorum(_))) {
        tracing::warn!("ignoring --force-new-cluster, because this member is the only voter; remove the flag");
        return Ok(());
    }
    inspection.check()?;
    let report = frontend.describe(&inspection);
    tracing::warn!(report, "--force-new-cluster makes this member the only voter; remove the flag afterwards");
    log_new_cluster(&Box::pin(inspection.recover()).await?);
    Ok(())
}

fn log_new_cluster(Outcome { created, removed, .. }: &Outcome) {
    tracing::warn!(
        cluster = created.founder.cluster.get(),
        removed = removed.join(","),
        old_data = created.aside.as_ref().map(|folder| folder.display().to_string()),
        "created a new cluster; add the other members with empty directories, and resume backups and syncs"
    );
}

async fn adopt(restored: StoppedMember<'_>, key: &KeyOptions) -> Result<(), Error> {
    tracing::info!(members = restored.origin.members.len(), "adopting a directory from 'etcdutl snapshot restore'");
    let folder = restored.prepare()?;
    let encryption = key.unlock(&[], Some(&folder))?;
    let Restorable::Empty(directory) = RestoreDirectory::open(&folder)? else {
        unreachable!("the folder was removed, and etcd's directory is locked")
    };
    encryption.begin()?;
    for difference in restored.adopt(directory).await? {
        tracing::warn!(difference, "the restored cluster differs from the one that the snapshot was saved from");
    }
    Ok(())
}
