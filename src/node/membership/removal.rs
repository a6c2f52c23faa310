//! Finds out why a member hears from no leader: it was removed, or the leader can't reach it.
//!
//! A removed member no longer receives the log. So a member that hears from no leader, or whose log says that it is
//! leaving, asks the others for their membership. It was removed if it is missing from a committed membership newer
//! than one that it was in. An *older* membership proves nothing: a new member replays those while it catches up.
//!
//! By default the process keeps running after a removal, so that an operator can see the reason. An unreachable node
//! logs the command that corrects its address.

use tokio_util::sync::CancellationToken;

use super::address_change::command;
use super::{MemberPatch, Membership};
use crate::clock;
use crate::node::cluster::view::{self, MemberReport};
use crate::node::context::Removal;
use crate::raft::{Leader, Roster};
use crate::types::{DesiredRole, Member, NodeId};

/// A member reports that the leader can't reach it only after this many `leader_silence` periods, because the leader
/// backs off from a member that was down.
const UNREACHED_SILENCES: u32 = 5;

/// Watches for this node's removal, until that happens or until `shutdown`. Also reports when the leader can't reach
/// this node. `me` holds the settings that the node was started with.
pub(super) async fn watch_removal(membership: Membership, me: Member, removal: Removal, shutdown: CancellationToken) {
    let raft = membership.raft().clone();
    let silence = membership.peers.timers.leader_silence();
    let mut changes = raft.changes();
    let mut unreached_since = None;
    loop {
        let leaving = is_leaving(&raft.roster(), raft.id());
        let is_led = raft.leader_heard(silence) != Leader::None;
        let reports = if leaving || !is_led { membership.reports_of_others().await } else { Vec::new() };
        let rejects_leader = raft.rejects_data() || raft.forked_leader().is_some();
        if is_led || rejects_leader || !reports.iter().any(|report| report.leads) {
            unreached_since = None;
            membership.note_unreached(None);
        } else if unreached_since.get_or_insert_with(clock::now).elapsed() > silence * UNREACHED_SILENCES {
            membership.note_unreached(Some(why_unreached(&raft.roster(), raft.id(), &me)));
        }
        // The local log alone proves nothing: this node may still be replaying old memberships.
        let mine = raft.committed_roster();
        if mine.members.contains_key(&raft.id())
            && reports.iter().any(|report| proves_removal(&mine, raft.id(), report))
        {
            let cluster = membership.peers.cluster;
            let why = format!(
                "it was removed from cluster {cluster}, and its id {} is never reused; stop it, and to add the \
                 machine again start it with --join and an empty directory, and run 'quorate member add'. In etcd \
                 mode, run 'etcdctl member add', use the flags that it prints, and empty all of --data-dir, not only \
                 its folder 'member'",
                raft.id()
            );
            tracing::error!(why, "this node was removed from the cluster");
            raft.stop_campaigning();
            let _ = removal.set(why);
            return;
        }
        let pause = if leaving { membership.peers.timers.heartbeat } else { silence };
        let changed = tokio::time::timeout(pause, changes.changed());
        if shutdown.run_until_cancelled(changed).await.is_none() {
            return;
        }
    }
}

/// Whether this node's log says that it is leaving. The leader then soon stops replicating to it.
fn is_leaving(roster: &Roster, me: NodeId) -> bool {
    let leaves = roster.members.get(&me).is_some_and(|member| member.wish == DesiredRole::Leave);
    leaves && !roster.voters.contains(&me)
}

/// Whether another member's membership shows that this node, which is in `mine`, was removed.
fn proves_removal(mine: &Roster, me: NodeId, report: &MemberReport) -> bool {
    let newer = report.roster.as_ref().filter(|theirs| mine.position < Some(theirs.position));
    newer.is_some_and(|theirs| !theirs.members.contains(&me))
}

/// The message for a node that reaches the leader, but is not reached by it.
fn why_unreached(roster: &Roster, id: NodeId, me: &Member) -> String {
    let known = roster.members.get(&id).map_or("", |member| member.peer_addr.as_str());
    // If the node was started with another address, that is the likely cause.
    let address = if me.peer_addr == known { "HOST:PORT" } else { &me.peer_addr };
    let moved = MemberPatch { peer_addr: Some(address.to_owned()), ..MemberPatch::default() };
    let command = command(&me.name, &moved);
    format!(
        "there is a leader, but it does not reach this node at {known}; if the address has changed, run '{command}'. \
         If another process runs as this member, as from a copy of its directory, stop this one instead"
    )
}

impl Membership {
    /// Records why the leader can't reach this node, and logs each new reason.
    fn note_unreached(&self, why: Option<String>) {
        let mut known = self.unreached.lock();
        if *known != why {
            if let Some(why) = &why {
                tracing::warn!(why, "the leader can't reach this node");
            }
            *known = why;
        }
    }

    /// The views of the other members that respond.
    async fn reports_of_others(&self) -> Vec<MemberReport> {
        let me = self.raft().id();
        let roster = self.raft().committed_roster();
        let others = roster.members.iter().filter(|(id, _)| **id != me);
        let asked = others.map(|(id, member)| view::ask(&self.peers, *id, &member.peer_addr));
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::node::cluster::view::KnownMembers;
    use crate::types::{LogIndex, LogPosition, Member, Term};

    fn at(index: u64) -> LogPosition {
        LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    fn roster(index: u64, wish: DesiredRole, votes: bool, committed: bool) -> Roster {
        let me = NodeId::new(4);
        let members = BTreeMap::from([(NodeId::new(1), Member::default()), (me, Member { wish, ..Member::default() })]);
        let voters = if votes { BTreeSet::from([NodeId::new(1), me]) } else { BTreeSet::from([NodeId::new(1)]) };
        Roster { position: Some(at(index)), committed, members, voters, leaving_voters: None }
    }

    #[test]
    fn a_member_is_leaving_only_once_it_is_marked_for_removal_and_is_no_longer_a_voter() {
        let me = NodeId::new(4);
        assert!(is_leaving(&roster(5, DesiredRole::Leave, false, true), me));
        assert!(!is_leaving(&roster(5, DesiredRole::Leave, true, true), me), "it votes still");
        assert!(!is_leaving(&roster(5, DesiredRole::Stay, false, true), me));
        assert!(!is_leaving(&roster(5, DesiredRole::Leave, false, true), NodeId::new(5)), "it is not a member yet");
    }

    #[test]
    fn only_a_newer_membership_proves_a_removal() {
        let me = NodeId::new(4);
        let mine = roster(5, DesiredRole::Stay, true, true);
        let report = |index, members: &[u64]| {
            let members = members.iter().copied().map(NodeId::new).collect();
            MemberReport { roster: Some(KnownMembers { position: at(index), members }), ..MemberReport::default() }
        };
        assert!(proves_removal(&mine, me, &report(6, &[1, 2])));
        assert!(!proves_removal(&mine, me, &report(6, &[1, 4])));
        assert!(!proves_removal(&mine, me, &report(4, &[1, 2])), "it was not added yet");
        assert!(!proves_removal(&mine, me, &MemberReport::default()));
    }
}
