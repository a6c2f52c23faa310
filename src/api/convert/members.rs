//! Converts membership requests and their results. A [`node::Change`] made here has valid names and addresses.

use crate::node;
use crate::types::{BaseUrl, HostPort, Name, NodeId};
use crate::wire::{
    AddMemberRequest, Invalid, MemberChangeReply, MemberRole, QuorumReport, UpdateMemberRequest, ZoneReport,
};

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
