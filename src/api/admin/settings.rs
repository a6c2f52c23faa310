//! `GET /v1/settings`: the settings that this node runs with, for administrators.

use crate::api::prelude::*;
use crate::wire::SettingsReply;

/// Get the settings of this node
///
/// Returns the settings that the node was started with, including defaults. Secrets are shown as `***`. The node needs no
/// quorum to respond.
#[utoipa::path(get, path = "/v1/settings", tag = "cluster", responses(
    (status = 200, description = "this node's settings", body = SettingsReply),
    (status = 503, description = "not_ready: the node does not know yet whether authentication is enabled"),
))]
pub(in crate::api) async fn get_settings(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (settings, unretired_etcd_dir) = api.service().monitoring.settings(&call.caller).await?;
    json(StatusCode::OK, &SettingsReply { settings, unretired_etcd_dir })
}
