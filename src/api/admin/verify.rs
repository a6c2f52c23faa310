//! `/v1/verify`: shows the status of replica verification, and starts a scrub on all members.

use crate::api::prelude::*;
use crate::node::ScrubSpeed;
use crate::wire::VerifyReply;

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
    let is_throttled = call.query(&["throttled"])?.flag("throttled")?.unwrap_or(false);
    call.reject_idempotency_key()?;
    body::read(body, BODY_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let speed = if is_throttled { ScrubSpeed::Throttled } else { ScrubSpeed::Full };
    let members = api.service().maintenance.verify_replicas(call.request(api, Some(speed))?).await?;
    json(StatusCode::ACCEPTED, &VerifyReply::of(members))
}
