//! `alarms`: lists the active alarms of all members.
//!
//! The exit code is 0 only if every member answered and none has an alarm.

use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::ago;
use crate::wire::AlarmInfo;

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
