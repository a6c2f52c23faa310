//! `/v1/verify`: shows the status of replica verification, and starts a scrub on all members.

use crate::api::prelude::*;
use crate::node::{self, DifferenceReport, ReplicaStatus, ScrubSpeed, ScrubSummary, VerifyPhase};
use crate::types::NodeId;
use crate::wire::{
    DifferenceInfo, DifferingRangeInfo, ReplicaInfo, ReplicaState, ScrubInfo, ScrubResult, VerifyProgressInfo,
    VerifyReply,
};

/// The largest body that a request to start a scrub may have. The body is ignored.
const BODY_BYTES_MAX: usize = 1024;

/// Get the status of replica verification
///
/// For each member: whether its replica can be trusted, the progress and result of its scrub, and the report of the newest
/// difference. Any node answers for all members, even a quarantined one.
#[utoipa::path(get, path = "/v1/verify", tag = "operations", params(Timeout), responses(
    NotReady,
    (status = 200, description = "the status of each member", body = VerifyReply),
))]
pub(in crate::api) async fn get_verify(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let members = api.service().maintenance.verify_replicas(call.request(api, None)?).await?;
    json(StatusCode::OK, &VerifyReply::of(members))
}

/// Verify all replicas now
///
/// Each member compares its state with the others', and rereads its data from the disk. Poll `GET /v1/verify` until no
/// member is `pending`. A member that is already working on such a request continues with it.
#[utoipa::path(post, path = "/v1/verify", tag = "operations", params(
    ("throttled" = Option<bool>, Query, description = "read as slowly as a regular scrub; false by default"),
    Timeout,
), responses(
    NotReady,
    (status = 202, description = "the members that answered have started", body = VerifyReply),
    (status = 408, description = "bad_request: the body arrived too slowly"),
    (status = 413, description = "value_too_large"),
))]
pub(in crate::api) async fn post_verify(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let is_throttled = call.plain_query(&["throttled"])?.flag("throttled")?;
    body::read(body, BODY_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let speed = if is_throttled { ScrubSpeed::Throttled } else { ScrubSpeed::Full };
    let members = api.service().maintenance.verify_replicas(call.request(api, Some(speed))?).await?;
    json(StatusCode::ACCEPTED, &VerifyReply::of(members))
}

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
