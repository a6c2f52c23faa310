//! `backup status` and `backup run`: the state of archiving in a running cluster.
//!
//! `status` shows all targets, then exits with code 3 if one has no archiving node. `run --wait` succeeds only once the
//! snapshot is archived.

use std::time::Duration;

use crate::cli::Failure;
use crate::cli::output::known;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::ago;
use crate::clock;
use crate::config::{Span, wait};
use crate::types::units::format_duration;
use crate::wire::{ArchivingFailureInfo, BackupInfo};

/// How long `--wait` allows for a requested backup to show as running in the contacted node's status.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// How often `--wait` checks whether the snapshot is archived.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The heading of the status table.
const COLUMNS: [&str; 11] =
    ["NAME", "STORE", "ARCHIVES", "RPO", "REVISION", "LAST FULL", "VERIFIED", "DRILLED", "HELD", "OBJECTS", "BYTES"];

/// Show the status of each backup target
///
/// It shows the last archived revision, how much would be lost if all nodes failed now (RPO), which node archives, the
/// last verification and drill, and any errors.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup status")]
pub(in crate::cli) struct Status {}

/// Archive a full snapshot now, outside the schedule
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup run main --wait")]
pub(in crate::cli) struct Run {
    /// Name of the backup target
    #[arg(value_name = "NAME")]
    name: String,
    /// Wait until the snapshot is archived, for at most --patience
    #[arg(long)]
    wait: bool,
    /// Timeout for --wait
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = wait)]
    patience: Span,
}

impl Status {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let backups = global.client()?.backups().await?.value;
        global.print_with(&backups, |out| {
            if backups.backups.is_empty() {
                return out.line(
                    "there are no backup targets; run 'quorate backup add', or add a [[backup]] block to the nodes' \
                     configuration",
                );
            }
            out.table(&COLUMNS, backups.backups.iter().map(row))?;
            backups.backups.iter().flat_map(problems).try_for_each(|line| out.line(&line))
        })?;
        match backups.backups.iter().find(|backup| backup.active.is_none()) {
            None => Ok(()),
            Some(backup) => Err(Failure::unavailable(format!("no node is archiving to {}", backup.name))),
        }
    }
}

/// One line for each problem of a target.
fn problems(backup: &BackupInfo) -> Vec<String> {
    let name = &backup.name;
    let mut problems: Vec<String> = backup.idle.iter().map(|why| format!("{name}: {why}")).collect();
    let fails =
        |trouble: &ArchivingFailureInfo| format!("{name}: archiving fails on node {}: {}", trouble.node, trouble.error);
    problems.extend(backup.troubles.iter().map(fails));
    if let Some(proofs) = &backup.proofs {
        let failed = proofs.failed.iter();
        problems.extend(failed.map(|failed| format!("{name}: the archive failed a check: {}", failed.finding)));
        let drill = proofs.drill_error.iter();
        problems.extend(drill.map(|error| format!("{name}: a drill could not run: {error}")));
    }
    problems
}

fn row(backup: &BackupInfo) -> Vec<String> {
    let span = |ms: u64| format_duration(Duration::from_millis(ms));
    // Show FAILED if the last failed verification or drill is newer than the last successful one of the same kind.
    let proofs = backup.proofs.as_ref();
    let last_check = |kind: &str, at: Option<u64>| match (at, proofs.and_then(|proofs| proofs.failed.as_ref())) {
        (at, Some(failed)) if at < Some(failed.time_unix_ms) && failed.finding.starts_with(kind) => "FAILED".to_owned(),
        (None, _) if proofs.is_some() => "never".to_owned(),
        (at, _) => known(at.map(ago)),
    };
    let full = backup.full.map(|full| ago(full.time_unix_ms));
    let store = if backup.encrypted { backup.url.clone() } else { format!("{} (NOT encrypted)", backup.url) };
    vec![
        backup.name.clone(),
        store,
        backup.active.map_or_else(|| "none".to_owned(), |id| format!("node {id}")),
        known(backup.rpo_ms.map(span)),
        known(backup.archived_revision),
        known(full),
        last_check("verify", proofs.and_then(|proofs| proofs.verified_unix_ms)),
        last_check("drill", proofs.and_then(|proofs| proofs.drilled_unix_ms)),
        known(backup.held_entries),
        known(backup.objects),
        known(backup.bytes),
    ]
}

impl Run {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let snapshot_status = async || {
            let backups = client.backups().await?.value.backups;
            let found = backups.into_iter().find(|backup| backup.name == self.name);
            Ok::<_, Failure>(
                found.map_or((None, false, None), |backup| (backup.full, backup.full_under_way, backup.active)),
            )
        };
        let before = snapshot_status().await?.0.map(|full| full.time_unix_ms);
        let mut accepted = client.run_backup(&self.name).await?.value;
        if !self.wait {
            let text = format!("node {} is uploading a full snapshot to {}", accepted.node, accepted.name);
            return global.print(&accepted, &text);
        }
        let deadline = clock::now() + self.patience.0;
        let mut settled = clock::now() + SETTLED_AFTER;
        loop {
            client.leave_leaderless_member().await;
            let (full, under_way, archiver) = snapshot_status().await?;
            let is_idle = !under_way && archiver == Some(accepted.node);
            // Without new writes the snapshot keeps its timestamp, so an idle archiver also counts as done.
            let done = |at: u64| Some(at) != before || is_idle && clock::now() >= settled;
            if let Some(full) = full.filter(|full| done(full.time_unix_ms)) {
                return global.print(&full, &format!("archived at revision {}, {} bytes", full.revision, full.bytes));
            }
            if clock::now() >= deadline {
                return Err(Failure::unavailable("the full snapshot is not archived yet; see 'quorate backup status'"));
            }
            // A new archiver does not know the request. If it can't take it yet, the next round asks again.
            if archiver.is_some_and(|archiver| archiver != accepted.node)
                && let Ok(reply) = client.run_backup(&self.name).await
            {
                accepted = reply.value;
                settled = clock::now() + SETTLED_AFTER;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_size_of_an_archive_is_unknown_until_a_node_has_read_it() {
        let size = |objects: Option<u64>| {
            let backup = json!({
                "name": "main", "url": "s3://bucket", "encrypted": true, "durable": true, "active": 1,
                "candidates": [1], "full_under_way": false, "objects": objects, "bytes": objects.map(|count| count * 100),
                "troubles": [], "origin": "api", "errors": 0,
            });
            row(&serde_json::from_value(backup).unwrap()).split_off(9)
        };
        assert_eq!(size(None), ["-", "-"]);
        assert_eq!(size(Some(3)), ["3", "300"]);
    }
}
