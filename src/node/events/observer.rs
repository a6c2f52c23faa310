//! Records this node's start and, while it is the leader, its election and the committed membership changes.
//!
//! A follower records neither: it may be replaying old entries, and does not know when they happened.

use std::sync::Arc;

use super::log::EventLog;
use crate::raft::{Leader, RaftNode, Roster};
use crate::types::{Member, NodeId};

pub(in crate::node) fn record_start(log: &EventLog, name: &str) {
    log.record("node_started", None, name, &format!("{name} started, with version {}", env!("CARGO_PKG_VERSION")));
}

/// Records events until this future is dropped.
pub(in crate::node) async fn observe(log: Arc<EventLog>, raft: RaftNode, name: String) {
    let mut changes = raft.changes();
    let mut roster = raft.roster();
    let mut leader_term = None;
    let mut leader_name = None;
    loop {
        let term = raft.term();
        let leader = raft.leader();
        let committed = raft.committed_roster();
        let leads = leader == Leader::Me;
        // The second look at the term proves that the leader belongs to it.
        if leader != Leader::None && raft.term() == term && leader_term.replace(term) != Some(term) {
            let current = if let Leader::Other(_, member) = leader { member.name } else { name.clone() };
            let previous = leader_name.replace(current).filter(|previous| *previous != name);
            if leads {
                let after = previous.map(|previous| format!(", after {previous}")).unwrap_or_default();
                log.record("leader_elected", None, &name, &format!("{name} became the leader in term {term}{after}"));
            }
            log.changed.notify_one();
        }
        let index = |roster: &Roster| roster.position.map(|position| position.index);
        if committed.is_settled() && index(&committed) > index(&roster) {
            if leads && !roster.members.is_empty() {
                record_differences(&log, &roster, &committed);
            }
            roster = committed;
            log.changed.notify_one();
        }
        changes.changed().await;
    }
}

fn record_differences(log: &EventLog, old: &Roster, new: &Roster) {
    let record = |kind: &str, name: &str, change: &str| log.record(kind, None, name, &format!("{name} {change}"));
    for (id, member) in old.members.iter().filter(|(id, _)| !new.members.contains_key(id)) {
        record("member_removed", &member.name, &format!("was removed; its id was {id}"));
    }
    for (id, member) in &new.members {
        let role = if new.voters.contains(id) { "voter" } else { "learner" };
        let Some(before) = old.members.get(id) else {
            record("member_added", &member.name, &format!("was added as a {role}, with id {id}"));
            continue;
        };
        if old.voters.contains(id) != new.voters.contains(id) {
            record("member_changed", &member.name, &format!("became a {role}"));
        }
        for ((attribute, from), (_, to)) in attributes(before).into_iter().zip(attributes(member)) {
            // A member publishes its attributes when it first starts, which is no change.
            if from != to && !before.client_url.is_empty() {
                record("member_changed", &member.name, &format!("changed its {attribute} from '{from}' to '{to}'"));
            }
        }
    }
    let (kind, detail) = match (witness(old), witness(new)) {
        (None, Some(_)) => ("member_added", "a witness was added"),
        (Some(_), None) => ("member_removed", "the witness was removed"),
        (old, new) if old != new => ("member_changed", "the witness was replaced"),
        _ => return,
    };
    log.record(kind, None, Member::WITNESS_NAME, detail);
}

fn attributes(member: &Member) -> [(&'static str, String); 4] {
    [
        ("peer address", member.peer_addr.clone()),
        ("client URL", member.client_url.clone()),
        ("zone", member.zone.clone()),
        ("priority", member.priority.to_string()),
    ]
}

fn witness(roster: &Roster) -> Option<NodeId> {
    roster.voters.iter().copied().find(|id| !roster.members.contains_key(id))
}
