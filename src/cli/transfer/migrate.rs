//! `migrate`: arguments, progress and output. [`crate::migrate::cluster`] does the work.

use std::cell::Cell;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use serde_json::json;

use super::import::{SourceArgs, is_url};
use crate::cli::failure::note;
use crate::cli::output::{Format, print_text};
use crate::cli::recovery::recover;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::fields;
use crate::cli::support::progress::Console;
use crate::cli::{Failure, terminal};
use crate::migrate::Error;
use crate::migrate::cluster::{
    EtcdDirectory, LiveMigration, Migrated, Migration, MigrationEvent, SnapshotInput, StoppedMember,
};
use crate::migrate::live::Connection;
use crate::node::{ClusterBuilder, Restorable, RestoreDirectory};
use crate::process::etcd::data;
use crate::process::signals::Signals;
use crate::recovery::configured::first_member;
use crate::recovery::files::scratch::{Scratch, scratch};
use crate::types::{BaseUrl, HostPort, Member, Name};

/// Migrate from etcd to a new cluster, keeping revisions, leases, users and roles
///
/// To keep etcd's flags, stop etcd on all members, and migrate its data directory on each. That adds the folder
/// 'quorate' there. Then start 'quorate etcd' on all members. Once they serve, repeat the command with --retire-etcd.
///
/// The source can also be a running etcd (3.4 or later) or a file from 'etcdctl snapshot save'. The command then needs
/// --data-dir, --name and --peer-addr, and creates the new cluster's first member; the other members join it.
///
/// etcd's data is only read. The cluster continues at etcd's last revision, and earlier history is compacted. No node
/// starts from an interrupted migration; run the command again. To copy keys into a cluster that already runs, use
/// 'import'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    quorate migrate --check --from http://etcd.example:2379\n  \
    quorate migrate --from /var/lib/etcd\n  \
    quorate migrate --from /var/lib/etcd --retire-etcd\n  \
    quorate migrate --from etcd.db --data-dir /var/lib/quorate --name n1 --peer-addr 10.0.0.1:7481\n  \
    quorate migrate --from http://etcd.example:2379 --follow \\\n    \
    --data-dir /var/lib/quorate --name n1 --peer-addr 10.0.0.1:7481 --client-url http://10.0.0.1:7480")]
pub(in crate::cli) struct Migrate {
    /// The data directory of a stopped etcd, the URL of a running etcd, or an etcd snapshot; '-' is standard input
    #[arg(long, value_name = "DIR|FILE|URL")]
    from: PathBuf,
    /// Change nothing, and list what would be lost or refused afterwards. Exits with 1 if the migration would fail
    #[arg(long, visible_alias = "dry-run")]
    check: bool,
    /// etcd's --wal-dir, if --from is a data directory whose write-ahead log is elsewhere
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Keep etcd and its tools from using the migrated directory, and move its data to 'member.retired' there. The
    /// node may be running
    #[arg(long, conflicts_with = "check")]
    retire_etcd: bool,
    /// After the copy, apply every change in etcd. Stop etcd's clients, then press Ctrl-C or send SIGTERM to finish
    #[arg(long)]
    follow: bool,
    /// Data directory of the new node; must be empty or not exist yet
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Name of the new cluster's first node
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// Advertised peer address of the new node
    #[arg(long, value_name = "HOST:PORT")]
    peer_addr: Option<HostPort>,
    /// Advertised client URL of the new node
    #[arg(long, value_name = "URL")]
    client_url: Option<BaseUrl>,
    /// Skip exactly this many revisions, and make watchers list again unless it is 0. Without this option, the first
    /// write after a migration from a snapshot skips all revisions that etcd can have reached
    #[arg(long, value_name = "COUNT")]
    bump_revision: Option<u64>,
    /// Leave out users and roles. The new cluster then has authentication disabled
    #[arg(long)]
    without_users: bool,
    #[command(flatten)]
    encryption: EncryptionArg,
    #[command(flatten, next_help_heading = "Options for the source")]
    source: SourceArgs,
}

impl Migrate {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let from = self.from.display().to_string();
        let scratch = self.check.then(|| scratch(None)).transpose();
        let scratch =
            scratch.map_err(|_| Failure::usage("can't create a temporary directory; set TMPDIR to a writable one"))?;
        let scratch = scratch.as_ref().map(Scratch::path);
        let directory = EtcdDirectory(&self.from);
        // A member that joined after the migration has its data in the directory itself.
        let is_retirable = self.retire_etcd && self.from.join("identity").exists() && self.from.join("proxy").exists();
        if directory.has_etcd_data() || directory.marker().exists() || directory.retired().exists() || is_retirable {
            return Box::pin(self.run_in_place(global, scratch)).await;
        }
        if self.wal_dir.is_some() || self.retire_etcd {
            let flag = if self.retire_etcd { "--retire-etcd" } else { "--wal-dir" };
            return Err(Failure::usage(format!("{flag} needs a data directory of etcd as --from, not {from}")));
        }
        if is_url(&from) {
            let (dir, member) = self.target(scratch)?;
            let connection = Connection::open(self.source.options(&from)?).await.map_err(Error::from)?;
            let (migrated, late_writes) = Box::pin(self.run_live(connection, self.begin(dir, member)?)).await?;
            self.print(global, &migrated, &how_to_start(dir, &migrated))?;
            return match late_writes {
                _ if self.check => Ok(()),
                Some(0) => Ok(()),
                Some(writes) => Err(Failure::refused(format!(
                    "clients wrote to etcd after the copy, and the new cluster lacks these writes ({writes}); for a \
                     cut-over, stop the clients, and migrate again into an empty directory"
                ))),
                None => {
                    note("etcd no longer responds, so it was not checked for writes after the copy");
                    Ok(())
                }
            };
        }
        if self.follow || from.contains("://") {
            let subject = if self.follow { "--follow needs" } else { "--from needs a file, or" };
            return Err(Failure::usage(format!("{subject} the http:// or https:// URL of a running etcd, not {from}")));
        }
        let path = if from == "-" { Path::new("/dev/stdin") } else { &self.from };
        if let Some(dir) = EtcdDirectory::near(path) {
            return Err(Failure::usage(format!(
                "{from} is not a data directory of etcd, but {} is; give etcd's --data-dir as --from",
                dir.display()
            )));
        }
        if path.is_dir() || !path.exists() {
            return Err(Failure::usage(format!(
                "{from} is not a file; give a file from 'etcdctl snapshot save', or the http:// or https:// URL of a \
                 running etcd, or a readable data directory of etcd, which has member/snap/db"
            )));
        }
        let (dir, member) = self.target(scratch)?;
        let input = SnapshotInput::open(path).map_err(|error| Failure::usage(format!("{from}: {error}")))?;
        let migrated = Box::pin(input.migrate(self.begin(dir, member)?, &self.source.prefix())).await?;
        if self.bump_revision.is_none() && !self.check {
            note(
                "if etcd served writes after this snapshot was saved, restart the clients that cache keys, such as \
                 Kubernetes, or migrate again into an empty directory with --bump-revision 1000000000",
            );
        }
        self.print(global, &migrated, &how_to_start(dir, &migrated))
    }

    /// Migrates the data directory of a stopped etcd into a folder inside it.
    async fn run_in_place(&self, global: &Global, scratch: Option<&Path>) -> Result<(), Failure> {
        let unused = [
            ("--follow", self.follow),
            ("--data-dir", self.data_dir.as_ref().is_some_and(|dir| *dir != self.from)),
            ("--name", self.name.is_some()),
            ("--peer-addr", self.peer_addr.is_some()),
            ("--client-url", self.client_url.is_some()),
            ("--bump-revision", self.bump_revision.is_some()),
            ("--source-prefix", !self.source.prefix().is_empty()),
        ];
        if let Some((flag, _)) = unused.iter().find(|(_, is_given)| *is_given) {
            return Err(Failure::usage(format!(
                "a data directory of etcd is migrated in place, with all its keys and members; leave out {flag}, or \
                 migrate a file from 'etcdctl snapshot save'"
            )));
        }
        let directory = EtcdDirectory(&self.from);
        // Another migration would drop the options of the first, such as its encryption key.
        if self.retire_etcd
            && (!directory.has_etcd_data() || directory.marker().exists() || directory.migrated().exists())
        {
            note("the directory is already migrated, so its data stays as it is");
            return self.retire();
        }
        if !directory.has_etcd_data() {
            return Err(Failure::usage(format!(
                "{} is already migrated, and etcd's data is retired or removed; start 'quorate etcd' with etcd's flags, \
                 or see docs/start/migrate.md#rolling-back",
                self.from.display()
            )));
        }
        let mut stopped = StoppedMember::open(directory, self.wal_dir.as_deref())?;
        let dir = scratch.map_or_else(|| stopped.prepare(), |dir| Ok(dir.to_owned()))?;
        let migration = self.begin(&dir, stopped.origin.me.member.clone())?;
        let mut migrated = Box::pin(stopped.migrate(migration)).await?;
        if self.check {
            migrated.blockers.extend(stopped.check_earlier_migration().err().map(|error| error.to_string()));
        }
        let others: Vec<&str> = stopped.origin.others().map(|other| other.member.name.as_str()).collect();
        let next_steps = if others.is_empty() {
            "Start 'quorate etcd' with etcd's flags.".to_owned()
        } else {
            format!(
                "Migrate the other members too: {}. Then start 'quorate etcd' with etcd's flags on all members. The \
                 first start waits for all of them.",
                others.join(", ")
            )
        };
        if !self.check {
            stopped.install()?;
        }
        drop(stopped);
        self.print(global, &migrated, &next_steps)?;
        if self.retire_etcd { self.retire() } else { Ok(()) }
    }

    fn retire(&self) -> Result<(), Failure> {
        let directory = EtcdDirectory(&self.from);
        data::retire(directory, self.wal_dir.as_deref())?;
        let kept = Some(directory.retired()).filter(|folder| folder.exists());
        let kept = kept.map(|folder| format!("; its data is kept in {}", folder.display())).unwrap_or_default();
        note(&format!("etcd can no longer start in {}{kept}", self.from.display()));
        Ok(())
    }

    /// The directory and the first member of a cluster from a snapshot or a running etcd.
    fn target<'a>(&'a self, scratch: Option<&'a Path>) -> Result<(&'a Path, Member), Failure> {
        if let Some(dir) = scratch {
            return Ok((dir, Member::default()));
        }
        let (Some(dir), Some(name), Some(peer_addr)) = (&self.data_dir, &self.name, &self.peer_addr) else {
            return Err(Failure::usage(
                "a migration from a snapshot or a running etcd needs --data-dir, --name and --peer-addr",
            ));
        };
        if EtcdDirectory(dir).has_etcd_data() {
            return Err(Failure::usage(format!(
                "{} is a data directory of etcd; name an empty directory with --data-dir, or stop etcd and give only \
                 --from with its directory",
                dir.display()
            )));
        }
        Ok((dir, first_member(&self.encryption.options(), name, peer_addr, self.client_url.clone(), &Console)))
    }

    /// Locks the directory, and starts an empty state in it.
    fn begin(&self, dir: &Path, member: Member) -> Result<Migration, Failure> {
        let key = self.encryption.options().unlock(&[], (!self.check).then_some(dir))?;
        let Restorable::Empty(directory) = RestoreDirectory::open(dir).map_err(crate::recovery::Error::from)? else {
            return Err(Failure::refused(format!(
                "{} holds a migration, restore or recovery that was interrupted in its last step; name a new or an \
                 empty directory with --data-dir",
                dir.display()
            )));
        };
        key.begin()?;
        let builder = ClusterBuilder::new(directory).map_err(Error::from)?;
        let migration = Migration::new(builder, member, !self.without_users, self.bump_revision);
        Ok(if self.check { migration.only_check() } else { migration })
    }

    async fn run_live(&self, connection: Connection, migration: Migration) -> Result<(Migrated, Option<u64>), Failure> {
        let line = ProgressBar::new_spinner();
        // Without a terminal there is no status line, so each change of status is printed.
        let printed = Cell::new(String::new());
        let report = |event| {
            if self.check && matches!(event, MigrationEvent::Finishing) {
                return;
            }
            let is_progress = matches!(event, MigrationEvent::Copying(_));
            let message = status(event);
            if !is_progress && !std::io::stderr().is_terminal() && printed.replace(message.clone()) != message {
                note(&message);
            }
            terminal::set_status(&line, message);
        };
        let migrate = async {
            let mut live = LiveMigration::copy(connection, migration, report).await?;
            if !self.follow || self.check {
                return Ok(Box::pin(live.finish(false)).await?);
            }
            let mut signals = Signals::listen()?;
            live.follow(signals.next()).await?;
            tokio::select! {
                finished = live.finish(true) => Ok(finished?),
                _ = signals.next() => Err(Failure::unavailable("interrupted; migrate again into an empty directory")),
            }
        };
        let result = Box::pin(migrate).await;
        line.finish_and_clear();
        result
    }

    fn print(&self, global: &Global, migrated: &Migrated, next_steps: &str) -> Result<(), Failure> {
        if self.check {
            return print_check(global, migrated);
        }
        let Migrated { cluster, leases, users, warnings, .. } = migrated;
        warnings.iter().for_each(|warning| note(warning));
        // After a migration in place, the node publishes its URL at the first start.
        if cluster.founder.member.client_url.is_empty() && self.name.is_some() {
            note(&format!(
                "the member has no client URL, so etcd clients that discover members will not find it; once it runs, \
                 use 'quorate member set {} --client-url URL'",
                cluster.founder.member.name
            ));
        }
        let mut result = recover::result(cluster);
        result.retain(|(name, _)| !["old_data", "revision_before"].contains(name));
        result.extend([
            ("leases", json!(leases)),
            ("users", json!(users.users)),
            ("roles", json!(users.roles)),
            ("auth_enabled", json!(users.is_enabled)),
        ]);
        // After a migration in place, the first start chooses the cluster id.
        result.retain(|(name, _)| *name != "new_cluster_id" || self.name.is_some());
        if matches!(global.output, Format::Json) {
            result.push(("differences", json!(warnings)));
        }
        fields::print(global, result)?;
        if matches!(global.output, Format::Text) {
            print_text(&format!("\n{next_steps}\n"))?;
        }
        Ok(())
    }
}

fn how_to_start(dir: &Path, migrated: &Migrated) -> String {
    format!(
        "Start the first member with 'quorate serve --name {} --data-dir {}' and its addresses. Then join the other \
         members, each with an empty directory and --join. One that must be admitted logs the command.",
        migrated.cluster.founder.member.name,
        dir.display()
    )
}

fn print_check(global: &Global, Migrated { warnings, blockers, .. }: &Migrated) -> Result<(), Failure> {
    global.print_with(&json!({ "blockers": blockers, "differences": warnings }), |out| {
        blockers.iter().try_for_each(|line| out.line(&format!("blocker: {line}")))?;
        warnings.iter().try_for_each(|line| out.line(&format!("difference: {line}")))
    })?;
    if !blockers.is_empty() {
        return Err(Failure::refused(format!("the migration would fail; fix the blockers ({})", blockers.len())));
    }
    note("the migration can proceed; nothing was changed");
    Ok(())
}

fn status(event: MigrationEvent) -> String {
    match event {
        MigrationEvent::Copying(keys) => format!("copying etcd: {keys} keys"),
        MigrationEvent::CaughtUp(revision) => {
            format!("caught up with revision {revision} of etcd; stop its clients, then press Ctrl-C to finish")
        }
        MigrationEvent::Lagging(revisions) => format!("{revisions} revisions behind etcd"),
        MigrationEvent::Comparing => "comparing all keys with etcd, because its changes are not available".to_owned(),
        MigrationEvent::Unreachable(error) => format!("etcd is unavailable: {error}"),
        MigrationEvent::Finishing => "finishing the migration; wait, because Ctrl-C would now abort it".to_owned(),
        MigrationEvent::StillWritten => {
            "clients still write to etcd; stop them to finish, or press Ctrl-C again to abort".to_owned()
        }
    }
}
