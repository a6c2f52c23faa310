//! Converts the status of replica verification to JSON types.

use crate::node::{self, DifferenceReport, ReplicaStatus, ScrubSummary, VerifyPhase};
use crate::types::NodeId;
use crate::wire::{
    DifferenceInfo, DifferingRangeInfo, ReplicaInfo, ReplicaState, ScrubInfo, ScrubResult, VerifyProgressInfo,
    VerifyReply,
};

impl VerifyReply {
    /// The response for members with their names and their status, if they have answered.
    pub(crate) fn of(members: Vec<(NodeId, String, Option<ReplicaStatus>)>) -> Self {
        let info = |(id, name, status): (NodeId, String, Option<ReplicaStatus>)| ReplicaInfo {
            id: id.get(),
            name,
            ..status.map(ReplicaInfo::of).unwrap_or_default()
        };
        Self { members: members.into_iter().map(info).collect() }
    }
}

impl ReplicaInfo {
    fn of(status: ReplicaStatus) -> Self {
        let phase = |phase| match phase {
            VerifyPhase::Records => "records",
            VerifyPhase::Keys => "keys",
            VerifyPhase::Snapshots => "snapshots",
            VerifyPhase::Log => "log",
            VerifyPhase::Narrowing => "narrowing",
            VerifyPhase::Refilling => "refilling",
        };
        Self {
            state: match status.state {
                node::ReplicaState::Ok => ReplicaState::Ok,
                node::ReplicaState::Mismatch => ReplicaState::Mismatch,
                node::ReplicaState::Quarantined => ReplicaState::Quarantined,
            },
            pending: status.is_pending,
            compared_index: status.compared_index.map(|index| index.get()),
            progress: status.progress.map(|progress| VerifyProgressInfo {
                phase: phase(progress.phase).to_owned(),
                done: progress.done,
                total: progress.total,
            }),
            last_scrub: status.last_scrub.map(ScrubInfo::of),
            report: status.report.map(DifferenceInfo::of),
            ..Self::default()
        }
    }
}

impl ScrubInfo {
    fn of(ScrubSummary { finished_at, duration_ms, records, bytes, result }: ScrubSummary) -> Self {
        let (result, detail) = match result {
            node::ScrubResult::Ok => (ScrubResult::Ok, None),
            node::ScrubResult::Incomplete(why) => (ScrubResult::Incomplete, Some(why)),
            node::ScrubResult::Corrupt(what) => (ScrubResult::Corrupt, Some(what)),
        };
        Self { finished_unix_ms: finished_at.get(), duration_ms, records, bytes, result, detail }
    }
}

impl DifferenceInfo {
    fn of(report: DifferenceReport) -> Self {
        let range = |node::DifferingRange { first, last, keys }| DifferingRangeInfo { first, last, keys };
        Self {
            detected_unix_ms: report.detected_at.get(),
            log_index: report.log_index.get(),
            revision: report.revision.get(),
            reason: report.reason,
            witnesses: report.witnesses.into_iter().map(|(_, name)| name).collect(),
            ranges: report.ranges.into_iter().map(range).collect(),
            ranges_complete: report.are_ranges_complete,
            repaired_unix_ms: report.repaired_at.map(|at| at.get()),
        }
    }
}
