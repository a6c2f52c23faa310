//! `auth enable --setup-secret-file`: enables authentication with the token that `quorate init` has generated.
//! Nodes that wait for a bootstrap get it first. They keep all progress, so the command is safe to interrupt and to repeat.
//!
//! The token is on the operator's disk before the request is sent, so a lost response can't lock the operator out.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::connection::Connection;
use crate::client::{Client, Error};
use crate::clock;
use crate::config::secret_file;
use crate::service::NewToken;
use crate::types::UserName;
use crate::wire::{BootstrapReply, BootstrapRequest};

pub(super) async fn enable(
    global: &Global,
    user: &UserName,
    secret: &Path,
    overrides: Overrides,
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
    Box::pin(bootstrap(connection, &setup, overrides)).await?;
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

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(200);

/// The longest wait for the status of one node.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(5);

// The options that override a refusal to bootstrap.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Overrides {
    /// Bootstrap a new, empty cluster even if a backup target of the nodes holds an archive, or can't be read
    #[arg(long, requires = "setup_secret_file")]
    ignore_archive: bool,
    /// Bootstrap even if a peer does not respond, and the endpoints are no majority of the peers
    #[arg(long, requires = "setup_secret_file")]
    ignore_silent_peers: bool,
}

/// The clients of one endpoint.
struct Endpoint {
    /// With the token of the context.
    status: Client,
    /// With the setup secret.
    setup: Client,
}

/// An endpoint has responded, and is no node that waits for a bootstrap.
struct NotWaiting;

/// The status of a waiting node, or why it did not respond.
type EndpointStatus = Result<BootstrapReply, String>;

impl Endpoint {
    async fn status(&self) -> Result<EndpointStatus, NotWaiting> {
        match self.status.bootstrap_status().await {
            Ok(reply) if reply.value.waiting => Ok(Ok(reply.value)),
            Err(Error::Unavailable { last, problem: None, .. }) => Ok(Err(last)),
            // The command's next request reports any other error.
            Ok(_) | Err(_) => Err(NotWaiting),
        }
    }
}

async fn statuses(endpoints: &[Endpoint]) -> Result<Vec<EndpointStatus>, NotWaiting> {
    let mut calls = Vec::new();
    for endpoint in endpoints {
        calls.push(endpoint.status());
    }
    try_join_all(calls).await
}

/// Returns as soon as one endpoint does not wait for a bootstrap. `setup` is `connection` with the setup secret.
async fn bootstrap(connection: &Connection, setup: &Connection, overrides: Overrides) -> Result<(), Failure> {
    let Overrides { ignore_archive, ignore_silent_peers } = overrides;
    let deadline = clock::now() + connection.timeout;
    let quick = Connection { timeout: connection.timeout.min(STATUS_TIMEOUT_MAX), ..connection.clone() };
    let mut endpoints = Vec::new();
    for url in &connection.endpoints {
        endpoints.push(Endpoint { status: quick.client_once(url)?, setup: setup.client_once(url)? });
    }
    let mut is_announced = false;
    loop {
        let Ok(all) = statuses(&endpoints).await else { return Ok(()) };
        let silent: Vec<String> = all.iter().filter_map(|status| status.as_ref().err().cloned()).collect();
        let waiting_for = if silent.is_empty() {
            let nodes: Vec<BootstrapReply> = all.into_iter().flatten().collect();
            let request = BootstrapRequest { members: initial_members(&nodes)?, ignore_archive, ignore_silent_peers };
            match Box::pin(send_to_all(&endpoints, &nodes, &request)).await {
                Ok(reason) => {
                    if !std::mem::replace(&mut is_announced, true) {
                        let names: Vec<&str> = request.members.keys().map(String::as_str).collect();
                        note(&format!("bootstrapping a new cluster of {}", names.join(", ")));
                    }
                    reason
                }
                Err(error @ (Error::Unavailable { .. } | Error::OutcomeUnknown { .. })) => error.to_string(),
                // Another run of this command may have completed the bootstrap meanwhile.
                Err(error) => return statuses(&endpoints).await.map_or(Ok(()), |_| Err(error.into())),
            }
        } else {
            format!("a bootstrap needs the nodes at all endpoints, but not all respond: {}", silent.join("; "))
        };
        if clock::now() + PAUSE >= deadline {
            return Err(Failure::unavailable(format!(
                "no cluster is running yet: {waiting_for}. Check the nodes, and run this command again, with a longer \
                 --timeout if necessary"
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The names and peer addresses of the nodes. Two endpoints may lead to the same node.
fn initial_members(nodes: &[BootstrapReply]) -> Result<BTreeMap<String, String>, Failure> {
    let mut members = BTreeMap::new();
    for BootstrapReply { name, peer_addr, .. } in nodes {
        if let Some(other) = members.insert(name.clone(), peer_addr.clone()).filter(|other| other != peer_addr) {
            return Err(Failure::usage(format!(
                "the nodes at {other} and {peer_addr} are both named {name}; give each node its own configuration"
            )));
        }
    }
    Ok(members)
}

/// Sends the request to each node that lacks it. Returns what the coordinator waits for.
///
/// The coordinator has the first name, and gets the request last. So no node gets an identity unless all have accepted.
async fn send_to_all(
    endpoints: &[Endpoint],
    nodes: &[BootstrapReply],
    request: &BootstrapRequest,
) -> Result<String, Error> {
    let mut ordered: Vec<(&Endpoint, &BootstrapReply)> = endpoints.iter().zip(nodes).collect();
    ordered.sort_by(|(_, one), (_, other)| other.name.cmp(&one.name));
    let mut reason = String::new();
    for (endpoint, node) in ordered {
        reason = format!("{} has accepted the request", node.name);
        if node.members != request.members {
            endpoint.setup.request_bootstrap(request).await?;
        } else if let Some(reported) = &node.reason {
            reason = format!("{} reports that {reported}", node.name);
        }
    }
    Ok(reason)
}
