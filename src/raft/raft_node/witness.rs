//! The methods of [`RaftNode`] for setting up a witness, and for its status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::RaftNode;
use crate::clock;
use crate::raft::membership::quorum::Roster;
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::peers::{Peers, unexpected};
use crate::raft::witness::objects::WitnessStores;
use crate::raft::witness::record::{WitnessLocation, WitnessReport};
use crate::raft::witness::state::StopPhase;
use crate::transport::Channel;
use crate::types::{LogPosition, NodeId};

/// How long a member may take to check a store.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The witness, and what members know about it.
#[derive(Debug, Clone)]
pub(crate) struct WitnessStatus {
    pub(crate) id: NodeId,
    pub(crate) url: String,
    pub(crate) reports: BTreeMap<NodeId, WitnessReport>,
}

impl WitnessStatus {
    /// The replicas in the newest record that any member has seen.
    pub(crate) fn replicas(&self) -> BTreeSet<NodeId> {
        let newest = self.reports.values().max_by_key(|report| report.number);
        newest.map(|report| report.replicas.clone()).unwrap_or_default()
    }

    /// Whether any of the members can read the store.
    pub(crate) fn is_readable(&self) -> bool {
        self.reports.values().any(WitnessReport::is_reachable)
    }

    /// Whether these voters can count on the witness for a quorum. Any of them may have to write to the store.
    pub(crate) fn supports(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_counted = self.reports.values().any(|report| report.is_counted);
        let report = |id| WitnessReport {
            replicas: self.replicas(),
            is_counted,
            ..self.reports.get(id).cloned().unwrap_or_default()
        };
        !voters.is_empty() && voters.iter().all(|id| report(id).supports(voters))
    }
}

impl RaftNode {
    fn peers(&self) -> &Peers {
        &self.0.node.peers
    }

    /// A witness is not used before this call.
    pub(crate) fn set_witness_stores(&self, stores: Arc<dyn WitnessStores>) {
        self.peers().witness.stores.send_replace(Some(stores));
    }

    /// The witness of the newest membership.
    pub(crate) fn witness(&self) -> Option<(NodeId, WitnessLocation)> {
        WitnessLocation::of(&self.0.node.leadership.membership())
    }

    /// What this node knows about the witness.
    pub(crate) fn witness_report(&self) -> Option<(NodeId, WitnessReport)> {
        self.witness().map(|(id, _)| (id, self.peers().witness.report(id)))
    }

    /// Whether the witness's store can be read and written now. Also updates [`Self::witness_report`].
    pub(crate) async fn probe_witness(&self, witness: NodeId) -> bool {
        self.peers().witness.probe(witness).await
    }

    /// Lets the data voters elect a leader that lacks this entry, if it is the floor in the witness's record.
    pub(crate) fn ignore_witness_floor(&self, entry: LogPosition) {
        let _ = self.peers().witness.ignored_floor.set(entry);
    }

    /// The witness, if these members can count on it for a quorum.
    pub(crate) fn witness_for(&self, members: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.witness_report().filter(|(_, report)| report.supports(members)).map(|(id, _)| id)
    }

    /// Whether no other leader could be elected now, because that needs the witness and its store fails.
    pub(crate) fn is_irreplaceable_leader(&self) -> bool {
        self.witness_report().is_some_and(|(_, report)| report.is_counted && !report.is_reachable())
    }

    /// [`Self::roster`] with only the voters that store new writes: never the witness, and only its replicas while it
    /// is engaged.
    pub(crate) fn storing_roster(&self) -> Roster {
        let mut roster = self.roster();
        if let Some((witness, WitnessReport { replicas, .. })) = self.witness_report() {
            let stores = |id: &NodeId| *id != witness && (replicas.is_empty() || replicas.contains(id));
            roster.voters.retain(stores);
            roster.leaving_voters.iter_mut().for_each(|voters| voters.retain(stores));
        }
        roster
    }

    /// Asks these members about the witness. None of them waits for the store.
    pub(crate) async fn witness_status(&self, members: &BTreeSet<NodeId>) -> Option<WitnessStatus> {
        let (id, location) = self.witness()?;
        let timeout = self.0.node.timers.election_min;
        // Callers share rounds, so that clients that poll the status can't take the connections that votes need.
        let asked_at = clock::now();
        let mut last = self.peers().witness.last_reports.lock().await;
        if let Some((_, _, reports)) = last.clone().filter(|(began, witness, _)| *began > asked_at && *witness == id) {
            return Some(WitnessStatus { id, url: location.url, reports });
        }
        let began = clock::now();
        let mut reports = BTreeMap::from([(self.id(), self.peers().witness.report(id))]);
        for (member, response) in self.ask_others(members, &Request::WitnessReport(id), timeout).await {
            if let Ok(Response::WitnessReport(report)) = response {
                reports.insert(member, report);
            }
        }
        *last = Some((began, id, reports.clone()));
        Some(WitnessStatus { id, url: location.url, reports })
    }

    /// Creates the first object of a new witness, and checks that all voters can use it. The error names a voter that
    /// can't. A dry run only reads the store, from this node.
    pub(crate) async fn prepare_witness(
        &self,
        location: &WitnessLocation,
        is_dry_run: bool,
    ) -> Result<(), (NodeId, String)> {
        let begin = async { self.peers().witness.open(location.clone())?.begin(is_dry_run).await };
        begin.await.map_err(|error| (self.id(), error))?;
        let voters = if is_dry_run { BTreeSet::new() } else { self.roster().voters };
        for (id, response) in self.ask_others(&voters, &Request::CheckWitness(location.clone()), CHECK_TIMEOUT).await {
            match response {
                Ok(Response::CheckWitness(Ok(()))) => {}
                Ok(Response::CheckWitness(Err(error))) | Err(error) => return Err((id, error)),
                Ok(other) => return Err((id, unexpected(&other).to_string())),
            }
        }
        Ok(())
    }

    async fn ask_others(
        &self,
        members: &BTreeSet<NodeId>,
        request: &Request,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<Response, String>)> {
        let mut calls = Vec::new();
        for (id, member) in self.roster().members {
            if id != self.id() && members.contains(&id) {
                calls.push(async move {
                    let response = self.peers().call_located(id, &member, Channel::Control, request, timeout).await;
                    (id, response.map_err(|error| error.to_string()))
                });
            }
        }
        join_all(calls).await
    }

    /// Before a planned stop, lets the leader engage the witness if it needs that without this node.
    pub(crate) async fn announce_stop(&self) {
        if self.witness().is_some() {
            let phase = &self.peers().witness.stop;
            let timeout = self.0.node.timers.election_max * 3;
            phase.send_replace(StopPhase::Requested);
            let _ =
                tokio::time::timeout(timeout, phase.subscribe().wait_for(|phase| *phase == StopPhase::Allowed)).await;
        }
    }
}
