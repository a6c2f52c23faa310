//! Handlers with which an operator bootstraps a cluster of nodes that have the setting `peers`.

use std::collections::BTreeSet;

use crate::api::prelude::*;
use crate::node::{BootstrapStatus, MEMBERS_MAX, NewBootstrap};
use crate::types::{HostPort, Name};
use crate::wire::{BootstrapReply, BootstrapRequest};

/// An example body, for error messages.
const EXAMPLE: &str = "{\"members\": {\"n1\": \"10.0.0.1:7481\"}}";

/// Get whether this node waits for a bootstrap
#[utoipa::path(get, path = "/v1/cluster/bootstrap", tag = "cluster", responses(
    (status = 200, description = "this node's part in the bootstrap", body = BootstrapReply),
))]
pub(in crate::api) fn get_bootstrap(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    json(StatusCode::OK, &reply(api.service().bootstrap.status()))
}

/// Bootstrap a new cluster
///
/// A node with the setting `peers` never bootstraps by itself. Send this request to every initial member, with the same
/// members and with the setup secret as the token. The cluster is bootstrapped once all have accepted it. A node keeps
/// the request across restarts, and repeating it changes nothing.
#[utoipa::path(post, path = "/v1/cluster/bootstrap", tag = "cluster", params(Timeout),
    request_body(content = BootstrapRequest), responses(
    BodyErrors,
    (status = 202, description = "this node has stored the request", body = BootstrapReply),
    (status = 409, description = "conflict: the node does not wait for a bootstrap, a cluster responds at an address \
        that it knows, or an archive holds a cluster or can't be read"),
))]
pub(in crate::api) async fn post_bootstrap(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let parsed: BootstrapRequest = body::read_json(api, call, body, EXAMPLE).await?;
    let request = call.request(api, checked(parsed)?)?;
    json(StatusCode::ACCEPTED, &reply(api.service().bootstrap.request(request).await?))
}

fn checked(request: BootstrapRequest) -> Result<NewBootstrap, Invalid> {
    let BootstrapRequest { members, ignore_archive, ignore_silent_peers } = request;
    if members.is_empty() || members.len() > MEMBERS_MAX {
        return Err(Invalid::request(format!("\"members\" must have 1 to {MEMBERS_MAX} entries, such as {EXAMPLE}")));
    }
    let mut addresses = BTreeSet::new();
    for (name, address) in &members {
        let valid = name.parse::<Name>().and_then(|_| address.parse::<HostPort>());
        let valid = valid.map_err(|error| Invalid::request(format!("in \"members\": {error}")))?;
        if valid.is_unspecified() || !addresses.insert(address.clone()) {
            return Err(Invalid::request(format!(
                "in \"members\": {name} has the address {address}, which is a wildcard or that of another member"
            )));
        }
    }
    Ok(NewBootstrap { members, ignores_archive: ignore_archive, ignores_silent_peers: ignore_silent_peers })
}

fn reply(BootstrapStatus { member, is_waiting, members, reason }: BootstrapStatus) -> BootstrapReply {
    BootstrapReply { name: member.name, peer_addr: member.peer_addr, waiting: is_waiting, members, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_members_need_valid_names_and_addresses_of_their_own() {
        let check = |members: &str| {
            let request = format!("{{\"members\": {{{members}}}}}");
            checked(body::object(request.as_bytes(), EXAMPLE).unwrap())
        };
        assert_eq!(check(r#""n1": "h:1", "n2": "h:2""#).unwrap().members.len(), 2);
        for members in ["", r#""n 1": "h:1""#, r#""n1": "h""#, r#""n1": "0.0.0.0:1""#, r#""n1": "h:1", "n2": "h:1""#] {
            assert!(check(members).unwrap_err().detail.contains("\"members\""), "{members}");
        }
    }
}
