//! `POST /v1/compact`: compacts history up to the revision that the caller names.

use crate::api::prelude::*;
use crate::types::Revision;
use crate::wire::{CompactReply, CompactRequest};

/// Compact history
///
/// Removes versions of keys that were current only before the revision. Reads at earlier revisions then return 410.
/// Current values are kept, whatever their revision. Changes that a feed has yet to deliver are compacted after their
/// delivery.
#[utoipa::path(post, path = "/v1/compact", tag = "keys", params(Timeout), request_body(content = CompactRequest),
    responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "history is compacted up to `compacted_revision`", body = CompactReply),
    (status = 400, description = "bad_request: also for a revision that does not exist yet"),
))]
pub(in crate::api) async fn post_compact(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let parsed: CompactRequest = body::read_json(api, call, body, "{\"revision\": 1000}").await?;
    let oldest = api.service().maintenance.compact(call.request(api, Revision::new(parsed.revision))?).await?;
    json(StatusCode::OK, &CompactReply { compacted_revision: oldest.get() })
}
