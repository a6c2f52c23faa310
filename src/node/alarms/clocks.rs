//! The alarm for clock skew between this node and the other members.
//!
//! If a majority of the clocks agree, only the nodes outside that majority raise the alarm.

use std::time::Duration;

use super::cause::{Cause, Causes};
use crate::raft::{ClockError, RaftNode};
use crate::types::AlarmName;
use crate::types::units::format_duration;

pub(super) fn clock_causes(raft: &RaftNode) -> Causes {
    let Some(error) = raft.clocks().own_error() else { return Causes::new() };
    let name = raft.roster().members.remove(&raft.id()).map_or_else(|| raft.id().to_string(), |member| member.name);
    vec![(name, skew_cause(error))]
}

fn skew_cause(ClockError { ahead_ms, is_outvoted }: ClockError) -> Cause {
    let off = format_duration(Duration::from_secs(ahead_ms.unsigned_abs() / 1_000));
    let way = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let effect = if is_outvoted {
        "as leader it timestamps writes with their time"
    } else {
        "no majority agrees on the time, so a leader timestamps writes with its own clock, and point-in-time recovery \
         may stop at the wrong write"
    };
    Cause {
        name: AlarmName::ClockDiffers,
        since: None,
        detail: format!("the clock of this node is {off} {way} those of the other members; {effect}"),
        action: "check the time synchronization (NTP) of its machine; 'quorate doctor' shows all clocks",
    }
}
