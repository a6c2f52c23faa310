//! `events`: lists the recent elections, membership changes and alarms.

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::time;
use crate::types::WallTime;
use crate::wire::ClusterEventInfo;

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
        global
            .print_with(&reply, |out| out.table(&["TIME", "EVENT", "NODE", "DETAIL"], reply.events.iter().map(row)))?;
        if !reply.silent.is_empty() {
            note(&format!("{} did not respond, so events may be missing", reply.silent.join(", ")));
        }
        Ok(())
    }
}

fn row(ClusterEventInfo { time_unix_ms, kind, alarm, subject, detail, node }: &ClusterEventInfo) -> Vec<String> {
    let detail = alarm.as_ref().map_or_else(|| detail.clone(), |alarm| format!("{alarm} ({subject}): {detail}"));
    vec![time(WallTime::new(*time_unix_ms)), kind.clone(), node.clone(), detail]
}
