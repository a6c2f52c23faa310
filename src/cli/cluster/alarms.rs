//! `alarms` and `events`: what is wrong on the members now, and what has happened there recently.
//!
//! The exit code of `alarms` is 0 only if every member answered and none has an alarm.

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{ago, time};
use crate::types::WallTime;
use crate::wire::{AlarmInfo, ClusterEventInfo};

/// Show the active alarms of all members
///
/// The exit code is 0 without alarms, and 1 with alarms. It is 3 if no alarms were found but a member did not answer.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate alarms")]
pub(in crate::cli) struct Alarms {}

impl Alarms {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let reply = global.client()?.alarms().await?.value;
        global.print_with(&reply, |out| match (reply.alarms.is_empty(), reply.silent.is_empty()) {
            (true, true) => out.line("no alarms"),
            (true, false) => Ok(()),
            (false, _) => {
                out.table(&["ALARM", "ABOUT", "NODE", "SINCE", "WHAT"], reply.alarms.iter().map(row))?;
                reply.alarms.iter().try_for_each(|alarm| out.line(&advice(alarm)))
            }
        })?;
        let silent = match reply.silent.as_slice() {
            [] => String::new(),
            silent => format!("{} did not answer, so alarms may be missing", silent.join(", ")),
        };
        let summary = match reply.alarms.len() {
            0 if silent.is_empty() => return Ok(()),
            0 => return Err(Failure::unavailable(format!("the members that answered have no alarms, but {silent}"))),
            1 => "1 alarm is active".to_owned(),
            count => format!("{count} alarms are active"),
        };
        Err(Failure::refused(if silent.is_empty() { summary } else { format!("{summary}; {silent}") }))
    }
}

fn row(alarm: &AlarmInfo) -> Vec<String> {
    let since = ago(alarm.since_unix_ms);
    vec![alarm.name.clone(), alarm.subject.clone(), alarm.node.clone(), since, alarm.detail.clone()]
}

fn advice(AlarmInfo { name, subject, node, action, .. }: &AlarmInfo) -> String {
    format!("{name} ({subject}, reported by {node}): {action}")
}

/// Show recent elections, membership changes and alarms, newest first
///
/// It works without a leader. The members keep the events in memory, so they are lost if all members are down at once.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate events --limit 20")]
pub(in crate::cli) struct Events {
    /// Maximum number of events
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

impl Events {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let mut reply = global.client()?.cluster_events().await?.value;
        reply.events.truncate(self.limit.map_or(usize::MAX, |limit| limit as usize));
        global.print_with(&reply, |out| {
            out.table(&["TIME", "EVENT", "NODE", "DETAIL"], reply.events.iter().map(event_row))
        })?;
        if !reply.silent.is_empty() {
            note(&format!("{} did not respond, so events may be missing", reply.silent.join(", ")));
        }
        Ok(())
    }
}

fn event_row(ClusterEventInfo { time_unix_ms, kind, alarm, subject, detail, node }: &ClusterEventInfo) -> Vec<String> {
    let detail = alarm.as_ref().map_or_else(|| detail.clone(), |alarm| format!("{alarm} ({subject}): {detail}"));
    vec![time(WallTime::new(*time_unix_ms)), kind.clone(), node.clone(), detail]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_advice_names_the_affected_member_and_the_reporting_node() {
        let alarm = serde_json::json!({
            "name": "member_unreachable", "subject": "n3", "node": "n2", "node_id": 2, "since_unix_ms": 0,
            "detail": "", "action": "start the member",
        });
        let advice = advice(&serde_json::from_value(alarm).unwrap());
        assert_eq!(advice, "member_unreachable (n3, reported by n2): start the member");
    }
}
