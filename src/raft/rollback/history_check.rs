//! Rejects leaders whose log is of another history than this node's.
//!
//! Raft elects no such leader unless a disk was rolled back. This node may then have the only copy of acknowledged
//! writes, so it keeps them for the operator. It records an entry that the leader lacks in `log/fork.json`, and accepts
//! no later entry and no snapshot until a leader has sent that entry.
//!
//! A member that was rolled back can lead in one term twice, so resent entries with equal ids are compared too.

use std::io;
use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendError, AppendResult};

use super::findings::Fork;
use crate::raft::log_store::READ_BYTES_MAX;
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::server::PeerServer;
use crate::raft::peer::wire::AppendResponse;
use crate::raft::types::{Entry, LeaderId, LogId, Payload, TypeConfig};
use crate::types::{LogIndex, LogPosition};

/// With more unapplied entries, a member sends no hint, because the leader would resend them all.
const HINT_UNAPPLIED_MAX: u64 = 64;

fn rejection(entry: LogPosition) -> io::Error {
    io::Error::other(format!("the leader lacks or has purged committed entry {entry}; see 'quorate alarms'"))
}

/// Memberships are not compared, because releases differ in the details of a member that they keep.
fn has_same_content(own: &Entry, sent: &Entry) -> bool {
    matches!((&own.payload, &sent.payload), (Payload::Membership(_), Payload::Membership(_)))
        || own.payload == sent.payload
}

/// The leaders that write the sender's log from this index on, as far as its request shows.
///
/// A leader that writes to two logs after they have parted has led twice in its term, and uses its log ids twice.
fn writers_from(index: LogIndex, sender: LeaderId, entries: &[Entry]) -> impl Iterator<Item = LeaderId> {
    let later = entries.iter().filter(move |sent| sent.log_id.index >= index.get());
    later.map(|sent| sent.log_id.leader_id).chain([sender])
}

/// Whether a commit may reach openraft, which does not check that its log has the entry.
///
/// A new leader repeats the last commit that it heard of, even from a leader that it then rejected. And openraft takes
/// the commit from a deposed leader's append, although it rejects that append.
fn is_trusted(commit: LogId, sender: LeaderId, own_vote: LeaderId) -> bool {
    commit.leader_id == sender && sender >= own_vote
}

/// The log ids that a member reports with a conflict. They save the leader a binary search, in which each step takes a
/// round trip. No id stands for an empty log.
///
/// The hint ends before the last applied entry. So the leader resends that entry and all later ones, and they are
/// compared. If that entry is its leader's first, no log has the hinted id, and the leader searches as without a hint.
fn conflict_hint(last: Option<LogId>, applied: Option<LogId>) -> Option<Vec<LogId>> {
    let Some(last) = last else { return Some(Vec::new()) };
    let applied = applied.filter(|applied| last.index <= applied.index + HINT_UNAPPLIED_MAX)?;
    Some(vec![LogId { index: applied.index.checked_sub(1)?, ..applied }])
}

impl PeerServer {
    /// The hint to send with this result, if it is a conflict.
    pub(in crate::raft) fn hint_for(&self, result: &AppendResult<TypeConfig>) -> Option<Vec<LogId>> {
        let Err(AppendError::Conflict { hint: Some(own), .. }) = result else { return None };
        conflict_hint(own.log_ids.last().copied(), self.last_applied())
    }

    fn last_applied(&self) -> Option<LogId> {
        self.node.state.applied().borrow().position.map(LogId::from)
    }

    /// Records that the leader's log matches this node's up to `last`.
    pub(in crate::raft) fn note_match(&self, last: Option<LogId>) {
        if last >= self.last_applied() {
            self.log_matches.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Fails for an append or a snapshot of another history. Returns a response if Raft must not get the request.
    /// Removes a commit that may be of another history.
    pub(in crate::raft) async fn check_history(&self, request: &mut Request) -> io::Result<Option<Response>> {
        if let Request::Append(rpc) = request {
            let sender = rpc.vote.leader_id;
            let own_vote = self.node.leadership.vote().leader_id;
            rpc.leader_commit.take_if(|commit| !is_trusted(*commit, sender, own_vote));
        }
        let mut known = self.node.leadership.findings.fork();
        let has_won = |fork: &Fork| self.last_applied().is_some_and(|applied| applied.leader_id > fork.leader);
        if known.take_if(|fork| !fork.is_id_reused && has_won(fork)).is_some() {
            self.set_fork(None).await;
        }
        let (leader, prev, entries) = match request {
            Request::Append(rpc) => (rpc.vote.leader_id, rpc.prev_log_id, &rpc.entries[..]),
            Request::SnapshotBegin(offer) | Request::SnapshotStreamBegin(offer) | Request::SnapshotEnd(offer) => {
                known.map_or(Ok(()), |fork| Err(rejection(fork.entry)))?;
                (offer.vote.leader_id, offer.meta.last_log_id, &[][..])
            }
            _ => return Ok(None),
        };
        if let Some(fork) = known.filter(|fork| fork.leader == leader) {
            return Err(rejection(fork.entry));
        }
        let missing = self.find_missing(prev, entries).await.map(LogPosition::from);
        let Some(entry) = missing.into_iter().chain(known.map(|fork| fork.entry)).min() else { return Ok(None) };
        let own = self.node.raft.with_raft_state(|state| (state.vote_ref().leader_id, state.log_ids.last().copied()));
        let (own_vote, own_last) = own.await.map_err(io::Error::other)?;
        // A deposed leader may lack an entry that its successor has committed. Raft rejects it.
        if leader < own_vote {
            return Ok(None);
        }
        let sent = entries.iter().find(|sent| sent.log_id.index == entry.index.get());
        let is_id_reused = known.is_some_and(|fork| fork.is_id_reused);
        if let Some(missing) = missing {
            let is_id_reused = is_id_reused
                || sent.is_some_and(|sent| sent.log_id == entry.into())
                || own_last
                    .is_some_and(|own| writers_from(missing.index, leader, entries).any(|id| id == own.leader_id));
            tracing::error!(leader = leader.node_id.get(), %entry, "rejecting a leader that lacks a committed entry");
            self.set_fork(Some(Fork { leader, entry, is_id_reused })).await;
            return Err(rejection(entry));
        }
        if prev.is_some_and(|prev| prev.index >= entry.index.get()) {
            // The leader then sends earlier entries.
            return Ok(Some(Response::Append(AppendResponse::Conflict)));
        }
        let Some(sent) = sent else { return Ok(None) };
        // If the entry was purged here, only its id is left to compare.
        let own = self.node.log.read(entry.index, entry.index.next(), 1).await.unwrap_or_default();
        if sent.log_id != entry.into() || own.first().map_or(is_id_reused, |own| !has_same_content(own, sent)) {
            return Err(rejection(entry));
        }
        self.set_fork(None).await;
        Ok(None)
    }

    /// An entry of this node that is not in a log with these entries, and that no leader may replace.
    async fn find_missing(&self, prev: Option<LogId>, entries: &[Entry]) -> Option<LogId> {
        let applied = self.last_applied()?;
        let mut ids = prev.into_iter().chain(entries.iter().map(|entry| entry.log_id));
        // A log with `applied` has no later leader before it, and no earlier leader after it.
        if ids.any(|id| id.cmp(&applied) != id.index.cmp(&applied.index)) {
            return Some(applied);
        }
        // Only a resent entry causes a read.
        let from = entries.first()?.log_id.index;
        let last = self.node.raft.metrics().borrow_watched().last_log_index.filter(|last| *last >= from)?;
        let to = (last + 1).min(from + entries.len() as u64);
        let own = self.node.log.read(LogIndex::new(from), LogIndex::new(to), READ_BYTES_MAX).await.ok()?;
        let is_missing = |own: &&Entry| match entries.get((own.log_id.index - from) as usize) {
            Some(sent) if sent.log_id == own.log_id => !has_same_content(own, sent),
            sent => sent.is_some() && own.log_id.index <= applied.index,
        };
        own.iter().find(is_missing).map(|own| own.log_id)
    }

    async fn set_fork(&self, fork: Option<Fork>) {
        let findings = &self.node.leadership.findings;
        findings.set_fork(fork);
        self.node.leadership.announce_change();
        findings.save_fork().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{NodeId, Term};

    #[test]
    fn a_hint_makes_the_leader_resend_the_last_applied_entry() {
        let id = |index| Some(LogId { leader_id: LeaderId { term: Term::new(2), node_id: NodeId::new(1) }, index });
        assert_eq!(conflict_hint(None, None), Some(Vec::new()));
        for last in [7, 71] {
            assert_eq!(conflict_hint(id(last), id(7)), Some(Vec::from_iter(id(6))));
        }
        for (last, applied) in [(id(72), id(7)), (id(7), None), (id(0), id(0))] {
            assert_eq!(conflict_hint(last, applied), None);
        }
    }

    #[test]
    fn only_a_leader_that_is_not_deposed_commits_and_only_with_its_own_entry() {
        let [old, new] = [2, 3].map(|term| LeaderId { term: Term::new(term), node_id: NodeId::new(1) });
        for (leader_id, sender, own_vote, expected) in
            [(new, new, new, true), (new, new, old, true), (old, new, new, false), (old, old, new, false)]
        {
            let commit = LogId { leader_id, index: 7 };
            assert_eq!(is_trusted(commit, sender, own_vote), expected, "{commit}, {sender}, {own_vote}");
        }
    }
}
