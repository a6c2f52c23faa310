//! Decides who may join, without I/O. A member gets all data and can create an administrator, so joining needs as much
//! as a read of everything and an admin request.

use serde::{Deserialize, Serialize};

use super::conflict::not_admitted;
use super::plan::{MemberRef, NewMember, name_of, waiting_for};
use crate::raft::Roster;
use crate::types::{DesiredRole, FormerMember, Member};

/// Who asks for a change, as the member that first received the request has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Requester {
    /// An administrator, through a client API.
    Operator,
    /// A node with a certificate from the members' CA.
    Certified,
    /// A node that could make admin requests while authentication is disabled.
    TrustedWithoutAuth,
    Stranger,
}

/// What the leader knows about a node that is not a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Applicant<'a> {
    pub(super) new: &'a NewMember,
    pub(super) requester: Requester,
    /// Whether an earlier, interrupted attempt has admitted it, and has given it an id.
    pub(super) has_id: bool,
    /// Whether it has no encryption key although all voters have one, and no operator has accepted that.
    pub(super) lacks_key: bool,
}

/// The state and the settings of the leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) may_have_auth: bool,
    /// As in etcd, a new name always needs `member add`.
    pub(super) needs_member_add: bool,
}

/// Why a node is not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Barred,
    BeingReplaced,
    NotAdded,
    NoCredentials,
    NoKey,
}

/// The one decision about every node that would become a member.
pub(super) fn admit(roster: &Roster, applicant: Applicant<'_>, rules: Rules) -> Result<(), Obstacle> {
    let Applicant { new, requester, has_id, lacks_key } = applicant;
    let is_named = |member: &&Member| member.name == new.name && member.wish != DesiredRole::Leave;
    let namesakes = || roster.members.values().filter(is_named);
    let former = FormerMember::find(&roster.members, &new.name).map(|former| former.returns_at.as_ref());
    let is_returning =
        namesakes().any(|member| member.peer_addr == new.peer_addr) || former == Some(Some(&new.peer_addr));
    let replaces_it = |member: &Member| match member.wish {
        DesiredRole::Vote { replaces: Some(old) } if member.name != new.name => {
            roster.members.get(&old).is_some_and(|old| old.name == new.name)
        }
        _ => false,
    };
    match requester {
        Requester::Operator => {}
        _ if waiting_for(roster, new).is_some() => {}
        _ if former == Some(None) => return Err(Obstacle::Barred),
        // Under a new id, it would escape its replacement.
        _ if roster.members.values().any(replaces_it) => return Err(Obstacle::BeingReplaced),
        _ if is_returning || has_id => {}
        _ if rules.needs_member_add && namesakes().next().is_none() => return Err(Obstacle::NotAdded),
        Requester::Certified => {}
        Requester::TrustedWithoutAuth if !rules.may_have_auth => {}
        Requester::TrustedWithoutAuth | Requester::Stranger => return Err(Obstacle::NoCredentials),
    }
    if lacks_key && !has_id { Err(Obstacle::NoKey) } else { Ok(()) }
}

impl Obstacle {
    /// The refusal, with the command that admits the node. `peer_scheme` is for etcd's form of that command.
    pub(super) fn describe(self, roster: &Roster, new: &NewMember, rules: Rules, peer_scheme: &str) -> String {
        let NewMember { name, peer_addr, .. } = new;
        let role = match &new.replaces {
            Some(MemberRef::Name(old)) if *old != *name || waiting_for(roster, new).is_none() => {
                format!(" --replaces {old}")
            }
            Some(MemberRef::Id(old)) => format!(" --replaces {}", name_of(&roster.members, *old)),
            _ if new.votes => String::new(),
            _ => " --learner".to_owned(),
        };
        let own = format!("quorate member add {name} --peer-addr {peer_addr}{role}");
        let command = match rules.needs_member_add && new.replaces.is_none() {
            true => format!("etcdctl member add {name} --peer-urls {peer_scheme}://{peer_addr}{role}"),
            false => own.clone(),
        };
        let why = match self {
            Self::Barred => "an operator has removed this name from the cluster, or has replaced it",
            Self::BeingReplaced => "a learner is replacing it, until an operator removes that learner",
            Self::NotAdded => "no operator has added it",
            Self::NoCredentials => "it has no member's certificate, and the cluster is not open to it",
            Self::NoKey => {
                return not_admitted(
                    name,
                    &format!(
                        "all voters encrypt their data, and it has no key; start it with --encryption-key-from. To let \
                         it store the data in plaintext, run '{own} --force'"
                    ),
                );
            }
        };
        not_admitted(name, &format!("{why}. To admit it, run '{command}'"))
    }
}

#[cfg(test)]
mod tests {
    use super::Obstacle::{Barred, BeingReplaced, NoCredentials, NoKey, NotAdded};
    use super::Requester::{Certified, Operator, Stranger, TrustedWithoutAuth};
    use super::*;
    use crate::types::NodeId;

    const OPEN: Rules = Rules { may_have_auth: false, needs_member_add: false };
    const AUTH: Rules = Rules { may_have_auth: true, ..OPEN };
    const ETCD: Rules = Rules { needs_member_add: true, ..OPEN };

    fn roster() -> Roster {
        let member = |name: &str| Member { name: name.into(), peer_addr: format!("{name}:1"), ..Member::default() };
        let former = [FormerMember::barred(&member("removed")), FormerMember::returning(&member("silent"))].into();
        let members = [
            Member { former, ..member("voter") },
            Member { wish: DesiredRole::Leave, ..member("replaced") },
            Member::unstarted(NodeId::new(3), "added:1".into(), DesiredRole::Stay),
            member("lost"),
            Member { wish: DesiredRole::Vote { replaces: Some(NodeId::new(4)) }, ..member("successor") },
        ];
        let members = (1..).map(NodeId::new).zip(members).collect();
        Roster { position: None, committed: true, members, voters: [NodeId::new(1)].into(), leaving_voters: None }
    }

    fn node(name: &str, host: &str) -> NewMember {
        NewMember { name: name.into(), peer_addr: format!("{host}:1"), votes: true, ..NewMember::default() }
    }

    /// The decisions for an operator, a certified node, a trusted node and a stranger.
    fn decisions(new: &NewMember, rules: Rules, has_id: bool, lacks_key: bool) -> [Option<Obstacle>; 4] {
        [Operator, Certified, TrustedWithoutAuth, Stranger]
            .map(|requester| admit(&roster(), Applicant { new, requester, has_id, lacks_key }, rules).err())
    }

    #[test]
    fn the_name_the_address_and_the_requester_decide_who_joins() {
        let needs_certificate = [None, None, Some(NoCredentials), Some(NoCredentials)];
        let needs_operator = |obstacle| [None, Some(obstacle), Some(obstacle), Some(obstacle)];
        for (name, host, rules, expected) in [
            ("new", "new", OPEN, [None, None, None, Some(NoCredentials)]),
            ("new", "new", AUTH, needs_certificate),
            ("new", "new", ETCD, needs_operator(NotAdded)),
            ("new", "voter", AUTH, needs_certificate),
            ("new", "added", ETCD, [None; 4]),
            ("voter", "voter", AUTH, [None; 4]),
            ("voter", "voter", ETCD, [None; 4]),
            ("voter", "other", AUTH, needs_certificate),
            ("voter", "other", ETCD, [None, None, None, Some(NoCredentials)]),
            ("silent", "silent", AUTH, [None; 4]),
            ("silent", "silent", ETCD, [None; 4]),
            ("silent", "other", AUTH, needs_certificate),
            ("replaced", "replaced", AUTH, needs_certificate),
            ("lost", "lost", OPEN, needs_operator(BeingReplaced)),
            ("removed", "removed", OPEN, needs_operator(Barred)),
            ("removed", "other", OPEN, needs_operator(Barred)),
            ("removed", "added", ETCD, [None; 4]),
        ] {
            assert_eq!(decisions(&node(name, host), rules, false, false), expected, "{name} at {host}, {rules:?}");
        }
    }

    #[test]
    fn a_missing_key_keeps_every_node_out_and_an_id_completes_a_join_unless_the_name_was_barred_since() {
        for (name, host) in [("voter", "voter"), ("new", "added")] {
            assert_eq!(decisions(&node(name, host), OPEN, false, true), [Some(NoKey); 4], "{name}");
        }
        assert_eq!(decisions(&node("new", "new"), AUTH, true, true), [None; 4]);
        assert_eq!(decisions(&node("removed", "removed"), OPEN, true, false)[1], Some(Barred));
    }

    #[test]
    fn a_refusal_names_the_command_for_the_requested_role() {
        let learner = NewMember { votes: false, ..node("n4", "h4") };
        let replacement = NewMember { replaces: Some(MemberRef::Name("voter".into())), ..node("n4", "h4") };
        for (new, rules, command) in [
            (&learner, AUTH, "'quorate member add n4 --peer-addr h4:1 --learner'"),
            (&learner, ETCD, "'etcdctl member add n4 --peer-urls https://h4:1 --learner'"),
            (&replacement, ETCD, "'quorate member add n4 --peer-addr h4:1 --replaces voter'"),
        ] {
            let refusal = NotAdded.describe(&roster(), new, rules, "https");
            assert!(refusal.ends_with(command), "{refusal}");
        }
    }
}
