//! The text of a plan, and the result of `node recover` and `node rejoin`. The last line is the next command.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde::Deserialize;
use serde_json::json;

use crate::backup::restore::plan::RestorePoint;
use crate::cli::Failure;
use crate::cli::failure::Exit;
use crate::cli::recovery::restore;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size, time};
use crate::process::machine::Machine;
use crate::raft::WitnessLocation;
use crate::recovery::{Check, FencePlan, Plan, Site, Source};
use crate::types::ClusterId;
use crate::types::escape::quoted;

/// A few lines: the source, what is lost, and what is fenced.
pub(super) fn plan(plan: &Plan, site: &Site<'_>) -> String {
    let name = &site.member.name;
    let dir = site.data_dir.display();
    let mut lines = vec![match site.is_rehearsal {
        true => format!("Plan:      rehearse a recovery of cluster {} in {dir}.", plan.cluster),
        false => format!("Plan:      replace cluster {} by a new one, with {name} as its only member.", plan.cluster),
    }];
    let (source, lost) = source_and_loss(&plan.source);
    lines.push(format!("Source:    {source}."));
    lines.push(format!("Lost:      {lost}. Any old data in {dir} is moved aside."));
    lines.push(match &plan.fence {
        FencePlan::Fence(urls) => format!("Fenced:    the witness {}.", urls.join(" and ")),
        FencePlan::IfArchived => "Fenced:    the witness, if the archive names one.".to_owned(),
        FencePlan::NoWitness | FencePlan::Keep => "Fenced:    nothing.".to_owned(),
    });
    lines.extend(plan.access.describe().lines().map(str::to_owned));
    if let Source::Archive { clock_anomaly: Some(anomaly), .. } = plan.source {
        lines.push(restore::warning(anomaly));
    }
    let running = plan.old_members.join(", ");
    if plan.old_cluster_serves {
        lines.push(format!("Warning:   the old cluster serves at {running}. Stop its clients: their writes are lost."));
    } else if !running.is_empty() {
        lines.push(format!("Warning:   the old cluster still runs at {running}."));
    }
    if !site.is_rehearsal {
        lines.push(
            "Warning:   a majority of the old members serves as a second cluster, unless it reaches this node first."
                .to_owned(),
        );
    }
    lines.join("\n") + "\n"
}

fn source_and_loss(source: &Source) -> (String, String) {
    match source {
        Source::Node { last_log, last_write_at, has_lost_end, has_unread_archive } => {
            let after = last_write_at.map(|at| format!(" after {}", time(at))).unwrap_or_default();
            let end = if *has_lost_end { ", and the corrupt end of this node's log" } else { "" };
            let archive = if *has_unread_archive { " or the unreadable archive" } else { "" };
            (
                format!("this node's data, up to entry {last_log}"),
                format!("writes{after} that only other nodes{archive} have{end}"),
            )
        }
        Source::NodeAndArchive { name, last_log, bytes } => (
            format!("this node's data and {} from archive {name}, up to entry {last_log}", size(*bytes)),
            "writes that were not archived yet".to_owned(),
        ),
        Source::Archive { name, point: RestorePoint::Latest, archived_until, bytes, .. } => (
            format!("{} from archive {name}, up to its end", size(*bytes)),
            format!("writes after {}, which were not archived", time(*archived_until)),
        ),
        Source::Archive { name, point, archived_until, bytes, .. } => (
            format!("{} from archive {name}, up to {point}", size(*bytes)),
            format!("all writes after {point}; the archive has writes until {}", time(*archived_until)),
        ),
    }
}

/// A result, as lines and as the fields of a JSON object.
pub(super) struct Report {
    pub(super) lines: Vec<String>,
    pub(super) fields: Vec<Field>,
    cluster: ClusterId,
    old_cluster_serves: bool,
}

impl Report {
    pub(super) fn new(cluster: ClusterId, has_changed: bool) -> Self {
        let fields = vec![("cluster_id", json!(cluster.get())), ("changed", json!(has_changed))];
        Self { lines: Vec::new(), fields, cluster, old_cluster_serves: false }
    }

    /// Adds the result of the check, what is suspended, and the next command. `peer_addr` is this node's.
    pub(super) fn add_check(&mut self, check: &Check, peer_addr: &str) {
        let voters = check.voters.join(", ");
        let old = check.old_members.join(", ");
        self.lines.push(format!("Serving:   cluster {}, at revision {}, on {voters}.", self.cluster, check.revision));
        self.old_cluster_serves = check.old_cluster_serves;
        if check.old_cluster_serves {
            self.lines
                .push(format!("Warning:   the old cluster still serves at {old}, so clients can see two stores."));
        }
        let resume = resume_commands(check);
        self.fields.extend([
            ("revision", json!(check.revision.get())),
            ("voters", json!(check.voters)),
            ("old_members", json!(check.old_members)),
            ("old_cluster_serves", json!(check.old_cluster_serves)),
            ("resume", json!(resume)),
        ]);
        if !resume.is_empty() {
            self.lines.push("Suspended: once all nodes have rejoined, run on the operator's machine:".to_owned());
            self.lines.extend(resume.iter().map(|command| format!("  {command}")));
        }
        let rejoin = format!("quorate node rejoin {}", quoted(peer_addr.as_ref()));
        if !old.is_empty() {
            self.set_next(&format!("Next, as root on each node that has not rejoined, such as {old}:"), rejoin);
        } else if check.voters.len() < check.former_voters {
            self.set_next("Next, as root on each node that has not rejoined:", rejoin);
        } else {
            self.set_next("Next, on the operator's machine:", "quorate doctor".to_owned());
        }
    }

    /// For a node without the service: the operator starts it.
    pub(super) fn set_manual_start(&mut self, machine: &Machine) {
        let file = machine.config_file.display();
        self.lines.push(format!("The service quorate does not use {file}, so the node was not started."));
        self.set_next("Next, start the node. Then repeat this command for its check:", machine.serve_command());
    }

    pub(super) fn set_next(&mut self, place: &str, command: String) {
        self.lines.extend([place.to_owned(), format!("  {command}")]);
        self.fields.push(("next", json!(command)));
    }

    /// No error message follows the text, so that the next command stays last.
    pub(super) fn print(self, global: &Global) -> Result<ExitCode, Failure> {
        global.print_with(&fields::object(self.fields), |out| self.lines.iter().try_for_each(|line| out.line(line)))?;
        Ok(if self.old_cluster_serves { ExitCode::from(Exit::Refused as u8) } else { ExitCode::SUCCESS })
    }
}

fn resume_commands(check: &Check) -> Vec<String> {
    let targets = check.suspended_targets.iter().map(|name| format!("quorate backup set {name}"));
    let syncs = check.paused_syncs.iter().map(|name| format!("quorate sync resume {name}"));
    check.missing_witness.iter().map(add_witness_command).chain(targets).chain(syncs).collect()
}

/// The flags of `member add --witness`, as a witness's declaration has them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct WitnessFlags {
    options: BTreeMap<String, String>,
    credentials_file: Option<String>,
}

fn add_witness_command(witness: &WitnessLocation) -> String {
    let flags: WitnessFlags = serde_json::from_str(&witness.declaration).unwrap_or_default();
    let mut words = vec![format!("quorate member add --witness {}", quoted(witness.url.as_ref()))];
    for (name, value) in &flags.options {
        words.push(format!("--store-option {}", quoted(format!("{name}={value}").as_ref())));
    }
    words.extend(flags.credentials_file.map(|file| format!("--credentials-file {}", quoted(file.as_ref()))));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_witness_is_added_again_with_its_options_and_credentials() {
        let declaration =
            json!({ "options": { "region": "eu west" }, "credentials_file": "/etc/quorate/w" }).to_string();
        let witness = WitnessLocation { url: "s3://b/p".into(), declaration, folder: "witness-1".into() };
        assert_eq!(
            add_witness_command(&witness),
            "quorate member add --witness s3://b/p --store-option 'region=eu west' --credentials-file /etc/quorate/w"
        );
    }
}
