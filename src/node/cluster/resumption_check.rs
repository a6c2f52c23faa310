//! The task that decides whether an unconfirmed member may serve, by asking the addresses of its own members (ADR 35).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::probes::{self, Prober};
use super::profile::Profile;
use super::resumption::{Resumption, Successors};
use crate::clock;
use crate::host;
use crate::node::context::Context;
use crate::node::datadir::successor::{Relation, Successor};
use crate::raft::{Leader, RaftNode};
use crate::types::ClusterId;

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);

/// The profile that was received from each address.
type Replies = Vec<(String, Profile)>;

/// What a round of replies shows.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Another member has stayed with a quorum, so the cluster has outlived any recovery.
    NeverStopped(Option<Successor>),
    /// Another member goes on beside this successor.
    Overruled(Successor),
    Replaced(Successor),
    NoEvidence,
}

/// The dependencies of the task.
#[derive(Clone)]
pub(in crate::node) struct ResumptionCheck {
    pub(in crate::node) context: Arc<Context>,
    pub(in crate::node) prober: Arc<Prober>,
    pub(in crate::node) raft: RaftNode,
}

impl ResumptionCheck {
    /// Restores what the member knew before its restart. Call it before the member serves.
    pub(in crate::node) fn load(context: &Context) {
        let dir = context.local.directory().path();
        let resumption = &context.split_guard.resumption;
        if let Some(ignored) = Successor::read_ignored(dir, context.cluster_id()) {
            resumption.ignore(ignored.cluster);
        }
        if let Some(successor) = Successor::read(dir, context.cluster_id()) {
            resumption.hold_for(successor);
        }
    }

    pub(in crate::node) async fn run(self) {
        loop {
            if self.resumption().is_confirmed() {
                self.follow_quorum().await;
            } else {
                self.check().await;
            }
        }
    }

    fn resumption(&self) -> &Resumption {
        &self.context.split_guard.resumption
    }

    /// One round of a confirmed member. It sends nothing, because the periodic probes have the evidence.
    async fn follow_quorum(&self) {
        self.resumption().confirm();
        let members = self.raft.roster().members;
        let mut profiles = self.prober.profiles();
        let replies = members.into_iter().filter_map(|(id, member)| Some((member.peer_addr, profiles.remove(&id)?)));
        if let Some(successor) = find_recovered(self.context.cluster_id(), &replies.collect()) {
            self.ignore(successor).await;
        }
        tokio::select! {
            biased;
            () = self.raft.cut_off() => self.resumption().revoke_confirmation(),
            () = self.resumption().held() => self.resumption().revoke_confirmation(),
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }

    /// One round of a member that is unconfirmed, or holds back.
    async fn check(&self) {
        // Silence counts only in a round that began after the quorum had formed.
        let had_leader = self.has_leader();
        let round = async {
            let replies = self.ask_members().await;
            let is_confirmed = match judge(self.context.cluster_id(), &self.resumption().successors(), &replies) {
                Verdict::NeverStopped(None) => true,
                Verdict::NeverStopped(Some(successor)) => {
                    self.ignore(successor).await;
                    true
                }
                Verdict::Overruled(successor) => {
                    self.ignore(successor).await;
                    had_leader
                }
                Verdict::Replaced(successor) => {
                    self.resumption().hold_for(successor);
                    self.save_hold().await;
                    false
                }
                Verdict::NoEvidence => had_leader,
            };
            if is_confirmed && !self.raft.is_cut_off() {
                self.resumption().confirm();
            }
            if !self.resumption().is_confirmed() {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = round => {}
            () = self.leader_found(), if !had_leader && !self.resumption().is_held() => {}
        }
    }

    fn has_leader(&self) -> bool {
        !self.raft.is_cut_off() && self.raft.leader_heard(self.context.timers.leader_silence()) != Leader::None
    }

    async fn leader_found(&self) {
        let mut changes = self.raft.changes();
        // Heartbeats cause no notification, so they are polled.
        while !self.has_leader() {
            let _ = tokio::time::timeout(self.context.timers.heartbeat / 4, changes.changed()).await;
        }
    }

    /// Asks all other members, also learners, because any of them may have been recovered. Returns at the first reply
    /// of a confirmed member, so a silent one delays only a cluster that has stopped.
    async fn ask_members(&self) -> Replies {
        let deadline = clock::now() + self.context.timers.election_min;
        let mut calls = FuturesUnordered::new();
        for (_, member) in self.raft.roster().members.into_iter().filter(|(id, _)| *id != self.raft.id()) {
            calls.push(async move {
                let profile = probes::ask_profile(&*self.context.transport, &member.peer_addr, deadline).await;
                Some((member.peer_addr, profile?))
            });
        }
        let mut replies = Replies::new();
        while let Some(reply) = calls.next().await {
            replies.extend(reply);
            if replies.iter().any(|(_, profile)| is_confirmed_member(self.context.cluster_id(), profile)) {
                break;
            }
        }
        replies
    }

    /// A failure to save is only logged: it matters only after a restart of all members.
    async fn ignore(&self, successor: Successor) {
        let known = self.resumption().successors();
        if known.ignored == Some(successor.cluster) && known.held_for.is_none() {
            return;
        }
        self.resumption().ignore(successor.cluster);
        let local = self.context.local.clone();
        let own = self.context.cluster_id();
        let saving = host::blocking(move || {
            let dir = local.directory().path();
            successor.write(dir, own).and_then(|()| Successor::ignore(dir))
        });
        if let Ok(Err(error)) = saving.await {
            tracing::warn!(%error, "can't record that this member goes on beside another cluster");
        }
    }

    /// Follows `quorate node resume`, or else makes sure that the hold is on disk.
    async fn save_hold(&self) {
        let Some(successor) = self.resumption().successors().held_for else { return };
        let local = self.context.local.clone();
        let own = self.context.cluster_id();
        let cluster = successor.cluster;
        let saving = host::blocking(move || {
            let dir = local.directory().path();
            if Successor::read_ignored(dir, own).is_some_and(|ignored| ignored.cluster == cluster) {
                return true;
            }
            if Successor::read(dir, own).is_none()
                && let Err(error) = successor.write(dir, own)
            {
                tracing::warn!(%error, "can't record that this member holds back; retrying");
            }
            false
        });
        if saving.await.is_ok_and(|is_ignored| is_ignored) {
            self.resumption().ignore(cluster);
        }
    }
}

/// A member of 0.4.0 sends no report. It serves whatever this member decides.
fn is_confirmed_member(own: ClusterId, profile: &Profile) -> bool {
    profile.cluster == Some(own) && profile.resumption.as_ref().is_none_or(|report| report.is_confirmed)
}

/// A cluster that says that it replaces `own`.
fn find_recovered(own: ClusterId, replies: &Replies) -> Option<Successor> {
    replies.iter().find_map(|(address, Profile { cluster, lineage, .. })| {
        let cluster = cluster.filter(|_| lineage.replaced().any(|ancestor| ancestor.cluster == own))?;
        Some(Successor { cluster, address: address.clone(), relation: Relation::Recovered })
    })
}

fn judge(own: ClusterId, known: &Successors, replies: &Replies) -> Verdict {
    let members = || replies.iter().map(|(_, profile)| profile).filter(|profile| profile.cluster == Some(own));
    let reports = || members().filter_map(|profile| Some(&profile.resumption.as_ref()?.successors));
    let relayed = reports().filter_map(|report| report.held_for.clone());
    let mut evidence = known.held_for.clone().into_iter().chain(find_recovered(own, replies)).chain(relayed);
    match evidence.find(|successor| known.ignored != Some(successor.cluster)) {
        found if members().any(|profile| is_confirmed_member(own, profile)) => Verdict::NeverStopped(found),
        Some(found) if reports().any(|report| report.ignored == Some(found.cluster)) => Verdict::Overruled(found),
        Some(found) => Verdict::Replaced(found),
        None => Verdict::NoEvidence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::cluster::resumption::ResumptionReport;
    use crate::node::datadir::lineage::Lineage;

    const OWN: ClusterId = ClusterId::new(7);
    const NEW: ClusterId = ClusterId::new(8);

    fn successor() -> Successor {
        Successor { cluster: NEW, address: "h:1".into(), relation: Relation::Recovered }
    }

    fn recovered(parent: ClusterId, replaces_parent: bool) -> Profile {
        let lineage = Lineage { replaces_parent, ..Lineage::restored(parent, None) };
        let resumption = Some(ResumptionReport { is_confirmed: true, ..ResumptionReport::default() });
        Profile { cluster: Some(NEW), lineage, resumption, ..Profile::default() }
    }

    fn member(is_confirmed: bool, successors: &Successors) -> Profile {
        let resumption = Some(ResumptionReport { is_confirmed, successors: successors.clone() });
        Profile { cluster: Some(OWN), resumption, ..Profile::default() }
    }

    #[test]
    fn only_a_replacement_stops_members_that_have_all_stopped() {
        let none = Successors::default();
        let held = Successors { held_for: Some(successor()), ignored: None };
        let ignoring = Successors { held_for: None, ignored: Some(NEW) };
        let released = Profile { cluster: Some(OWN), ..Profile::default() };
        for (known, replies, expected) in [
            (&none, vec![], Verdict::NoEvidence),
            (&none, vec![recovered(OWN, false), member(false, &none)], Verdict::NoEvidence),
            (&none, vec![recovered(ClusterId::new(6), true)], Verdict::NoEvidence),
            (&none, vec![recovered(OWN, true), member(false, &none)], Verdict::Replaced(successor())),
            (&none, vec![member(false, &held)], Verdict::Replaced(successor())),
            (&held, vec![], Verdict::Replaced(successor())),
            (&none, vec![member(true, &none)], Verdict::NeverStopped(None)),
            (&none, vec![recovered(OWN, true), member(true, &none)], Verdict::NeverStopped(Some(successor()))),
            (&held, vec![released], Verdict::NeverStopped(Some(successor()))),
            (&held, vec![member(false, &ignoring)], Verdict::Overruled(successor())),
            (&ignoring, vec![recovered(OWN, true), member(false, &held)], Verdict::NoEvidence),
        ] {
            let replies = replies.into_iter().map(|profile| ("h:1".to_owned(), profile)).collect();
            assert_eq!(judge(OWN, known, &replies), expected, "{known:?} with {replies:?}");
        }
    }
}
