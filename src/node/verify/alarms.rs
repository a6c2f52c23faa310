//! The alarms of replica verification.
//!
//! Their details name keys, so only administrators see them (`service::monitoring`). Their subjects are visible to
//! every user and in the metrics, and never name a key.

use super::{DifferenceReport, DifferingRange, Verifier};
use crate::node::alarms::cause::{Cause, Causes};
use crate::replica::corrupt_values::CorruptValues;
use crate::state::LostValues;
use crate::types::AlarmName;

/// The most key ranges in an alarm. `quorate verify --status` shows all.
const RANGES_SHOWN: usize = 3;

fn describe(report: &DifferenceReport) -> String {
    let DifferenceReport { reason, ranges, .. } = report;
    let shown = ranges.iter().take(RANGES_SHOWN);
    let shown: Vec<_> = shown.map(|range| DifferingRange::describe(&range.first, &range.last, range.keys)).collect();
    match ranges.len() {
        0 => reason.clone(),
        1..=RANGES_SHOWN => format!("{reason}; differing: {}", shown.join(", ")),
        all => format!("{reason}; differing: {} and {} more ranges", shown.join(", "), all - RANGES_SHOWN),
    }
}

pub(super) fn describe_lost(lost: &LostValues) -> String {
    format!("no reachable member has an intact copy of these values: {lost}")
}

fn lost_values(values: &CorruptValues, write_error: Option<&str>) -> Option<Cause> {
    let lost = Some(values.lost()).filter(|lost| !lost.is_empty())?;
    let (detail, action) = match write_error {
        Some(error) => (
            format!("these values are corrupt here: {lost}; an intact copy has arrived, but can't be stored: {error}"),
            "free disk space or raise the limit on this member; do not change the keys",
        ),
        None if values.is_apply_stuck() => (
            format!("{}; applying the log waits for one of them", describe_lost(&lost)),
            "bring back any member that is down; otherwise see docs/runbooks.md#a-value-is-lost",
        ),
        None => (
            format!("{}; reads of them fail, and so do full backups and catch-ups by snapshot", describe_lost(&lost)),
            "bring back any member that is down, or write the keys again and compact; see docs/runbooks.md#a-value-is-lost",
        ),
    };
    Some(Cause { name: AlarmName::ValueLost, since: None, detail, action })
}

impl Verifier {
    pub(super) fn alarm_causes(&self) -> Causes {
        let state = self.state();
        let about = |name, report: &DifferenceReport, outcome: &str, action| {
            let detail = format!("{}; {outcome}", describe(report));
            (self.name.clone(), Cause { name, since: Some(report.detected_at), detail, action })
        };
        let mismatch_action =
            "run 'quorate verify', and bring back any member that is down; see docs/runbooks.md#replicas-differ";
        let mut causes = Causes::new();
        match &state.report {
            Some(report) if self.is_quarantined() => {
                let outcome = match &state.repair_error {
                    None => "this member serves nothing while it is refilled".to_owned(),
                    Some(error) => format!("this member serves nothing, and can't be refilled: {error}"),
                };
                let action =
                    "follow the repair with 'quorate verify --status'; see docs/runbooks.md#a-replica-is-quarantined";
                causes.push(about(AlarmName::ReplicaQuarantined, report, &outcome, action));
            }
            Some(report) if self.condition().finding().is_some() => {
                let outcome = match self.config.repairs {
                    _ if self.raft.forked_leader().is_some() => "this member keeps its data; see member_forgot",
                    true => "this member keeps serving, because no healthy majority has outvoted it",
                    false => "this member keeps serving, because of --verify-repair=false",
                };
                causes.push(about(AlarmName::ReplicaMismatch, report, outcome, mismatch_action));
            }
            _ if !state.differing.is_empty() => {
                let names = self.names(&state.differing).join(", ");
                let detail = format!("the state hash of {names} differs from that of this member");
                let cause = Cause { name: AlarmName::ReplicaMismatch, since: None, detail, action: mismatch_action };
                causes.push((self.name.clone(), cause));
            }
            _ => {}
        }
        if let Some(report) = &state.repaired {
            let action =
                "check this machine's disk and memory, then remove the folder 'diverged' in its data directory";
            causes.push(about(AlarmName::ReplicaRepaired, report, "this member was refilled", action));
        }
        let lost = lost_values(&self.raft.integrity().corrupt_values(), state.value_write_error.as_deref());
        causes.extend(lost.map(|cause| (self.name.clone(), cause)));
        for (subject, what) in &state.corrupt_files {
            let action = "check this machine's disk, then run 'quorate verify'; see docs/runbooks.md#the-scrub-found-a-corrupt-file";
            let cause = Cause { name: AlarmName::ScrubCorruptFile, since: None, detail: what.clone(), action };
            causes.push(((*subject).to_owned(), cause));
        }
        causes
    }
}
