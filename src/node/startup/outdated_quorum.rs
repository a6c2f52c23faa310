//! Refuses a start while releases before 0.4.0 still run the cluster (ADR 37).
//!
//! This node could neither follow nor outvote them. The check comes before the log and the state are opened, so the old
//! program can start in the directory again. A directory at the lowest served format level is not checked.

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::Startup;
use super::start_error::StartError;
use crate::clock;
use crate::node::cluster::view;
use crate::node::datadir::last_members::LastMembers;
use crate::node::lifecycle::bootstrap::{CALL_TIMEOUT, Request, Response, ask};
use crate::node::peer_call::Recipient;
use crate::state::Level;

impl Startup<'_> {
    pub(super) async fn refuse_outdated_quorum(&self) -> Result<(), StartError> {
        let local = &self.context.local;
        if local.directory().level() >= Level::LOWEST_SERVED {
            return Ok(());
        }
        let transport = &*self.context.transport;
        let mut members = Vec::new();
        for address in self.outdated_addresses().await {
            if let Ok(Response::Identified { identity, .. }) = ask(transport, &address, &Request::Probe).await
                && local.cluster().is_none_or(|own| own == identity.cluster)
            {
                members.push((identity.name, address, Recipient { cluster: identity.cluster, to: identity.id }));
            }
        }
        if members.is_empty() {
            return Ok(());
        }
        // By then a quorum has replaced this node as the leader, and a leader without a quorum has noticed that.
        let timers = self.context.timers;
        tokio::time::sleep(timers.leader_silence() + timers.election_max).await;
        let deadline = clock::now() + CALL_TIMEOUT;
        let mut calls = Vec::new();
        for (_, address, member) in &members {
            calls.push(view::leads(transport, address, *member, deadline));
        }
        if !join_all(calls).await.contains(&true) {
            return Ok(());
        }
        let names: Vec<String> = members.into_iter().map(|(name, ..)| name).collect();
        Err(StartError::OutdatedQuorum(names.join(", ")))
    }

    /// The addresses of other members at which an outdated release responds.
    async fn outdated_addresses(&self) -> Vec<String> {
        let local = &self.context.local;
        let transport = &*self.context.transport;
        let has_log = local.identity().is_some_and(|identity| identity.has_log);
        // After a recovery, the file has the members of the old cluster.
        let last = LastMembers::read(&self.config.data_dir);
        let mut addresses = match last.filter(|last| local.cluster().is_none_or(|own| own == last.cluster)) {
            Some(last) => last.peer_addrs,
            None if has_log => Vec::new(),
            None => self.config.addresses_of_others(&self.context.search.settings.peers),
        };
        let deadline = clock::now() + CALL_TIMEOUT;
        let mut checks = FuturesUnordered::new();
        for address in &addresses {
            checks.push(transport.check_release(address, deadline));
        }
        // A node that joins or bootstraps with a supported release must not wait for a silent address.
        while checks.next().await.is_some_and(|is_supported| has_log || !is_supported) {}
        drop(checks);
        addresses.retain(|address| transport.is_outdated(address));
        addresses
    }
}

#[cfg(test)]
mod tests;
