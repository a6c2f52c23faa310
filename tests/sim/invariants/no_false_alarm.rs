//! Replica verification never reports a healthy replica as corrupt, despite crashes, partitions, compactions and
//! snapshots.
//!
//! It is checked in runs that change no stored record, so any report of a difference is false. A corrupt file may be
//! reported only on a machine whose disk was damaged.

use std::collections::BTreeMap;

use quorate::internals::node::{Alarm, ReplicaState, ReplicaStatus, ScrubResult};
use quorate::types::{LogIndex, WallTime};

use super::Violation;
use crate::sim::network::MachineIndex;

const INVARIANT: &str = "no false alarm of replica verification";

/// Coverage counters, which show that replica verification ran at all.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct VerifyEvents {
    /// Comparisons at a new log position that found another member equal.
    pub(crate) comparisons: u64,
    /// Scrubs that checked everything.
    pub(crate) scrubs: u64,
}

/// What each machine has reported last.
#[derive(Default)]
pub(super) struct NoFalseAlarm {
    compared: BTreeMap<MachineIndex, LogIndex>,
    scrubbed: BTreeMap<MachineIndex, WallTime>,
    pub(super) events: VerifyEvents,
}

impl NoFalseAlarm {
    pub(super) fn check(
        &mut self,
        place: MachineIndex,
        status: &ReplicaStatus,
        alarms: &[Alarm],
        was_damaged: bool,
    ) -> Result<(), Violation> {
        let is_false = |name: &str| name.starts_with("replica_") || (name.starts_with("scrub_") && !was_damaged);
        if let Some(alarm) = alarms.iter().find(|alarm| is_false(&alarm.name)) {
            return Err(Violation::new(INVARIANT, format!("machine {place} raises {alarm:?}")));
        }
        let result = status.last_scrub.as_ref().map(|scrub| &scrub.result);
        let is_corrupt = matches!(result, Some(ScrubResult::Corrupt(_))) && !was_damaged;
        if status.state != ReplicaState::Ok || status.report.is_some() || is_corrupt {
            return Err(Violation::new(INVARIANT, format!("machine {place} reports {status:?}")));
        }
        if let Some(index) = status.compared_index {
            self.events.comparisons += u64::from(self.compared.insert(place, index) != Some(index));
        }
        if let Some(scrub) = status.last_scrub.as_ref().filter(|scrub| scrub.result == ScrubResult::Ok) {
            self.events.scrubs += u64::from(self.scrubbed.insert(place, scrub.finished_at) != Some(scrub.finished_at));
        }
        Ok(())
    }
}
