//! Routes peer RPCs to their handlers by the first byte of the message.
//!
//! A message without a known [`MessageType`] goes to Raft, which rejects it unless it is one of its own.
//!
//! Bootstrap messages and probes are answered as soon as the node is open. Raft messages that arrive before Raft runs
//! get no response, so the sender retries. With peer certificates, a caller that is not a member can change nothing
//! except by asking to join.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::runtime::Handle;

use super::Node;
use super::archiving::Archiving;
use super::cluster::leader_transfer::Transfers;
use super::cluster::profile::{Introduction, Profile};
use super::cluster::view::ViewHandler;
use super::cluster::{description, probes};
use super::context::Context;
use super::datadir::DataDir;
use super::kv::compaction::ManualCompaction;
use super::kv::leases::LeaseManager;
use super::lifecycle::bootstrap::Request;
use super::membership::{self, Membership};
use super::peer_call::MessageType;
use super::peer_query::PeerQueries;
use super::trends::exchange::SeriesExchange;
use super::verify::Verifier;
use crate::host;
use crate::host::runtime_thread::run_on;
use crate::raft::RaftNode;
use crate::transport::{BoxFuture, Channel, PeerCaller, PeerHandler};
use crate::types::ClusterId;

/// The handlers that exist once Raft runs.
pub(super) struct RunningHandlers {
    pub(super) cluster: ClusterId,
    pub(super) raft: Arc<dyn PeerHandler>,
    pub(super) view: ViewHandler,
    pub(super) transfers: Transfers,
    pub(super) membership: Membership,
    pub(super) archiving: Archiving,
    pub(super) leases: LeaseManager,
}

/// The handler of all peer RPCs.
pub(super) struct PeerRouter {
    context: Arc<Context>,
    datadir: Arc<DataDir>,
    raft: OnceLock<RunningHandlers>,
    compactions: Arc<ManualCompaction>,
    series: Arc<SeriesExchange>,
    /// Set once Raft runs.
    pub(super) queries: OnceLock<PeerQueries>,
    /// It answers once [`Self::open`] was called too.
    pub(super) verifier: OnceLock<Arc<Verifier>>,
    was_called_as_member: AtomicBool,
}

impl PeerRouter {
    pub(super) fn new(
        context: Arc<Context>,
        datadir: Arc<DataDir>,
        compactions: Arc<ManualCompaction>,
        series: Arc<SeriesExchange>,
    ) -> Self {
        Self {
            context,
            datadir,
            raft: OnceLock::new(),
            queries: OnceLock::new(),
            compactions,
            series,
            verifier: OnceLock::new(),
            was_called_as_member: AtomicBool::new(false),
        }
    }

    /// Whether a Raft message or a probe has arrived before Raft ran. A cluster sends these to its members.
    pub(super) fn was_called_as_member(&self) -> bool {
        self.was_called_as_member.load(Ordering::Relaxed)
    }

    /// Enables the handlers that need Raft.
    pub(super) fn open(&self, handlers: RunningHandlers) {
        // Called only once, at the end of startup.
        let _ = self.raft.set(handlers);
    }
}

impl PeerHandler for PeerRouter {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.route(&PeerCaller::LOCAL, channel, request)
    }

    fn handle_of(&self, caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let Some(name) = &caller.name else { return self.route(caller, channel, request) };
        // Non-members may send Raft messages and the types below, whose handlers check the caller or reveal no data. A
        // removed member needs `View` to learn of its removal.
        let is_for_members = !matches!(
            MessageType::of(&request),
            None | Some(
                MessageType::Bootstrap
                    | MessageType::View
                    | MessageType::Membership
                    | MessageType::Probe
                    | MessageType::Describe
            )
        );
        if is_for_members && self.raft.get().is_some_and(|running| running.membership.is_non_member(name)) {
            tracing::debug!(caller = name, "refused a message: the caller is no member");
            return Box::pin(std::future::ready(None));
        }
        self.route(caller, channel, request)
    }
}

impl PeerRouter {
    fn answer_bootstrap(&self, is_caller_verified: bool, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        // An introduction and an announcement both begin with the caller's address.
        if let Ok(((Request::Probe, address), _)) = MessageType::Bootstrap.decode::<(Request, String)>(&request) {
            // Without a certificate, anyone could lead an empty node to a cluster of theirs.
            if is_caller_verified || self.context.search.settings.peers.contains(&address) {
                self.context.search.note_caller(&address);
            }
        }
        if let Ok(((Request::Probe, caller), rest)) = MessageType::Bootstrap.decode::<(Request, Introduction)>(&request)
        {
            let caller = Introduction { claim: postcard::from_bytes(rest).unwrap_or_default(), ..caller };
            self.context.split_guard.note_introduction(caller, self.context.started());
        }
        let local = self.context.local.clone();
        if local.has_join_request() {
            // Adopting an identity may copy all old data from another disk.
            return Box::pin(async move { host::blocking(move || local.handle(&request)).await.ok().flatten() });
        }
        // Adopting an identity writes and syncs a small file, once in the life of a node.
        Box::pin(std::future::ready(local.handle(&request)))
    }

    /// Passes a request to its handler.
    fn route(&self, caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let kind = MessageType::of(&request);
        let running = self.raft.get();
        if running.is_none() && matches!(kind, None | Some(MessageType::Probe)) {
            self.was_called_as_member.store(true, Ordering::Relaxed);
        }
        match (kind, running) {
            (Some(MessageType::Bootstrap), _) => self.answer_bootstrap(caller.name.is_some(), request),
            (Some(MessageType::Probe), running) => {
                let auth = running.and_then(|running| running.view.auth_mark()).unwrap_or_default();
                let is_cut_off = self.context.started().is_none_or(RaftNode::is_cut_off);
                let resumption = Some(self.context.split_guard.resumption.report(is_cut_off));
                let profile = Profile { resumption, ..self.context.local.profile() };
                let id = self.context.started().map(RaftNode::id);
                let added = self.context.started().map_or(0, RaftNode::added_bytes);
                let reply = probes::echo(&request, self.datadir.disk_report(), auth, &profile, id, added);
                Box::pin(std::future::ready(reply))
            }
            (Some(MessageType::View), Some(running)) => Box::pin(std::future::ready(running.view.handle(&request))),
            (Some(MessageType::Describe), Some(running)) => {
                Box::pin(async move { description::handle(&self.context, &running.archiving, &request).await })
            }
            (Some(MessageType::Series), Some(_)) => Box::pin(std::future::ready(self.series.handle(&request))),
            (Some(MessageType::Transfer), Some(running)) => {
                Box::pin(async move { running.transfers.handle(&request).await })
            }
            (Some(MessageType::Membership), Some(running)) => {
                if let Err(why) = self.context.check_not_held_back() {
                    return Box::pin(std::future::ready(Some(membership::not_ready(&why))));
                }
                let caller = caller.clone();
                Box::pin(async move { running.membership.handle(&caller, &request).await })
            }
            (Some(MessageType::Verify), Some(_)) => {
                Box::pin(async move { self.verifier.get()?.handle(&request).await })
            }
            (Some(MessageType::Lease), Some(running)) => Box::pin(async move { running.leases.handle(&request).await }),
            (Some(MessageType::Query), Some(_)) => Box::pin(async move { self.queries.get()?.handle(&request).await }),
            (Some(MessageType::Archive), Some(running)) => {
                Box::pin(std::future::ready(running.archiving.handle(&request)))
            }
            (Some(MessageType::Compacted), Some(running)) => {
                Box::pin(std::future::ready(self.compactions.handle(running.cluster, request)))
            }
            (None, Some(running)) if !request.is_empty() => running.raft.handle_of(caller, channel, request),
            // A joining node shows this reason to its operator.
            (Some(MessageType::Membership), None) => {
                let why = if self.context.local.is_rejoining() {
                    "its data is corrupt or missing as well"
                } else {
                    "it is starting"
                };
                Box::pin(std::future::ready(Some(membership::not_ready(why))))
            }
            _ => Box::pin(std::future::ready(None)),
        }
    }
}

/// A message with a lower first byte is Raft's (`peer_call`).
const MESSAGE_TYPE_MIN: u8 = 128;

/// Connects a node to the thread that runs its Raft, if that is not the thread of its other parts.
///
/// Only Raft's own messages are handled on that thread. No other work can then delay a heartbeat.
impl Node {
    /// The handler for a peer listener on Raft's thread. It passes all other messages to the current runtime.
    pub(crate) fn peer_handler_for_raft_thread(&self) -> Arc<dyn PeerHandler> {
        Arc::new(ThreadRouter { handler: self.peer_handler(), serving: Handle::current() })
    }

    /// Returns once Raft's thread has run a task, so that a liveness check covers that thread too. Returns at once
    /// during the start, when opening the data may keep the thread busy.
    pub(crate) async fn ping_raft_thread(&self) {
        if let (Some(runtime), Some(_)) = (&self.0.context.options.raft_runtime, self.0.context.started()) {
            run_on(runtime, async {}).await;
        }
    }
}

struct ThreadRouter {
    handler: Arc<dyn PeerHandler>,
    serving: Handle,
}

impl PeerHandler for ThreadRouter {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.handle_of(&PeerCaller::LOCAL, channel, request)
    }

    fn handle_of(&self, caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        if request.first().is_none_or(|first| *first < MESSAGE_TYPE_MIN) {
            return self.handler.handle_of(caller, channel, request);
        }
        let handler = Arc::clone(&self.handler);
        let caller = caller.clone();
        let handling = async move { handler.handle_of(&caller, channel, request).await };
        Box::pin(async move { run_on(&self.serving, handling).await? })
    }
}
