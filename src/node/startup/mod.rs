//! Decides how a node starts, and takes it to a running Raft (ADR 33).
//!
//! `survey` reads the data directory. `plan` turns its facts and the settings into one step, without any I/O. `execute`
//! takes that step, adds the result to the survey, and plans again. `open` makes the first plan, also for
//! `quorate config check`. `start` runs all of that, and then spawns the background tasks.

mod archive_check;
mod completion;
mod discovery;
mod execute;
pub(super) mod lockout;
pub(super) mod open;
pub(super) mod operator_bootstrap;
mod outdated_quorum;
mod plan;
pub(super) mod rejoin;
mod search;
pub(super) mod search_state;
mod start;
pub(super) mod start_error;
pub(super) mod survey;
mod takeover;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;

use super::context::Context;
use super::lifecycle::bootstrap::{self, BootstrapError, FirstMembers};
use super::lifecycle::config::NodeConfig;
use crate::clock;
use crate::types::{Member, NodeId};

/// The members that the coordinator of a bootstrap writes as the first membership.
type FirstMembership = BTreeMap<NodeId, Member>;

/// A node that is starting.
pub(super) struct Startup<'a> {
    pub(super) context: &'a Arc<Context>,
    pub(super) config: &'a NodeConfig,
}

impl Startup<'_> {
    /// Bootstraps with the members of `--initial-cluster`. Only the coordinator gets the first membership.
    async fn bootstrap(&self, first: &FirstMembers) -> Result<Option<FirstMembership>, BootstrapError> {
        let _waiting = PeerWait::begin(self.context);
        let local = &self.context.local;
        let checking = archive_check::clear_obstacle(&self.config.archive, local).then(|()| std::future::pending());
        let outcome = tokio::select! {
            biased;
            never = Box::pin(checking) => never,
            outcome = Box::pin(bootstrap::run_bootstrap(local, &self.context.transport, first)) => outcome,
        };
        local.set_bootstrap_obstacle(None);
        let outcome = outcome?;
        tracing::info!(cluster = outcome.identity.cluster.get(), id = outcome.identity.id.get(), "identity assigned");
        Ok(outcome.members)
    }
}

/// Marks the start as waiting for other members or for an operator, until it is dropped.
struct PeerWait<'a>(&'a Context);

impl<'a> PeerWait<'a> {
    fn begin(context: &'a Context) -> Self {
        *context.waits_for_peers_since.lock() = Some(clock::now());
        Self(context)
    }
}

impl Drop for PeerWait<'_> {
    fn drop(&mut self) {
        *self.0.waits_for_peers_since.lock() = None;
    }
}
