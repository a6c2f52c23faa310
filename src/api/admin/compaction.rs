//! `POST /v1/compact`: compacts history up to the revision that the caller names.

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;

use crate::api::context::Api;
use crate::api::request::body;
use crate::api::request::call::{Call, json};
use crate::api::response::problem::{BodyErrorResponses, Failure};
use crate::types::Revision;
use crate::wire::{CompactReply, CompactRequest, Problem};

/// Compact history
///
/// Removes versions of keys that were current only before the revision. Reads at earlier revisions then return 410.
/// Current values are kept, whatever their revision. Changes that a feed has yet to deliver are compacted after their
/// delivery.
#[utoipa::path(post, path = "/v1/compact", tag = "keys", params(
    ("Quorate-Timeout" = Option<String>, Header, description = "how long to wait, such as 5s; at most 60s"),
), request_body(content = CompactRequest), responses(
    BodyErrorResponses,
    (status = 200, description = "history is compacted up to `compacted_revision`", body = CompactReply),
    (status = 400, description = "bad_request: also for a revision that does not exist yet",
        body = Problem, content_type = "application/problem+json"),
    (status = 504, description = "outcome_unknown", body = Problem, content_type = "application/problem+json"),
))]
pub(in crate::api) async fn post_compact(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let parsed: CompactRequest = body::read_json(api, call, body, "{\"revision\": 1000}").await?;
    let oldest = api.service().maintenance.compact(call.request(api, Revision::new(parsed.revision))?).await?;
    json(StatusCode::OK, &CompactReply { compacted_revision: oldest.get() })
}
