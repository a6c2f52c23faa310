//! Handlers that decide the members: `/v1/cluster/bootstrap`, `/v1/cluster/members` and `/v1/cluster/witness`.
//!
//! A malformed body or id is rejected before any other node is contacted. `dry_run` changes nothing.

use std::collections::BTreeSet;

use crate::api::prelude::*;
use crate::node::{self, BootstrapStatus, Change, ChangeOptions, MEMBERS_MAX, NewBootstrap};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{BaseUrl, HostPort, Name, NodeId};
use crate::wire::{
    AddMemberRequest, AddWitnessRequest, BootstrapReply, BootstrapRequest, Invalid, MemberChangeReply, MemberRole,
    QuorumReport, UpdateMemberRequest, ZoneReport,
};

/// The largest body of a membership change.
pub(super) const BODY_BYTES_MAX: usize = 16 * 1024;

const PATH_PREFIX: &str = "/v1/cluster/members/";

/// Add a member
///
/// The node must already be running, with an empty directory and `--join`. The leader connects to it before changing
/// anything, and adds it as a learner. A new voter is promoted automatically once it has caught up. If all voters
/// encrypt their data, a node without a key needs `force`.
#[utoipa::path(post, path = "/v1/cluster/members", tag = "cluster", params(DryRun, ForceMembers, Timeout),
    request_body(content = AddMemberRequest), responses(
    BodyErrors,
    (status = 200, description = "with dry_run: what would happen", body = MemberChangeReply),
    (status = 202, description = "the node is a member; `done` says whether it already votes",
        body = MemberChangeReply),
    (status = 404, description = "member_not_found: the member to replace does not exist"),
    (status = 409, description = "conflict: the node is unreachable, is not the expected node or is not empty, or its \
        name or address is in use; membership_busy: another change is in progress; would_lose_quorum"),
    (status = 504,
        description = "outcome_unknown: the node may have been added; repeat the request to learn the outcome"),
))]
pub(in crate::api) async fn post_member(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call)?;
    let example = "{\"name\": \"n4\", \"peer_addr\": \"10.0.0.4:7481\"}";
    let request: AddMemberRequest = body::read_object(api, call, body, BODY_BYTES_MAX, example).await?;
    change(api, call, &request.into_change()?, options, StatusCode::ACCEPTED).await
}

/// Add or replace the witness
///
/// A witness is a bucket that gives 2 or 4 voters in two sites their deciding vote. Every voter checks the store first.
/// To remove the witness, use its id in `DELETE /v1/cluster/members/{id}`.
#[utoipa::path(post, path = "/v1/cluster/witness", tag = "cluster", params(
    ("dry_run" = Option<bool>, Query, description = "only report what would happen; writes nothing to the store"),
    Timeout,
), request_body(content = AddWitnessRequest), responses(
    BodyErrors, UnknownUntilRepeated,
    (status = 200, description = "the witness votes; with dry_run, what would happen", body = MemberChangeReply),
    (status = 409, description = "conflict: a voter can't use the store, the number of voters is wrong, or there is \
        another witness; membership_busy"),
))]
pub(in crate::api) async fn post_witness(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let dry_run = call.plain_query(&["dry_run"])?.flag("dry_run")?;
    let request: AddWitnessRequest =
        body::read_object(api, call, body, BODY_BYTES_MAX, "{\"url\": \"s3://bucket/prefix\"}").await?;
    change(api, call, &request.into_change(), ChangeOptions { dry_run, force: false }, StatusCode::OK).await
}

/// Change a member
///
/// Changes its role, zone, leader priority, name or addresses. The member must already be listening on a new peer
/// address, unless `force` is set.
#[utoipa::path(patch, path = "/v1/cluster/members/{id}", tag = "cluster", params(
    ("id" = u64, Path, description = "the id of the member"),
    DryRun, ForceMembers, Timeout,
), request_body(content = UpdateMemberRequest), responses(
    BodyErrors, MemberNotFound, UnknownUntilRepeated,
    (status = 200, description = "the member was changed; if done is false, it will vote once it has caught up",
        body = MemberChangeReply),
    (status = 409, description = "conflict, membership_busy, would_lose_quorum"),
))]
pub(in crate::api) async fn patch_member(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call)?;
    let id = id(call)?;
    let request: UpdateMemberRequest =
        body::read_object(api, call, body, BODY_BYTES_MAX, "{\"role\": \"learner\"}").await?;
    change(api, call, &request.into_change(id)?, options, StatusCode::OK).await
}

/// Remove a member
///
/// The member is demoted, notified and then removed. Its id is never reused. To join again, it needs an empty directory,
/// and must be added.
#[utoipa::path(delete, path = "/v1/cluster/members/{id}", tag = "cluster", params(
    ("id" = u64, Path, description = "the id of the member"),
    DryRun, ForceMembers, Timeout,
), responses(
    MemberNotFound, Unavailable,
    (status = 200, description = "the member no longer votes; if done is true, it has been removed",
        body = MemberChangeReply),
    (status = 409, description = "conflict, membership_busy, would_lose_quorum"),
    (status = 504, description = "outcome_unknown; repeat the request to learn the outcome; 404 then means that the \
        removal succeeded"),
))]
pub(in crate::api) async fn delete_member(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let options = options(call)?;
    let id = id(call)?;
    change(api, call, &Change::Remove(id), options, StatusCode::OK).await
}

fn options(call: &Call) -> Result<ChangeOptions, Invalid> {
    let query = call.plain_query(&["dry_run", "force"])?;
    Ok(ChangeOptions { dry_run: query.flag("dry_run")?, force: query.flag("force")? })
}

/// The member id in the request path.
fn id(call: &Call) -> Result<NodeId, Invalid> {
    let text = call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default();
    let id = text.parse().ok().filter(|id| *id <= JSON_INTEGER_MAX && text.bytes().all(|byte| byte.is_ascii_digit()));
    id.map(NodeId::new).ok_or_else(|| {
        Invalid::request(format!(
            "\"{text}\" is not a member id; it must be a whole number, as GET /v1/cluster lists them"
        ))
    })
}

async fn change(
    api: &Api,
    call: &Call,
    change: &Change,
    options: ChangeOptions,
    success: StatusCode,
) -> Result<Response, Failure> {
    let changed = api.service().members.change_members(call.request(api, (change, options))?).await?;
    let status = if options.dry_run { StatusCode::OK } else { success };
    json(status, &MemberChangeReply::of(changed, options.dry_run))
}

/// An example body, for error messages.
const EXAMPLE: &str = "{\"members\": {\"n1\": \"10.0.0.1:7481\"}}";

/// Get whether this node waits for a bootstrap
#[utoipa::path(get, path = "/v1/cluster/bootstrap", tag = "cluster", responses(
    (status = 200, description = "this node's part in the bootstrap", body = BootstrapReply),
))]
pub(in crate::api) fn get_bootstrap(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    json(StatusCode::OK, &reply(api.service().members.bootstrap_status()))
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
    json(StatusCode::ACCEPTED, &reply(api.service().members.bootstrap(request).await?))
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

impl MemberChangeReply {
    /// The response to a membership change.
    pub(crate) fn of(changed: node::ChangeOutcome, dry_run: bool) -> Self {
        Self {
            id: changed.id.map(NodeId::get),
            dry_run,
            done: changed.done,
            before: changed.before.into(),
            after: changed.after.into(),
            warnings: changed.warnings,
        }
    }
}

impl From<node::Quorums> for QuorumReport {
    fn from(quorums: node::Quorums) -> Self {
        let node::Quorums { voters, needed, reachable, zones } = quorums;
        let zone = |zone: node::ZoneQuorum| ZoneReport {
            zone: zone.zone,
            voters: zone.voters,
            learners: zone.learners,
            may_fail: zone.may_fail,
        };
        let zones = zones.into_iter().map(zone).collect();
        Self { voters, needed, reachable, spare: reachable.saturating_sub(needed), zones }
    }
}

impl AddMemberRequest {
    /// The requested change.
    ///
    /// # Errors
    /// [`Invalid`]: a name or address is invalid, or `replaces` is given for a learner.
    pub(crate) fn into_change(self) -> Result<node::Change, Invalid> {
        let votes = self.role.unwrap_or(MemberRole::Voter) == MemberRole::Voter;
        if self.replaces.is_some() && !votes {
            return Err(Invalid::request("replaces is only for a voter; leave it out, or set role to \"voter\""));
        }
        Ok(node::Change::Add(node::NewMember {
            name: name("name", self.name)?,
            peer_addr: peer_addr(self.peer_addr)?,
            client_url: self.client_url.map(client_url).transpose()?,
            zone: self.zone.map(zone).transpose()?,
            priority: self.priority,
            votes,
            replaces: self.replaces.map(|id| node::MemberRef::Id(NodeId::new(id))),
        }))
    }
}

impl UpdateMemberRequest {
    /// The requested change.
    ///
    /// # Errors
    /// [`Invalid`]: no change is requested, or a name or address is invalid.
    pub(crate) fn into_change(self, id: NodeId) -> Result<node::Change, Invalid> {
        if self == Self::default() {
            return Err(Invalid::request(
                "the body changes nothing; it must have role, zone, priority, name, peer_addr or client_url",
            ));
        }
        Ok(node::Change::Update(
            id,
            node::MemberPatch {
                votes: self.role.map(|role| role == MemberRole::Voter),
                name: self.name.map(|text| name("name", text)).transpose()?,
                peer_addr: self.peer_addr.map(peer_addr).transpose()?,
                client_url: self.client_url.map(client_url).transpose()?,
                zone: self.zone.map(zone).transpose()?,
                priority: self.priority,
            },
        ))
    }
}

fn name(field: &str, text: String) -> Result<String, Invalid> {
    match text.parse::<Name>() {
        Ok(_) => Ok(text),
        Err(error) => Err(Invalid::request(format!("{field} is \"{}\"; {error}", text.escape_debug()))),
    }
}

/// An empty string means no zone.
fn zone(text: String) -> Result<String, Invalid> {
    if text.is_empty() { Ok(text) } else { name("zone", text) }
}

fn peer_addr(text: String) -> Result<String, Invalid> {
    match text.parse::<HostPort>() {
        Ok(address) if address.is_unspecified() => {
            Err(Invalid::request(format!("peer_addr: the other members can't connect to {address}; name the host")))
        }
        Ok(_) => Ok(text),
        Err(error) => Err(Invalid::request(format!("peer_addr: {error}"))),
    }
}

fn client_url(text: String) -> Result<String, Invalid> {
    match text.parse::<BaseUrl>() {
        Ok(url) => Ok(url.to_string()),
        Err(error) => Err(Invalid::request(format!("client_url: {error}"))),
    }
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

    fn add(body: &str) -> Result<node::Change, String> {
        let request: AddMemberRequest = serde_json::from_str(body).map_err(|error| error.to_string())?;
        request.into_change().map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_node_is_added_as_a_voter_unless_a_learner_is_asked_for() {
        let node::Change::Add(new) = add(r#"{"name":"n4","peer_addr":"h4:7481"}"#).unwrap() else { panic!() };
        assert_eq!((new.votes, new.priority, new.replaces, new.zone), (true, None, None, None));
        let body = r#"{"name":"n4","peer_addr":"h4:7481","role":"learner","zone":"","client_url":"http://h4:7480/"}"#;
        let node::Change::Add(new) = add(body).unwrap() else { panic!() };
        assert_eq!(
            (new.votes, new.zone.as_deref(), new.client_url.as_deref()),
            (false, Some(""), Some("http://h4:7480"))
        );
    }

    #[test]
    fn an_invalid_new_member_is_rejected_with_the_field_at_fault() {
        for (body, expected) in [
            (r#"{"name":"n 4","peer_addr":"h4:7481"}"#, "name is \"n 4\"; a name has 1 to 64 characters"),
            (r#"{"name":"n4","peer_addr":"h4"}"#, "peer_addr: 'h4' is not an address"),
            (r#"{"name":"n4","peer_addr":"0.0.0.0:1"}"#, "peer_addr: the other members can't connect to 0.0.0.0:1"),
            (r#"{"name":"n4","peer_addr":"h4:7481","client_url":"h4:7480"}"#, "client_url: "),
            (r#"{"name":"n4","peer_addr":"h4:7481","zone":"dc 1"}"#, "zone is \"dc 1\""),
            (r#"{"name":"n4","peer_addr":"h4:7481","role":"learner","replaces":2}"#, "replaces is only for a voter"),
            (r#"{"name":"n4","peer_addr":"h4:7481","priority":256}"#, "invalid value: integer `256`, expected u8"),
            (r#"{"name":"n4","peer_addr":"h4:7481","force":true}"#, "unknown field `force`"),
            (r#"{"name":"n4"}"#, "missing field `peer_addr`"),
        ] {
            let refused = add(body).unwrap_err();
            assert!(refused.starts_with(expected), "{body}: {refused}");
        }
    }

    #[test]
    fn a_member_update_without_changes_is_rejected() {
        let id = NodeId::new(2);
        assert!(UpdateMemberRequest::default().into_change(id).unwrap_err().detail.contains("changes nothing"));
        let request: UpdateMemberRequest = serde_json::from_str(r#"{"role":"learner","priority":7}"#).unwrap();
        let node::Change::Update(_, patch) = request.into_change(id).unwrap() else { panic!() };
        assert_eq!((patch.votes, patch.priority, patch.zone), (Some(false), Some(7), None));
    }
}
