//! `recover`: creates a new cluster from one node's data after the quorum is permanently lost.
//!
//! Without `--as-new-cluster` it only reports. With it, it reports first and asks for confirmation; declining changes
//! nothing.

use std::io::{BufRead, IsTerminal as _};
use std::path::PathBuf;

use serde_json::{Value, json};

use super::connect::Global;
use super::encryption_key::EncryptionArg;
use super::etcd_data::node_directory;
use super::fields::{self, Field, object, time};
use super::output::Format;
use super::{Failure, next_steps};
use crate::config::{BaseUrl, HostPort, Name};
use crate::node::{NewCluster, RecoverOptions, RecoverySource, Survivor};
use crate::raft::{LogConfig, WitnessLocation};
use crate::types::{ClusterId, LogPosition, Member, NodeId};

/// Recover from a permanent loss of quorum: bootstrap a new cluster from one node's data
///
/// Use this when a majority of the voters is permanently lost. First stop every surviving node. Without
/// --as-new-cluster, the command only reports what a stopped node has. Run it on each node, and choose the one with the
/// greatest last_log, comparing the numbers from left to right.
///
/// With --as-new-cluster, that node becomes the only member of a new cluster. Everything in its log is kept, and writes
/// that it never received are lost. The new cluster rejects the data of all other nodes, which must join again with
/// empty directories. The previous contents of the directory are moved aside, not deleted.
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
pub(super) struct Recover {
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
    pub(super) encryption: EncryptionArg,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
}

impl Recover {
    pub(super) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        if self.from.is_none() {
            self.data_dir = node_directory(&self.data_dir);
        }
        let asks = self.as_new_cluster && !self.yes;
        if asks && !std::io::stdin().is_terminal() {
            return Err(Failure::usage(
                "can't ask for confirmation, because standard input is not a terminal; give --yes to proceed",
            ));
        }
        // A mistyped path must not create a directory.
        let writes = self.as_new_cluster && self.from.clone().unwrap_or_else(|| self.data_dir.join("LOCK")).exists();
        let read: Vec<_> = self.from.as_deref().into_iter().chain([&*self.data_dir]).collect();
        let encryption = self.encryption.unlock(&read, writes.then_some(&*self.data_dir))?;
        // A corrupt file must not leave a keyring behind, so it is verified first if there is a key.
        let follows_at_once = self.as_new_cluster && self.yes && self.encryption.source()?.is_none();
        let opened = match &self.from {
            None => Survivor::open(&self.data_dir, LogConfig::default()).await,
            Some(file) => Survivor::open_file_with(file, &self.data_dir, LogConfig::default(), follows_at_once).await,
        };
        let survivor = match opened.map_err(Failure::of_recovery)? {
            RecoverySource::Survivor(survivor) => survivor,
            RecoverySource::Unfinished(unfinished) if !self.as_new_cluster => {
                unfinished.is_recovery().map_err(Failure::of_recovery)?;
                return Err(Failure::refused(
                    "a recovery of this directory was confirmed and interrupted; give --as-new-cluster to finish it",
                ));
            }
            RecoverySource::Unfinished(unfinished) => {
                unfinished.is_recovery().map_err(Failure::of_recovery)?;
                let created = unfinished.finish().map_err(Failure::of_recovery)?;
                return self.print(global, Vec::new(), &created, &[]);
            }
        };
        if !self.as_new_cluster {
            return report_only(global, &survivor);
        }
        let options = RecoverOptions {
            name: self.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            peer_addr: self.peer_addr.as_ref().map(ToString::to_string),
            client_url: self.client_url.as_ref().map(ToString::to_string),
            skipped_revisions: self.bump_revision.unwrap_or_default(),
            accept_lost_end: self.accept_lost_end,
        };
        survivor.permits(&options).map_err(Failure::of_recovery)?;
        let report = fields(&survivor);
        let notice = if self.from.is_some() { encryption.notice() } else { "" };
        if asks {
            ask(&survivor, notice)?;
        } else if matches!(global.output, Format::Text) {
            let mut out = global.out();
            out.text(&text(&report))?;
            out.text(&consequences(&survivor))?;
            out.text(notice)?;
            out.finish()?;
        }
        encryption.begin()?;
        let others: Vec<String> = survivor.cut_off().map(|(_, member, _)| member.name.clone()).collect();
        let created = survivor.recover_with(&options, self.bump_revision).await.map_err(Failure::of_recovery)?;
        self.print(global, report, &created, &others)
    }

    fn print(
        &self,
        global: &Global,
        report: Vec<Field>,
        created: &NewCluster,
        others: &[String],
    ) -> Result<(), Failure> {
        next_steps::warn_of_clock(created);
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&object(report.into_iter().chain(result(created))))?,
            Format::Text => {
                out.line("")?;
                out.text(&text(&result(created)))?;
                out.text(&next_steps::describe(created, &self.data_dir, others))?;
            }
        }
        out.finish()
    }
}

/// Reports the data that was found, and changes nothing.
fn report_only(global: &Global, survivor: &Survivor) -> Result<(), Failure> {
    let mut out = global.out();
    match out.format {
        Format::Json => out.json(&object(fields(survivor)))?,
        Format::Text => {
            out.text(&text(&fields(survivor)))?;
            out.text(&consequences(survivor))?;
            if !survivor.has_quorum() {
                let accepting = survivor.survey().lost_end.as_ref().map_or("", |_| " --accept-lost-end");
                out.text(&format!(
                    "\nNothing was changed. With --as-new-cluster{accepting} this becomes a new cluster.\n"
                ))?;
            }
        }
    }
    out.finish()
}

/// Reports the data that was found, and asks for confirmation.
fn ask(survivor: &Survivor, notice: &str) -> Result<(), Failure> {
    let cluster = survivor.survey().cluster;
    // Use standard error, because a script may read standard output.
    let report = format!("{}{}{notice}", text(&fields(survivor)), consequences(survivor));
    super::terminal::write_stderr(&format!(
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

/// The report on the surviving data, from which the operator chooses a node.
fn fields(survivor: &Survivor) -> Vec<Field> {
    let survey = survivor.survey();
    let position = |position: LogPosition| json!(position.to_string());
    let mut fields = vec![("cluster_id", json!(survey.cluster.get()))];
    if let Some(identity) = survivor.identity() {
        let role = survivor.member().map(|(.., voter)| if *voter { "voter" } else { "learner" });
        fields.push(("name", json!(identity.name)));
        fields.push(("id", json!(identity.id.get())));
        fields.push(("role", json!(role.unwrap_or("removed"))));
    }
    let snapshot = survey.snapshot.as_ref();
    fields.extend([
        ("snapshot", json!(snapshot.map(|file| file.path.display().to_string()))),
        ("snapshot_at", json!(snapshot.map(|file| time(file.created_at)))),
        ("snapshot_index", json!(snapshot.map(|file| file.position.index.get()))),
        ("snapshot_revision", json!(snapshot.map(|file| file.revision.get()))),
    ]);
    fields.extend([
        ("log_entries", json!(survey.logged.entries)),
        ("log_writes", json!(survey.logged.commands)),
        ("committed", survey.committed.map_or(Value::Null, position)),
        ("uncommitted_entries", json!(survey.doubtful.entries)),
        ("uncommitted_writes", json!(survey.doubtful.commands)),
        ("last_log", position(survey.last)),
        ("revision_max", json!(survey.revision_max().get())),
        ("last_write_at", json!(survey.last_command_at.map(time))),
    ]);
    if survivor.identity().is_some() {
        let lost = survey.lost_end.as_ref();
        fields.extend([
            ("lost_end_bytes", json!(lost.map_or(0, |end| end.missing_bytes))),
            ("lost_end_file", json!(lost.map(|end| end.file.display().to_string()))),
            ("lost_end_offset", json!(lost.map(|end| end.offset))),
        ]);
    }
    let others: Vec<Value> = survivor.cut_off().map(member_json).collect();
    fields.extend(survivor.witness().map(|at| ("witness", json!(format!("{}/{}", at.url, at.folder)))));
    fields.push(("cut_off", Value::Array(others)));
    fields
}

fn member_json((id, member, voter): &(NodeId, Member, bool)) -> Value {
    let role = if *voter { "voter" } else { "learner" };
    json!({ "id": id.get(), "name": member.name, "role": role, "peer_addr": member.peer_addr })
}

/// The report on the new cluster.
pub(super) fn result(created: &NewCluster) -> Vec<Field> {
    let mut fields = vec![
        ("new_cluster_id", json!(created.founder.cluster.get())),
        ("new_name", json!(created.founder.member.name)),
        ("new_id", json!(created.founder.id.get())),
    ];
    if let Some(made) = &created.made {
        fields.extend([
            ("peer_addr", json!(created.founder.member.peer_addr)),
            ("client_url", json!(created.founder.member.client_url)),
            ("keys", json!(made.keys)),
            ("revision_before", json!(made.revision_before.get())),
            ("revision", json!(made.revision.get())),
        ]);
    }
    fields.push(("old_data", json!(created.aside.as_ref().map(|path| path.display().to_string()))));
    fields
}

fn text(fields: &[Field]) -> String {
    fields::lines(fields, |value| match value {
        Value::Array(others) if others.is_empty() => "nobody".to_owned(),
        Value::Array(others) => others.iter().map(member_text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    })
}

fn member_text(member: &Value) -> String {
    let text = |name: &str| member[name].as_str().unwrap_or_default().to_owned();
    format!("{} (id {}, {}, {})", text("name"), member["id"], text("role"), text("peer_addr"))
}

/// Explains what a recovery would keep and lose.
fn consequences(survivor: &Survivor) -> String {
    let survey = survivor.survey();
    if survivor.has_quorum() {
        return "\nIt is the only voter: its quorum is not lost, and it can be started as it is.\n".to_owned();
    }
    let mut lines = Vec::new();
    if survivor.identity().is_some() && survivor.member().is_none_or(|(.., voter)| !voter) {
        lines.push(
            "It is not a voter, so acknowledged writes may not have reached it. Look for a voter first.".to_owned(),
        );
    }
    if let Some(end) = &survey.lost_end {
        lines.push(format!(
            "The log has lost its end: at byte {} of {} {}. It is intact up to {}. Writes \
             that were acknowledged after that are lost, unless another node has them.",
            end.offset,
            end.file.display(),
            end.reason,
            survey.last
        ));
    }
    let doubtful = survey.doubtful;
    lines.push(match doubtful.entries {
        0 => format!("Kept: everything up to {}.", survey.last),
        entries => format!(
            "Kept: everything up to {}. Of that, {entries} entries with {} writes are not marked as committed here: they \
             may or may not have been acknowledged.",
            survey.last, doubtful.commands
        ),
    });
    lines.push(match (survey.last_command_at, &survey.snapshot) {
        (Some(at), _) => format!(
            "Lost: writes that were acknowledged without this node. Writes after {} (by the leader's clock) may be missing; \
             their number is unknown.",
            time(at)
        ),
        (None, Some(snapshot)) => format!(
            "Lost: writes that are not in the snapshot. It was taken at {}, by a node that may have been lagging; the \
             number of missing writes is unknown.",
            time(snapshot.created_at)
        ),
        (None, None) => "Lost: writes that were acknowledged without this node; their number is unknown.".to_owned(),
    });
    lines.extend(survivor.witness().filter(|_| survivor.cut_off().next().is_some()).map(|WitnessLocation { url, folder, .. }| {
        format!(
            "Witness: the other site can serve as a second cluster. Make sure that its members are stopped, not paused or \
             cut off. Then delete {url}/{folder}, so that they can't be elected. The new cluster has no witness."
        )
    }));
    let others = survivor.cut_off().count();
    if others > 0 {
        lines.push(format!("Cut off: {others} members. The new cluster rejects their data."));
    }
    if others > 0 && survivor.identity().is_some() {
        let advice = "If another node survives, run this command there too, and choose the node with the greatest last_log, comparing \
         the numbers from left to right.";
        lines.push(advice.to_owned());
    }
    lines.iter().fold("\n".to_owned(), |text, line| text + line + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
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
