//! The last steps of a start, which need a running Raft: the first membership of a new cluster, or the end of a join.

use std::sync::Arc;
use std::time::Duration;

use super::rejoin::join_requests;
use super::search::Search;
use super::start_error::StartError;
use super::{FirstMembership, PeerWait, Startup};
use crate::host::tasks::Task;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::requests::JoinRequest;
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::node::membership::{self, JoinError};
use crate::raft::RaftNode;
use crate::types::NodeId;

/// The pause before a node that has an identity asks to join again.
const JOIN_PAUSE: Duration = Duration::from_secs(5);

impl Startup<'_> {
    /// Repeats the join request until the local log says that this node is a member. The change that assigned its
    /// identity may be incomplete, or the node may have been removed before it caught up.
    pub(in crate::node) fn continue_joining(&self, identity: &Identity, raft: &RaftNode) {
        let context = self.context.clone();
        let raft = raft.clone();
        let joins = join_requests(self.context, self.config, identity);
        let search = Arc::new(tokio::sync::Mutex::new(self.search_of(identity)));
        let work = Task::restarting(
            "join",
            (context, raft, joins, search),
            |(context, raft, joins, search)| async move {
                let mut search = search.lock().await;
                let local = &context.local;
                let removal = &context.removal;
                let is_member = || raft.committed_roster().members.contains_key(&raft.id());
                while !is_member() && removal.get().is_none() {
                    // A node that is known to have been a member only asks whether it still is one.
                    let was_member = local.was_member();
                    let requests = if was_member { &joins[..joins.len().min(1)] } else { &joins[..] };
                    let mut is_removed = false;
                    let refused = match &mut *search {
                        Some(search) if !was_member => Box::pin(search.ask_again()).await.err(),
                        _ if requests.is_empty() => None,
                        _ => {
                            let refused = membership::join(local, &context.transport, requests, None).await.err();
                            is_removed = matches!(refused, Some(JoinError::Removed(_)));
                            refused.map(|error| error.to_string())
                        }
                    };
                    if let Some(error) = refused.filter(|_| !is_member()) {
                        tracing::error!(%error, was_member, "this node has an identity, but the cluster refuses to add it");
                        if was_member && is_removed {
                            let _ = removal.set(error);
                        }
                    }
                    tokio::time::sleep(JOIN_PAUSE).await;
                }
                local.set_initialized(true);
            },
        );
        self.context.tasks.spawn_until_stopped(work);
    }

    /// The search for this identity's cluster, if a search has led to the identity.
    fn search_of(&self, identity: &Identity) -> Option<Search> {
        let last = LastMembers::read(&self.config.data_dir);
        let was_requested = last.is_some_and(|last| last.cluster == identity.cluster && last.me == NodeId::ZERO);
        let request = JoinRequest { cluster: identity.cluster, addresses: Vec::new() };
        let searches = was_requested || !self.context.search.settings.peers.is_empty();
        searches.then(|| Search::new(self.context.clone(), self.config, Some(request)))
    }

    /// Whether the bootstrap is past the point at which it can be repeated. The data of a migration would be lost then,
    /// so there a vote is enough.
    pub(in crate::node) async fn is_initialized(&self, raft: &RaftNode) -> Result<bool, StartError> {
        // Raft's metrics, and so its term and members, are empty until it has answered a call.
        let has_vote_or_entry = raft.is_initialized().await?;
        if raft.last_entry().is_some() {
            return Ok(true);
        }
        self.context.local.raise_bootstrap_term(raft.term());
        Ok(EtcdOrigin::read(&self.config.data_dir)?.is_some() && has_vote_or_entry)
    }

    /// The coordinator's last step: the first membership. Repeated after a crash, with the same members.
    pub(in crate::node) async fn initialize(
        &self,
        known: Option<FirstMembership>,
        identity: &Identity,
        raft: &RaftNode,
    ) -> Result<(), StartError> {
        let local = self.context.local.clone();
        let first = local.first_members().unwrap_or_default();
        let coordinates = known.is_some() || first.keys().next() == Some(&identity.name);
        // A migrated cluster has its membership in the chosen copy.
        let is_migrated = EtcdOrigin::read(&self.config.data_dir)?.is_some();
        if coordinates && !is_migrated {
            let members = match known {
                Some(members) => Some(members),
                None if local.awaits_bootstrap() => {
                    let _waiting = PeerWait::begin(self.context);
                    let search = Search::new(self.context.clone(), self.config, None);
                    tokio::select! {
                        biased;
                        members = Box::pin(search.resume_bootstrap(&first)) => members,
                        // Another coordinator has assigned this node's id while the list was being replaced.
                        () = raft.wait_for_entry(|_| {}) => None,
                    }
                }
                None => Box::pin(self.bootstrap(&first)).await?,
            };
            if let Some(members) = members {
                Box::pin(raft.initialize_after(members, local.bootstrap_term())).await?;
            }
            local.set_initialized(true);
            local.end_bootstrap();
            return Ok(());
        }
        let raft = raft.clone();
        // The task ends when Raft stops. A stopped Raft counts as initialized, which is the safe assumption.
        self.context.tasks.spawn(Task::restarting("bootstrap", (raft, local), move |(raft, local)| async move {
            match is_migrated {
                true => raft.wait_initialized().await,
                false => raft.wait_for_entry(|term| local.raise_bootstrap_term(term)).await,
            }
            local.set_initialized(true);
            if local.awaits_bootstrap() && raft.last_entry().is_some() {
                local.end_bootstrap();
            }
        }));
        Ok(())
    }
}
