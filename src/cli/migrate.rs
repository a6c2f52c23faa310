//! `migrate`: arguments, progress and output. [`crate::migrate::cluster`] does the work.

use std::cell::Cell;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use serde_json::json;

use super::connect::Global;
use super::encryption_key::EncryptionArg;
use super::failure::note;
use super::import::{SourceArgs, is_url};
use super::output::Format;
use super::run_server::Signals;
use super::{Failure, fields, recover};
use crate::config::{BaseUrl, HostPort, Name};
use crate::migrate::Error;
use crate::migrate::cluster::{LiveMigration, Migrated, Migration, MigrationEvent, SnapshotInput};
use crate::migrate::live::Connection;
use crate::node::{ClusterBuilder, Restorable, RestoreDirectory};
use crate::types::Member;

/// Migrate from etcd to a new cluster, keeping revisions, leases, users and roles
///
/// The source is a running etcd (3.4 or later) or a file from 'etcdctl snapshot save'. It is only read. The command
/// creates the data directory of the new cluster's first member; the other members then join it. The cluster continues
/// at etcd's last revision, and earlier history is compacted. No node starts from an interrupted migration; run the
/// command again. To copy keys into a cluster that already runs, use 'import'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    quorate migrate --from etcd.db --data-dir /var/lib/quorate --name n1 --peer-addr 10.0.0.1:7481\n  \
    quorate migrate --from http://etcd.example:2379 --follow \\\n    \
    --data-dir /var/lib/quorate --name n1 --peer-addr 10.0.0.1:7481 --client-url http://10.0.0.1:7480")]
pub(super) struct Migrate {
    /// The URL of a running etcd, or an etcd snapshot; '-' is standard input
    #[arg(long, value_name = "FILE|URL")]
    from: PathBuf,
    /// After the copy, apply every change in etcd. Stop etcd's clients, then press Ctrl-C or send SIGTERM to finish
    #[arg(long)]
    follow: bool,
    /// Data directory of the new node; must be empty or not exist yet
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Name of the new cluster's first node
    #[arg(long, value_name = "NAME")]
    name: Name,
    /// Advertised peer address of the new node
    #[arg(long, value_name = "HOST:PORT")]
    peer_addr: HostPort,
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
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let from = self.from.display().to_string();
        if is_url(&from) {
            let connection = Connection::open(self.source.options(&from)?).await.map_err(Error::from)?;
            let (migrated, late_writes) = Box::pin(self.run_live(connection)).await?;
            self.print(global, &migrated)?;
            return match late_writes {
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
        if path.is_dir() || !path.exists() {
            return Err(Failure::usage(format!(
                "{from} is not a file; give a file from 'etcdctl snapshot save', or the http:// or https:// URL of a \
                 running etcd"
            )));
        }
        let input = SnapshotInput::open(path).map_err(|error| Failure::usage(format!("{from}: {error}")))?;
        let migrated = Box::pin(input.migrate(self.begin()?, &self.source.prefix())).await?;
        if self.bump_revision.is_none() {
            note(
                "if etcd served writes after this snapshot was saved, restart the clients that cache keys, such as \
                 Kubernetes, or migrate again into an empty directory with --bump-revision 1000000000",
            );
        }
        self.print(global, &migrated)
    }

    /// Locks the directory, and starts an empty state in it.
    fn begin(&self) -> Result<Migration, Failure> {
        let encryption = self.encryption.unlock(&[], Some(&self.data_dir))?;
        let Restorable::Empty(directory) = RestoreDirectory::open(&self.data_dir).map_err(Failure::of_recovery)? else {
            return Err(Failure::refused(format!(
                "{} holds a migration, restore or recovery that was interrupted in its last step; name a new or an \
                 empty directory with --data-dir",
                self.data_dir.display()
            )));
        };
        encryption.begin()?;
        let member = Member {
            name: self.name.to_string(),
            peer_addr: self.peer_addr.to_string(),
            client_url: self.client_url.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..Member::default()
        };
        let builder = ClusterBuilder::new(directory).map_err(Error::from)?;
        Ok(Migration::new(builder, member, !self.without_users, self.bump_revision))
    }

    async fn run_live(&self, connection: Connection) -> Result<(Migrated, Option<u64>), Failure> {
        let line = ProgressBar::new_spinner();
        // Without a terminal there is no status line, so each change of status is printed.
        let printed = Cell::new(String::new());
        let report = |event| {
            let is_progress = matches!(event, MigrationEvent::Copying(_));
            let message = status(event);
            if !is_progress && !std::io::stderr().is_terminal() && printed.replace(message.clone()) != message {
                note(&message);
            }
            line.set_message(message);
        };
        let migrate = async {
            let mut live = LiveMigration::copy(connection, self.begin()?, report).await?;
            if !self.follow {
                return Ok(live.finish(false).await?);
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

    fn print(&self, global: &Global, migrated: &Migrated) -> Result<(), Failure> {
        let Migrated { cluster, leases, users, warnings } = migrated;
        warnings.iter().for_each(|warning| note(warning));
        if self.client_url.is_none() {
            note(&format!(
                "the member has no client URL, so etcd clients that discover members will not find it; once it runs, \
                 use 'quorate member set {} --client-url URL'",
                self.name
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
        fields::print(global, result)?;
        if matches!(global.output, Format::Text) {
            let mut out = global.out();
            out.text(&format!(
                "\nStart the first member with 'quorate serve --name {} --data-dir {}' and its addresses. Then join the \
                 other members, each with an empty directory and --join.\n",
                self.name,
                self.data_dir.display()
            ))?;
            out.finish()?;
        }
        Ok(())
    }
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
