//! The task that uses the witness on each member, for as long as the membership has one.
//!
//! It persists the highest number of the series, and exchanges it with the voters. The store alone can't show that its
//! newest objects were deleted.
//!
//! The file `snapshots/highest.witness` holds `FOLDER NUMBER`. No write to the series waits for it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;

use super::candidate::Candidate;
use super::leader::WitnessLeader;
use super::record::WitnessLocation;
use super::series::Series;
use super::state::StopPhase;
use crate::raft::config::TICK;
use crate::raft::context::RaftContext;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::membership::quorum::{is_voter, voters};
use crate::raft::peer::messages::{Request, Response};
use crate::raft::types::LogId;
use crate::transport::Channel;
use crate::types::{Member, NodeId};
use crate::{clock, host};

/// How often each member reads the record while the cluster is healthy, and otherwise.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SHORT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest pause before a failed check of the store is repeated.
const AUDIT_DELAY_MAX: Duration = Duration::from_secs(8);

/// A node that still runs this long after it stepped down is not stopping.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);

pub(in crate::raft) async fn run(node: Arc<RaftContext>) {
    let node = &*node;
    let state = &node.peers.witness;
    let Ok(Some(stores)) = state.stores.subscribe().wait_for(Option::is_some).await else { return };
    let current = || WitnessLocation::of(&node.leadership.membership());
    restart_on_change(&node.leadership, current, |(witness, location)| {
        let series = Arc::new(Series::new(location.clone(), stores.clone()));
        async move {
            let dir = node.state.snapshots.dir();
            let saved = load(dir, &location.folder).await;
            series.raise_highest(saved);
            *state.series.lock() = (witness, Arc::downgrade(&series));
            let checks = futures::future::join3(
                keep_saved(dir, &location.folder, &series, saved),
                exchange(node, witness, &series),
                audit(&series),
            );
            let candidate = Candidate { node, witness, series: &series };
            let lead = lead(node, witness, &series);
            futures::future::join5(poll(node, &series), candidate.run(), lead, announce_stops(node), checks).await;
        }
    })
    .await;
}

/// Runs `work` with the value of `current`, and starts again whenever that changes.
async fn restart_on_change<T: Clone + PartialEq, F: Future<Output = ()>>(
    leadership: &Leadership,
    current: impl Fn() -> Option<T>,
    work: impl Fn(T) -> F,
) {
    loop {
        let mut changes = leadership.subscribe();
        let value = current();
        let working = async {
            if let Some(value) = value.clone() {
                Box::pin(work(value)).await;
            }
            std::future::pending::<()>().await;
        };
        let changed = async {
            while current() == value {
                changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = working => {}
        }
    }
}

async fn lead(node: &RaftContext, witness: NodeId, series: &Series) {
    let leadership = &node.leadership;
    let own_vote = || {
        let vote = leadership.vote();
        (vote.committed && vote.leader_id.node_id == node.peers.me && leadership.leader() == Leader::Me).then_some(vote)
    };
    let work = |vote| async move {
        let Ok(ids) = node.raft.with_raft_state(|state| state.log_ids.clone()).await else { return };
        let lacked_at_election = &|entry: LogId| {
            ids.last().is_some_and(|last| last.index < entry.index)
                || ids.get(entry.index).is_some_and(|own| own != entry)
        };
        WitnessLeader { node, witness, series, vote, lacked_at_election, decision: Default::default() }.run().await;
    };
    restart_on_change(leadership, own_vote, work).await;
}

/// Keeps the record current for the status, and finds a failure of the store before the witness is needed.
async fn poll(node: &RaftContext, series: &Series) {
    loop {
        // An engagement may soon follow a new record, or a time without a leader.
        let is_settled = series.refresh().await.is_ok_and(|newest| newest.seen_at.elapsed() >= POLL_INTERVAL);
        let has_leader = || node.leadership.leader_heard(node.timers.failover_silence()) != Leader::None;
        let is_standby = is_settled && has_leader() && series.report().is_reachable();
        let next = clock::now() + POLL_INTERVAL;
        tokio::time::sleep(SHORT_POLL_INTERVAL).await;
        while is_standby && !node.peers.witness.is_known_engaged() && has_leader() && clock::now() < next {
            tokio::time::sleep(TICK).await;
        }
    }
}

async fn audit(series: &Series) {
    let mut delay = TICK;
    loop {
        tokio::time::sleep(TICK).await;
        if !series.audit().await {
            delay = (delay * 2).min(AUDIT_DELAY_MAX);
            tokio::time::sleep(delay).await;
        } else if series.report().is_reachable() {
            delay = TICK;
        }
    }
}

async fn announce_stops(node: &RaftContext) {
    let phase = &node.peers.witness.stop;
    while phase.subscribe().wait_for(|phase| *phase != StopPhase::Running).await.is_ok() {
        let _ = tokio::time::timeout(STOP_TIME_MAX, announce_stop(node)).await;
        phase.send_replace(StopPhase::Running);
    }
}

/// Keeps asking the leader to do without this node.
async fn announce_stop(RaftContext { peers, leadership, timers, .. }: &RaftContext) {
    let phase = &peers.witness.stop;
    loop {
        let must_wait = match leadership.leader() {
            Leader::Other(id, leader) if is_voter(&leadership.membership(), peers.me) => {
                let notice =
                    peers.call_located(id, &leader, Channel::Control, &Request::StopNotice, timers.election_min);
                matches!(notice.await, Ok(Response::MayStop(false)))
            }
            _ => false,
        };
        if !must_wait {
            phase.send_replace(StopPhase::Allowed);
        }
        tokio::time::sleep(TICK).await;
    }
}

const FILE: &str = host::data_files::WITNESS_HIGHEST.name;
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The saved number for the witness in `folder`, or 0.
pub(super) async fn load(dir: &Path, folder: &str) -> u64 {
    let path = dir.join(FILE);
    let read = async {
        let text = host::blocking(move || fs::read_to_string(path)).await??;
        let (saved_folder, number) = text.trim_end().split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        if saved_folder == folder { number.parse().map_err(io::Error::other) } else { Ok(0) }
    };
    read.await.unwrap_or_else(|error: io::Error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = FILE, %error, "can't read the witness's highest number; asking the other voters");
        }
        0
    })
}

pub(super) async fn keep_saved(dir: &Path, folder: &str, series: &Series, mut saved: u64) {
    loop {
        tokio::time::sleep(TICK).await;
        let highest = series.highest();
        if highest == saved {
            continue;
        }
        let dir = dir.to_owned();
        let text = format!("{folder} {highest}\n");
        let result = host::blocking(move || host::replace_file(&dir, FILE, text.as_bytes())).await;
        match result.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => saved = highest,
            Err(error) => {
                tracing::warn!(file = FILE, %error, "can't save the witness's highest number");
                tokio::time::sleep(SAVE_RETRY_DELAY).await;
            }
        }
    }
}

pub(super) async fn exchange(node: &RaftContext, witness: NodeId, series: &Series) {
    loop {
        let membership = node.leadership.membership();
        let mut calls = Vec::new();
        for (id, member) in voters(&membership) {
            calls.extend((id != node.peers.me).then(|| ask(node, witness, id, member)));
        }
        series.raise_highest(join_all(calls).await.into_iter().flatten().max().unwrap_or(0));
        tokio::time::sleep(EXCHANGE_INTERVAL).await;
    }
}

async fn ask(node: &RaftContext, witness: NodeId, id: NodeId, member: &Member) -> Option<u64> {
    let timeout = node.peers.contacts.call_timeout(id);
    match node.peers.call_located(id, member, Channel::Control, &Request::WitnessHighest(witness), timeout).await {
        Ok(Response::WitnessHighest(number)) => Some(number),
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_intact_file_of_the_same_witness_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path(), "w").await, 0);
        for (text, expected) in [("w 7\n", 7), ("replaced 7\n", 0), ("w x\n", 0), ("", 0)] {
            fs::write(dir.path().join(FILE), text).unwrap();
            assert_eq!(load(dir.path(), "w").await, expected, "{text}");
        }
    }
}
