//! `recover`: creates a new cluster from one node's data after the quorum is permanently lost.
//!
//! Without `--as-new-cluster` it only reports. With it, it reports first and asks for confirmation; declining changes
//! nothing.

mod report;

use std::io::BufRead;
use std::path::PathBuf;

use self::report::{consequences, fields, text, warning_fields, warning_lines};
use super::next_steps;
use super::safeguards::{SafeguardArgs, access_fields, conclusion_fields};
use crate::backup::store::target::Options;
use crate::cli::Failure;
use crate::cli::output::{Format, print_text};
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::{EncryptionArg, encryption_notice};
use crate::cli::support::environment::{self, Variables};
use crate::cli::support::fields::{Field, object};
use crate::cli::support::progress::Console;
use crate::cli::support::prompt;
use crate::cli::support::repository::{ClusterArg, KeyArgs, StoreArgs};
use crate::process::etcd::data::node_directory;
use crate::process::etcd::restore::Frontend;
use crate::recovery::configured::Peers;
use crate::recovery::directory::{Inspection, Intent, Opened, Outcome, Request, Source};
use crate::recovery::{self, ArchiveAccess, Observer, OldWitness, Purpose};
use crate::types::{BaseUrl, ClusterId, HostPort, Name};

pub(in crate::cli) use self::report::{result, salvage_fields};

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
/// The command refuses if the quorum is not lost, if a running member has newer data, if a known archive can't be read,
/// or if a witness would stay unfenced. Each refusal names the option that overrides it. A copy may be recovered beside
/// a serving cluster, if its member still runs or --peer-addr is no member's.
///
/// If the end of the log is corrupt or missing, so that the node does not start, the log is read up to that point.
/// lost_end_bytes shows how much is missing, and --accept-lost-end accepts the loss.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, on the one survivor:\n  \
    quorate recover --data-dir /var/lib/quorate\n  \
    quorate recover --data-dir /var/lib/quorate --as-new-cluster\n\n\
    Example, from a file of 'quorate snapshot save' into a new directory:\n  \
    quorate recover --from backup.snapshot --data-dir /var/lib/quorate --as-new-cluster \\\n    \
    --name n1 --peer-addr 10.0.0.1:7481 --client-url http://10.0.0.1:7480")]
pub(in crate::cli) struct Recover {
    /// Data directory of the stopped node; with --from, an empty or new directory
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// Perform the recovery: make this node the only member of a new cluster
    #[arg(long)]
    pub(super) as_new_cluster: bool,
    /// Proceed although the end of the log is lost, possibly with acknowledged writes; use it only if no other node has
    /// more
    #[arg(long, requires = "as_new_cluster", conflicts_with = "from")]
    pub(super) accept_lost_end: bool,
    /// Proceed although some values are corrupt: delete their keys, and list them
    #[arg(long, requires = "as_new_cluster")]
    pub(super) salvage: bool,
    #[command(flatten)]
    pub(super) safeguards: SafeguardArgs,
    /// Make only a copy, from a copied directory or a file: contact neither the old members nor the witness
    #[arg(long)]
    pub(super) rehearse: bool,
    /// After a recovery without --fence-witness: only fence the old cluster's witness; the node may be running
    #[arg(long, conflicts_with_all = ["as_new_cluster", "witness", "rehearse", "from"])]
    pub(super) fence_former_witness: bool,
    /// Recover from this snapshot file instead of a node's data
    #[arg(long, value_name = "FILE", requires_all = ["name", "peer_addr"])]
    pub(super) from: Option<PathBuf>,
    /// With --from: name of the new cluster's first node; a surviving node keeps its name
    #[arg(long, value_name = "NAME", requires = "from")]
    pub(super) name: Option<Name>,
    /// Advertised peer address of the node [default: the surviving node's]
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) peer_addr: Option<HostPort>,
    /// Advertised client URL of the node [default: the surviving node's]
    #[arg(long, value_name = "URL")]
    pub(super) client_url: Option<BaseUrl>,
    /// Skip this many revisions, instead of all that clients may have seen, and compact the history; 0 does neither
    #[arg(long, value_name = "COUNT")]
    pub(super) bump_revision: Option<u64>,
    #[command(flatten)]
    pub(super) archives: ArchiveArgs,
    #[command(flatten)]
    pub(super) cluster: ClusterArg,
    #[command(flatten)]
    pub(super) encryption: EncryptionArg,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

impl Recover {
    fn request(&self) -> Request {
        let intent = match (self.as_new_cluster, self.yes) {
            (false, _) => Intent::Report,
            (true, false) => Intent::RecoverIfConfirmed,
            (true, true) => Intent::Recover,
        };
        Request {
            intent,
            data_dir: if self.from.is_none() { node_directory(&self.data_dir) } else { self.data_dir.clone() },
            from: self.from.clone(),
            name: self.name.clone(),
            peer_addr: self.peer_addr.clone(),
            client_url: self.client_url.clone(),
            zone: None,
            skipped_revisions: self.bump_revision,
            accepts_lost_end: self.accept_lost_end,
            may_salvage: self.salvage,
            choices: self.safeguards.choices(Purpose::Unstated, self.rehearse, self.cluster.id()),
            configured: None,
            key: self.encryption.options(),
        }
    }

    pub(in crate::cli) async fn run(self, global: &Global, variables: &Variables) -> Result<(), Failure> {
        let request = self.request().with_configuration(&Console);
        if (self.as_new_cluster || self.fence_former_witness) && !self.yes {
            prompt::require_terminal()?;
        }
        if self.fence_former_witness {
            return Box::pin(self.fence_after_recovery(global, &request)).await;
        }
        match Box::pin(request.open(&Console)).await? {
            Opened::Source(source) => {
                let peers = Peers::of_settings(environment::node_settings(variables)?, &request.key, &Console);
                Box::pin(self.recover(global, &request, &source, &peers)).await
            }
            Opened::Finished(outcome) => print(global, &request, Vec::new(), &outcome),
            Opened::NoData(error) => Err(error.into()),
        }
    }

    async fn recover(
        &self,
        global: &Global,
        request: &Request,
        source: &Source<'_>,
        peers: &Peers,
    ) -> Result<(), Failure> {
        let access = self.archives.access()?;
        let mut inspection = Box::pin(source.inspect(&access, peers)).await?;
        if !self.as_new_cluster {
            return report_only(global, &inspection);
        }
        inspection.check()?;
        let notice = if self.from.is_some() { encryption_notice(&source.encryption) } else { "" };
        let fences = self.safeguards.fence_witness && !self.rehearse;
        let fencing = if fences { "The witness will be fenced: the old cluster loses its failover.\n" } else { "" };
        self.confirm(global, &inspection, &(describe(&inspection) + fencing + notice))?;
        let outcome = Box::pin(inspection.recover()).await?;
        print(global, request, json_fields(&inspection), &outcome)
    }

    /// Shows the report, and asks for confirmation if that is needed.
    fn confirm(&self, global: &Global, inspection: &Inspection<'_>, report: &str) -> Result<(), Failure> {
        if !self.yes {
            ask(inspection.survivor().survey().cluster, report)?;
        } else if matches!(global.output, Format::Text) {
            print_text(report)?;
        }
        Ok(())
    }

    async fn fence_after_recovery(&self, global: &Global, request: &Request) -> Result<(), Failure> {
        let (location, parser) = request.former_witness(&Console)?;
        let url = format!("{}/{}", location.url, location.folder);
        let witness = OldWitness::open(location, &parser, &self.archives.store_options()?).await?;
        if !self.yes {
            prompt::ask(&format!("The witness {url} will be fenced: the old cluster loses its failover.")).await?;
        }
        witness.fence().await?;
        crate::cli::support::fields::print(global, vec![("witness", url.into()), ("witness_fenced", true.into())])
    }
}

/// Gives etcd's `--force-new-cluster` the report of this command.
pub(in crate::cli) struct RecoverFrontend;

impl Frontend for RecoverFrontend {
    fn observer(&self) -> &dyn Observer {
        &Console
    }

    fn describe(&self, inspection: &Inspection<'_>) -> String {
        describe(inspection)
    }
}

/// The data that was found, what a recovery keeps and loses, and the warnings.
fn describe(inspection: &Inspection<'_>) -> String {
    let found = text(&fields(inspection.survivor(), &inspection.archives));
    found + &consequences(inspection) + &inspection.access.describe() + &warning_lines(&inspection.preflight)
}

fn json_fields(inspection: &Inspection<'_>) -> Vec<Field> {
    let found = fields(inspection.survivor(), &inspection.archives);
    [found, access_fields(&inspection.access), warning_fields(&inspection.preflight)].concat()
}

/// Prints the result. Only JSON repeats the `report` on the old data.
fn print(global: &Global, request: &Request, report: Vec<Field>, outcome: &Outcome) -> Result<(), Failure> {
    let Outcome { created, salvage, conclusion, removed } = outcome;
    let mut result = [result(created), salvage_fields(salvage.as_ref())].concat();
    result.extend(conclusion.iter().flat_map(conclusion_fields));
    global.print_with(&object(report.into_iter().chain(result.clone())), |out| {
        out.line("")?;
        out.text(&text(&result))?;
        let is_copy = conclusion.iter().any(|conclusion| conclusion.is_copy);
        out.text(&next_steps::describe(created, &request.data_dir, removed, request.key.config.as_deref(), is_copy))
    })
}

/// Reports the data that was found, without recovering it.
fn report_only(global: &Global, inspection: &Inspection<'_>) -> Result<(), Failure> {
    global.print_with(&object(json_fields(inspection)), |out| {
        out.text(&describe(inspection))?;
        if !inspection.needs_no_recovery() {
            let accepting = inspection.survivor().survey().lost_end.as_ref().map_or("", |_| " --accept-lost-end");
            out.text(&format!(
                "\nNothing was recovered. With --as-new-cluster{accepting} this becomes a new cluster.\n"
            ))?;
        }
        Ok(())
    })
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

#[derive(Debug, Default, clap::Args)]
pub(in crate::cli) struct ArchiveArgs {
    /// Also compare with this repository, and continue from it if it is newer; can be repeated
    #[arg(long, value_name = "URL")]
    archive: Vec<String>,
    /// Do not continue from this backup target, and lose the writes that only it has; can be repeated
    #[arg(long, value_name = "NAME")]
    ignore_archive: Vec<String>,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
}

impl ArchiveArgs {
    /// The flags of `restore`, which continues a snapshot file from no archive.
    pub(in crate::cli) fn of(keys: KeyArgs, store: StoreArgs) -> Self {
        Self { keys, store, ..Self::default() }
    }

    fn store_options(&self) -> Result<Options, Failure> {
        Ok(recovery::check_options(self.store.options()?)?)
    }

    /// Reads the files with keys and credentials.
    fn access(&self) -> Result<ArchiveAccess, Failure> {
        Ok(ArchiveAccess {
            given: self.archive.clone(),
            ignored: self.ignore_archive.clone(),
            identities: self.keys.identities()?,
            options: self.store_options()?,
        })
    }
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
