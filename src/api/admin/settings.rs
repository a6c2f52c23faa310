//! `GET /v1/settings`: the settings that this node runs with, for administrators.

use axum::response::Response;
use http::StatusCode;

use crate::api::context::Api;
use crate::api::request::call::{Call, json};
use crate::api::response::problem::Failure;
use crate::wire::{Problem, SettingsReply};

/// Get the settings of this node
///
/// Returns the settings that the node was started with, including defaults. Secrets are shown as `***`. The node needs no
/// quorum to respond.
#[utoipa::path(get, path = "/v1/settings", tag = "cluster", responses(
    (status = 200, description = "this node's settings", body = SettingsReply),
    (status = 400, description = "bad_request", body = Problem, content_type = "application/problem+json"),
    (status = 403, description = "permission_denied", body = Problem, content_type = "application/problem+json"),
    (status = 503, description = "not_ready: the node does not know yet whether authentication is enabled",
        body = Problem, content_type = "application/problem+json"),
))]
pub(in crate::api) async fn get_settings(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (settings, unretired_etcd_dir) = api.service().monitoring.settings(&call.caller).await?;
    json(StatusCode::OK, &SettingsReply { settings, unretired_etcd_dir })
}
