//! `recover`: creates a new cluster from one node's data after the quorum is permanently lost.
//!
//! Without `--as-new-cluster` it only reports. With it, it reports first and asks for confirmation; declining changes
//! nothing.

mod arguments;
mod configured;
mod report;
mod warnings;

use std::io::{BufRead, IsTerminal as _};
use std::path::PathBuf;

pub(super) use self::arguments::ArchiveArgs;
pub(in crate::cli) use self::configured::{first_member, reachable_url, settings_of};
use self::report::{consequences, fields, needs_no_recovery, text};
pub(in crate::cli) use self::report::{report_salvage, result};
use self::warnings::warn_unfenced;
use super::archive::Console;
use super::next_steps;
use super::snapshot_file::ReadableSnapshot;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::Format;
use crate::cli::server::etcd_data::node_directory;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::{Encryption, EncryptionArg};
use crate::cli::support::fields::{Field, object};
use crate::config::{BaseUrl, DECLARE, HostPort, Name, NodeSettings, archive_config};
use crate::node::{
    ConfiguredArchives, DeclarationParser, NewCluster, RecoverError, RecoverOptions, RecoverySource, Survivor,
};
use crate::raft::{FormerMembers, LogConfig, WitnessLocation};
use crate::recovery::{Archives, BuiltRecovery, OldWitness, Preflight};
use crate::types::ClusterId;

/// Recover from a permanent loss of quorum: bootstrap a new cluster from one node's data
///
/// Use this when a majority of the voters is permanently lost. First stop every surviving node. Without
/// --as-new-cluster, the command only reports what a stopped node has. Run it on each node, and choose the one with the
/// greatest last_log, comparing the numbers from left to right.
///
/// With --as-new-cluster, that node becomes the only member of a new cluster. The new cluster rejects the data of all
/// other nodes, which must join again with empty directories. The previous contents of the directory are moved aside,
/// not deleted.
///
/// The node's log is compared with the cluster's archives, and the recovery continues from the newest data. Writes that
/// neither has are lost. An encrypted archive that is newer needs --identity. A snapshot file is continued only from
/// the repositories in --archive.
///
/// If the end of the log is corrupt or missing, so that the node does not start, the log is read up to that point.
/// lost_end_bytes shows how much is missing, and --accept-lost-end accepts the loss.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "Example, on the one survivor:\n  \
    quorate recover --data-dir /var/lib/quorate\n  \
    quorate recover --data-dir /var/lib/quorate --as-new-cluster\n\n\
    Example, from a file of 'quorate snapshot save' into a new directory:\n  \
    quorate recover --from backup.snapshot --data-dir /var/lib/quorate --as-new-cluster \\\n    \
    --name n1 --peer-addr 10.0.0.1:7481 --client-url http://10.0.0.1:7480")]
pub(in crate::cli) struct Recover {
    /// Data directory of the stopped node; with --from, an empty or new directory
    #[arg(long, value_name = "DIR")]
    pub(in crate::cli) data_dir: PathBuf,
    /// Perform the recovery: make this node the only member of a new cluster
    #[arg(long)]
    pub(super) as_new_cluster: bool,
    /// Proceed although the end of the log is lost, possibly with acknowledged writes; use it only if no other node has
    /// more
    #[arg(long, requires = "as_new_cluster", conflicts_with = "from")]
    pub(super) accept_lost_end: bool,
    /// Proceed although some values are corrupt: delete their keys, and list them
    #[arg(long, requires = "as_new_cluster")]
    pub(in crate::cli) salvage: bool,
    /// Make the old cluster's witness refuse all elections, so that its other site can't serve alone; never use it to
    /// rehearse on a copy
    #[arg(long)]
    pub(in crate::cli) fence_witness: bool,
    /// After a recovery without --fence-witness: only fence the old cluster's witness; the node may be running
    #[arg(long, conflicts_with_all = ["as_new_cluster", "fence_witness", "from"])]
    pub(super) fence_former_witness: bool,
    /// Recover from this snapshot file instead of a node's data
    #[arg(long, value_name = "FILE", requires_all = ["name", "peer_addr"])]
    pub(in crate::cli) from: Option<PathBuf>,
    /// With --from: name of the new cluster's first node; a surviving node keeps its name
    #[arg(long, value_name = "NAME", requires = "from")]
    pub(in crate::cli) name: Option<Name>,
    /// Advertised peer address of the node [default: the surviving node's]
    #[arg(long, value_name = "HOST:PORT")]
    pub(in crate::cli) peer_addr: Option<HostPort>,
    /// Advertised client URL of the node [default: the surviving node's]
    #[arg(long, value_name = "URL")]
    pub(in crate::cli) client_url: Option<BaseUrl>,
    /// Skip this many revisions, instead of all that clients may have seen, and compact the history; 0 does neither
    #[arg(long, value_name = "COUNT")]
    pub(in crate::cli) bump_revision: Option<u64>,
    #[command(flatten)]
    pub(in crate::cli) archives: ArchiveArgs,
    #[command(flatten)]
    pub(in crate::cli) encryption: EncryptionArg,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(in crate::cli) yes: bool,
    /// Whether this is etcd's `--force-new-cluster`, which does nothing if no quorum can have been lost.
    #[arg(skip)]
    pub(super) is_forced: bool,
}

impl Recover {
    pub(in crate::cli) fn forced(data_dir: PathBuf, encryption: EncryptionArg) -> Self {
        Self { data_dir, encryption, as_new_cluster: true, yes: true, is_forced: true, ..Self::default() }
    }

    pub(in crate::cli) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        if self.from.is_none() {
            self.data_dir = node_directory(&self.data_dir);
        }
        let settings = settings_of(&self.encryption, self.name.as_ref(), self.peer_addr.as_ref());
        if let Some(settings) = &settings {
            let configured = settings.advertise_client_url.clone().filter(|_| self.from.is_some());
            self.client_url = self.client_url.take().map(|url| reachable_url(url, settings)).or(configured);
        }
        let asks = (self.as_new_cluster || self.fence_former_witness) && !self.yes;
        if asks && !std::io::stdin().is_terminal() {
            return Err(Failure::usage(
                "can't ask for confirmation, because standard input is not a terminal; give --yes to proceed",
            ));
        }
        if self.fence_former_witness {
            return Box::pin(self.fence_after_recovery(global)).await;
        }
        // A mistyped path must not create a directory.
        let writes = self.as_new_cluster && self.from.clone().unwrap_or_else(|| self.data_dir.join("LOCK")).exists();
        let read: Vec<_> = self.from.as_deref().into_iter().chain([&*self.data_dir]).collect();
        let encryption = self.encryption.unlock(&read, writes.then_some(&*self.data_dir))?;
        // A corrupt file must not leave a keyring behind, so it is verified first if there is a key.
        let follows_at_once = self.as_new_cluster && self.yes && self.encryption.source()?.is_none();
        let mut readable = None;
        let opened = match &self.from {
            None => Survivor::open(&self.data_dir, LogConfig::default()).await,
            Some(file) => {
                let path = &readable.insert(ReadableSnapshot::open(file, None).await?).path;
                Survivor::open_file_with(path, &self.data_dir, LogConfig::default(), follows_at_once).await
            }
        };
        if self.is_forced && matches!(opened, Err(RecoverError::NoMember(_) | RecoverError::NeverFormed(_))) {
            tracing::warn!("ignoring --force-new-cluster, because this node has no data; remove the flag");
            return Ok(());
        }
        let mut survivor = match opened.map_err(Failure::of_recovery)? {
            RecoverySource::Survivor(survivor) => survivor,
            RecoverySource::Unfinished(unfinished) if !self.as_new_cluster => {
                unfinished.is_recovery().map_err(Failure::of_recovery)?;
                return Err(Failure::refused(
                    "a recovery of this directory was confirmed and interrupted; give --as-new-cluster to finish it",
                ));
            }
            RecoverySource::Unfinished(unfinished) => {
                unfinished.is_recovery().map_err(Failure::of_recovery)?;
                if self.fence_witness {
                    note(
                        "warning: the witness is fenced only if the interrupted command had --fence-witness too; if \
                         not, run 'quorate recover --fence-former-witness' next",
                    );
                }
                let salvaged = report_salvage(unfinished.salvage().map_err(Failure::of_recovery)?);
                let created = unfinished.finish().map_err(Failure::of_recovery)?;
                return self.print(global, Vec::new(), [result(&created), salvaged].concat(), &created, &[]);
            }
        };
        survivor.is_from_etcd = readable.as_ref().is_some_and(|file| file.is_from_etcd);
        survivor.zone = settings.as_deref().filter(|_| self.from.is_some()).and_then(configured::zone_of);
        if !survivor.lost_values.is_empty() {
            note(&format!(
                "warning: these values are corrupt: {}. Unless they are only history, a recovery needs --salvage",
                survivor.lost_values
            ));
        }
        Box::pin(self.recover(global, &survivor, encryption)).await
    }

    async fn recover(&self, global: &Global, survivor: &Survivor, encryption: Encryption<'_>) -> Result<(), Failure> {
        let ConfiguredArchives { targets, allow } = self.configured_archives()?;
        let parser = DeclarationParser { allow, ..DECLARE };
        let knows_config = !targets.is_empty() || self.encryption.config.is_some();
        let access = self.archives.access()?;
        let mut archives = Archives::compare(&access, survivor, targets, &parser, &Console).await?;
        self.check_witness(survivor, &archives, &parser).await?;
        let cluster_at = async |url: &str| warnings::reported_cluster(global, url).await;
        let preflight =
            Preflight::run(cluster_at, &self.data_dir, survivor, !archives.all.is_empty(), knows_config).await;
        if !self.as_new_cluster {
            return report_only(global, survivor, &archives, &preflight);
        }
        if self.is_forced && preflight.has_running_majority(survivor) {
            return Err(Failure::refused(
                "a majority of the cluster still runs, so a new cluster would split it; remove --force-new-cluster, or \
                 stop the other members",
            ));
        }
        let options = self.options();
        match survivor.permits(&options) {
            // A sole voter that is behind its archive is an old copy, and must not be started as it is. One that
            // needs a salvage may not start.
            Err(RecoverError::HasQuorum(_)) if archives.newest().is_some() || self.salvage => {}
            Err(RecoverError::HasQuorum(_)) if self.is_forced => {
                tracing::warn!("ignoring --force-new-cluster, because this member is the only voter; remove the flag");
                return Ok(());
            }
            checked => checked.map_err(Failure::of_recovery)?,
        }
        archives.check()?;
        let notice = if self.from.is_some() { encryption.notice() } else { "" };
        let fencing =
            if self.fence_witness { "The witness will be fenced: the old cluster loses its failover.\n" } else { "" };
        let report = text(&fields(survivor, &archives))
            + &consequences(survivor, &archives)
            + &warnings::text(&preflight)
            + fencing
            + notice;
        self.confirm(global, survivor, &report, &preflight)?;
        encryption.begin()?;
        let mut built =
            BuiltRecovery::of_survivor(survivor, &options, &mut archives, self.bump_revision, &Console).await?;
        let salvaged = report_salvage(built.remove_lost_values(self.salvage)?);
        // The archived entries may have added or replaced the witness.
        let witness = built.witness();
        if self.fence_witness {
            self.open_witness(witness.clone(), &parser).await?.fence().await?;
        } else if witness != survivor.witness() {
            witness.iter().for_each(warn_unfenced);
        }
        let created = built.finish().await?;
        let others: Vec<String> = survivor.cut_off().map(|(_, member, _)| member.name.clone()).collect();
        let mut outcome = [result(&created), salvaged].concat();
        if let Some(WitnessLocation { url, folder, .. }) = witness {
            outcome.push(("witness", format!("{url}/{folder}").into()));
            outcome.push(("witness_fenced", self.fence_witness.into()));
        }
        self.print(
            global,
            [fields(survivor, &archives), warnings::fields(&preflight)].concat(),
            outcome,
            &created,
            &others,
        )
    }

    fn options(&self) -> RecoverOptions {
        RecoverOptions {
            name: self.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            peer_addr: self.peer_addr.as_ref().map(ToString::to_string),
            client_url: self.client_url.as_ref().map(ToString::to_string),
            skipped_revisions: self.bump_revision.unwrap_or_default(),
            accept_lost_end: self.accept_lost_end,
        }
    }

    /// Shows the report, and asks for confirmation if that is needed.
    fn confirm(
        &self,
        global: &Global,
        survivor: &Survivor,
        report: &str,
        preflight: &Preflight,
    ) -> Result<(), Failure> {
        if self.is_forced {
            tracing::warn!(report, "--force-new-cluster makes this member the only voter; remove the flag afterwards");
        } else if !self.yes {
            ask(survivor.survey().cluster, report)?;
        } else if matches!(global.output, Format::Text) {
            let mut out = global.out();
            out.text(report)?;
            out.finish()?;
        } else if let Some(warning) = warnings::member_warning(preflight) {
            // The JSON report is printed only after the recovery.
            note(&format!("warning: {warning}"));
        }
        Ok(())
    }

    /// Fences the witness that an earlier recovery has recorded. Neither locks nor changes the directory.
    async fn fence_after_recovery(&self, global: &Global) -> Result<(), Failure> {
        let Some(location) = FormerMembers::read_witness(&self.data_dir) else {
            return Err(Failure::usage(format!(
                "{} has no readable record of a former witness; check --data-dir, and run this as the node's user, on \
                 the node that was recovered",
                self.data_dir.display()
            )));
        };
        let url = format!("{}/{}", location.url, location.folder);
        let parser = DeclarationParser { allow: self.configured_archives()?.allow, ..DECLARE };
        let witness = self.open_witness(Some(location), &parser).await?;
        if !self.yes {
            crate::cli::support::prompt::ask(&format!(
                "The witness {url} will be fenced: the old cluster loses its failover."
            ))
            .await?;
        }
        witness.fence().await?;
        crate::cli::support::fields::print(global, vec![("witness", url.into()), ("witness_fenced", true.into())])
    }

    async fn open_witness(
        &self,
        location: Option<WitnessLocation>,
        parser: &DeclarationParser,
    ) -> Result<OldWitness, Failure> {
        let Some(location) = location else {
            return Err(Failure::usage(
                "this data names no witness; omit --fence-witness. If it was recovered already, run \
                 'quorate recover --fence-former-witness' on it instead",
            ));
        };
        Ok(OldWitness::open(location, parser, &self.archives.store_options()?).await?)
    }

    /// Checks that the survivor's witness can be fenced, or warns that it will not be.
    async fn check_witness(
        &self,
        survivor: &Survivor,
        archives: &Archives<'_>,
        parser: &DeclarationParser,
    ) -> Result<(), Failure> {
        if !self.fence_witness {
            survivor.witness().iter().for_each(warn_unfenced);
        } else if let Err(error) = self.open_witness(survivor.witness(), parser).await {
            if archives.newest().is_none() {
                return Err(error);
            }
            note(&format!("warning: the recovery fails unless the archive names a newer witness: {error}"));
        }
        Ok(())
    }

    /// The backup settings of `--config`, followed by the targets that the node recorded at its last start.
    fn configured_archives(&self) -> Result<ConfiguredArchives, Failure> {
        let recorded = ConfiguredArchives::read(&self.data_dir);
        let Some(file) = self.encryption.config.as_ref().filter(|_| !self.archives.is_disabled) else {
            return Ok(recorded);
        };
        match archive_config(&NodeSettings::from_file(file)?) {
            Ok(config) => {
                let mut configured = ConfiguredArchives::of(&config);
                configured.targets.extend(recorded.targets);
                Ok(configured)
            }
            Err(error) => {
                note(&format!("warning: the backup targets in {} can't be used: {error}", file.display()));
                Ok(recorded)
            }
        }
    }

    fn print(
        &self,
        global: &Global,
        report: Vec<Field>,
        outcome: Vec<Field>,
        created: &NewCluster,
        others: &[String],
    ) -> Result<(), Failure> {
        next_steps::warn_of_clock(created);
        if self.is_forced {
            tracing::warn!(
                cluster = created.founder.cluster.get(),
                removed = others.join(","),
                old_data = created.aside.as_ref().map(|folder| folder.display().to_string()),
                "created a new cluster; add the other members with empty directories, and resume backups and syncs"
            );
            return Ok(());
        }
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&object(report.into_iter().chain(outcome)))?,
            Format::Text => {
                out.line("")?;
                out.text(&text(&outcome))?;
                out.text(&next_steps::describe(created, &self.data_dir, others, self.encryption.config.as_deref()))?;
            }
        }
        out.finish()
    }
}

/// Reports the data that was found, without recovering it.
fn report_only(
    global: &Global,
    survivor: &Survivor,
    archives: &Archives<'_>,
    preflight: &Preflight,
) -> Result<(), Failure> {
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(&object([fields(survivor, archives), warnings::fields(preflight)].concat()))?,
        Format::Text => {
            out.text(&text(&fields(survivor, archives)))?;
            out.text(&consequences(survivor, archives))?;
            out.text(&warnings::text(preflight))?;
            if !needs_no_recovery(survivor, archives) {
                let accepting = survivor.survey().lost_end.as_ref().map_or("", |_| " --accept-lost-end");
                out.text(&format!(
                    "\nNothing was recovered. With --as-new-cluster{accepting} this becomes a new cluster.\n"
                ))?;
            }
        }
    }
    out.finish()
}

/// Reports the data that was found, and asks for confirmation.
fn ask(cluster: ClusterId, report: &str) -> Result<(), Failure> {
    // Use standard error, because a script may read standard output.
    crate::cli::terminal::write_stderr(&format!(
        "{report}\nNo command can undo this. To proceed, type the cluster id {cluster}: "
    ))?;
    confirmed(cluster, &mut std::io::stdin().lock())
}

/// Whether the operator typed the cluster's id.
fn confirmed(cluster: ClusterId, input: &mut impl BufRead) -> Result<(), Failure> {
    let mut line = String::new();
    let read = input.read_line(&mut line);
    read.map_err(|error| Failure::usage(format!("can't read the answer: {error}")))?;
    if line.trim() == cluster.to_string() {
        return Ok(());
    }
    Err(Failure::refused("that is not the cluster id; nothing was changed"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cli::support::fields::time;
    use crate::types::WallTime;

    #[test]
    fn recovery_is_confirmed_only_by_typing_the_cluster_id() {
        let answer = |text: &str| confirmed(ClusterId::new(42), &mut text.as_bytes());
        assert!(answer("42\n").is_ok() && answer(" 42 \r\n").is_ok());
        for other in ["", "\n", "y\n", "yes\n", "4\n", "421\n", "43\n42\n"] {
            let refused = format!("{:?}", answer(other).unwrap_err());
            assert!(refused.contains("Refused") && refused.contains("nothing was changed"), "{other:?}: {refused}");
        }
    }

    #[test]
    fn the_recovery_report_aligns_its_fields_and_lists_members_by_name() {
        let member = json!({ "id": 2, "name": "n2", "role": "voter", "peer_addr": "h2:7481" });
        let fields = [("id", json!(1)), ("last_write_at", Value::Null), ("cut_off", json!([member]))];
        let lines = "id:             1\nlast_write_at:  -\ncut_off:        n2 (id 2, voter, h2:7481)\n";
        assert_eq!(text(&fields), lines);
        assert_eq!(time(WallTime::new(1_700_000_000_123)), "2023-11-14T22:13:20.123Z");
    }
}
