//! `auth enable --setup-secret-file`: enables authentication with the token that `quorate init` has generated.
//! Nodes that wait for a bootstrap get it first (`bootstrap`).
//!
//! The token is on the operator's disk before the request is sent, so a lost response can't lock the operator out.

use std::path::Path;

use serde_json::json;

use super::bootstrap;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::connection::Connection;
use crate::config::secret_file;
use crate::service::NewToken;
use crate::types::UserName;

pub(super) async fn enable(
    global: &Global,
    user: &UserName,
    secret: &Path,
    overrides: bootstrap::Overrides,
) -> Result<(), Failure> {
    secret_file::require("--setup-secret-file", Some(secret))?;
    let token = global.access()?.token.and_then(|text| NewToken::given(user.as_str(), text, String::new()));
    let Some(token) = token else {
        return Err(Failure::usage(
            "--setup-secret-file needs the token from 'quorate init'; select the cluster with 'quorate context use'. \
             For a cluster that was set up by hand, give the secret with --token-file instead",
        ));
    };
    let client = global.client()?;
    let connection = global.connection()?;
    let setup = Connection { token: None, token_file: Some(secret.to_owned()), ..connection.clone() };
    Box::pin(bootstrap::run(connection, &setup, overrides)).await?;
    let status = client.auth().await?.value;
    let user = if status.enabled {
        status.user.ok_or_else(|| Failure::refused("authentication is already enabled, with another token"))?
    } else {
        let reply = setup.client_of(&setup.endpoints)?.enable_auth_as(user, Some(token.text)).await?.value;
        warn(global, &reply.other_administrators)?;
        user.to_string()
    };
    global.print(&json!({ "enabled": true, "user": user }), &format!("authentication is enabled; you are {user}"))
}

/// Warns of the risks that remain after authentication has been enabled.
pub(super) fn warn(global: &Global, other_administrators: &[String]) -> Result<(), Failure> {
    if !other_administrators.is_empty() {
        let others = other_administrators.join(", ");
        note(&format!("other administrators already exist: {others}; remove any that you don't know"));
    }
    if global.endpoints()?.iter().any(|endpoint| endpoint.starts_with("http:")) {
        note("without TLS, tokens are sent in plaintext: see docs/operate/tls.md");
    }
    Ok(())
}
