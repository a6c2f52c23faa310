//! `alarms`.
//!
//! Guarantees: exit code 1 if there are alarms, 3 if a member could not be asked and there are none; 0 means that all is
//! well. Leaves out: raising them (`node`).

use std::time::Duration;

use super::Failure;
use super::connect::Global;
use super::output::{Format, heading};
use crate::api::model::AlarmInfo;
use crate::clock;

/// Show what an operator should look at, on all members
///
/// Ends with exit code 0 if there is nothing, 1 if there is something, 3 if a member did not answer.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate alarms")]
pub(super) struct Alarms {}

impl Alarms {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let reply = global.client()?.alarms().await?.value;
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&reply)?,
            Format::Text if reply.alarms.is_empty() && reply.silent.is_empty() => out.line("no alarms")?,
            Format::Text if reply.alarms.is_empty() => {}
            Format::Text => {
                let rows = std::iter::once(heading(&["ALARM", "ABOUT", "NODE", "SINCE", "WHAT"]));
                out.table(&rows.chain(reply.alarms.iter().map(row)).collect::<Vec<_>>())?;
                for alarm in &reply.alarms {
                    out.line(&format!("{} ({}): {}", alarm.name, alarm.node, alarm.action))?;
                }
            }
        }
        out.finish()?;
        let silent = match reply.silent.as_slice() {
            [] => String::new(),
            silent => format!("{} did not answer, so what stands there is not known", silent.join(", ")),
        };
        let standing = match reply.alarms.len() {
            0 if silent.is_empty() => return Ok(()),
            0 => return Err(Failure::unavailable(format!("no alarms of the members that answered, but {silent}"))),
            1 => "1 alarm stands".to_owned(),
            count => format!("{count} alarms stand"),
        };
        Err(Failure::refused(if silent.is_empty() { standing } else { format!("{standing}; {silent}") }))
    }
}

fn row(alarm: &AlarmInfo) -> Vec<String> {
    let age = clock::wall().get().saturating_sub(alarm.since_unix_ms) / 1_000;
    let since = format!("{} ago", humantime::format_duration(Duration::from_secs(age)));
    vec![alarm.name.clone(), alarm.subject.clone(), alarm.node.clone(), since, alarm.detail.clone()]
}
