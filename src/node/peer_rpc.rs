//! Routes peer RPCs to their handlers by the first byte of the message.
//!
//! Raft messages begin with their format version, which stays below 128. The other types are [`BOOTSTRAP`], [`GROUP`]
//! (member status), [`TRANSFER`], [`MEMBERSHIP`], [`ARCHIVE`], [`LEASE`], [`COMPACTED`], [`SERIES`] and [`ECHO`].
//! [`QUERY`] asks for data that only one member has.
//! [`VERIFY`] is for replica verification.
//!
//! Bootstrap messages and probes are answered as soon as the node is open. Raft messages that arrive before Raft runs
//! get no response, so the sender retries. With peer certificates, a caller that is not a member can change nothing
//! except by asking to join.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::archiving::{ARCHIVE, Archiving};
use super::cluster::leader_transfer::TRANSFER;
use super::cluster::probes::{self, ECHO};
use super::cluster::view::{GROUP, ViewHandler};
use super::datadir::free_space::FreeSpace;
use super::kv::compaction::{COMPACTED, ManualCompaction};
use super::kv::leases::{LEASE, LeaseManager};
use super::lifecycle::bootstrap::{BOOTSTRAP, LocalIdentity};
use super::membership::{self, MEMBERSHIP, Membership};
use super::peer_query::{PeerQueries, QUERY};
use super::trends::exchange::{SERIES, SeriesExchange};
use super::verify::{VERIFY, Verifier};
use crate::transport::{BoxFuture, Channel, PeerHandler};

/// The handlers that exist once Raft runs.
struct Running {
    raft: Arc<dyn PeerHandler>,
    group: ViewHandler,
    membership: Membership,
    archiving: Archiving,
    leases: LeaseManager,
}

/// The handler of all peer RPCs.
pub(super) struct PeerRouter {
    bootstrap: Arc<LocalIdentity>,
    free_space: FreeSpace,
    raft: OnceLock<Running>,
    compactions: Arc<ManualCompaction>,
    series: Arc<SeriesExchange>,
    /// Set once Raft runs.
    pub(super) queries: OnceLock<PeerQueries>,
    verifier: OnceLock<Arc<Verifier>>,
}

impl PeerRouter {
    pub(super) fn new(
        bootstrap: Arc<LocalIdentity>,
        free_space: FreeSpace,
        compactions: Arc<ManualCompaction>,
        series: Arc<SeriesExchange>,
    ) -> Self {
        Self {
            bootstrap,
            free_space,
            raft: OnceLock::new(),
            queries: OnceLock::new(),
            compactions,
            series,
            verifier: OnceLock::new(),
        }
    }

    /// Enables the handler of replica verification. It answers once [`Self::open`] was called too.
    pub(super) fn set_verifier(&self, verifier: Arc<Verifier>) {
        let _ = self.verifier.set(verifier);
    }

    /// Enables the handlers that need Raft.
    pub(super) fn open(
        &self,
        raft: Arc<dyn PeerHandler>,
        group: ViewHandler,
        membership: Membership,
        archiving: Archiving,
        leases: LeaseManager,
    ) {
        // Called only once, at the end of startup.
        let _ = self.raft.set(Running { raft, group, membership, archiving, leases });
    }
}

impl PeerHandler for PeerRouter {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.route(None, channel, request)
    }

    fn handle_of(&self, caller: &str, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        // The other message types check the caller themselves, or reveal no data. A removed member must still be able
        // to request the member status, because that is how it learns of its removal.
        let is_for_members =
            matches!(request.first(), Some(&(TRANSFER | QUERY | SERIES | LEASE | ARCHIVE | VERIFY | COMPACTED)));
        if is_for_members && self.raft.get().is_some_and(|running| running.membership.is_non_member(caller)) {
            tracing::debug!(caller, "refused a message: the caller is no member");
            return Box::pin(std::future::ready(None));
        }
        self.route(Some(caller), channel, request)
    }
}

impl PeerRouter {
    /// Passes a request to its handler. `caller` is the name in the caller's certificate, if it has one.
    fn route(&self, caller: Option<&str>, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        match (request.first(), self.raft.get()) {
            (Some(&BOOTSTRAP), _) => {
                // Adopting an identity writes and syncs a small file, once in the life of a node.
                let answer = self.bootstrap.handle(&request);
                Box::pin(std::future::ready(answer))
            }
            (Some(&ECHO), running) => {
                let auth = running.and_then(|running| running.group.auth_mark()).unwrap_or_default();
                Box::pin(std::future::ready(probes::echo(&request, self.free_space.report(), auth)))
            }
            (Some(&GROUP), Some(running)) => Box::pin(std::future::ready(running.group.handle(&request))),
            (Some(&SERIES), Some(_)) => Box::pin(std::future::ready(self.series.handle(&request))),
            (Some(&TRANSFER), Some(running)) => {
                Box::pin(async move { running.membership.transfers.handle(&request).await })
            }
            (Some(&MEMBERSHIP), Some(running)) => {
                let caller = caller.map(str::to_owned);
                Box::pin(async move { running.membership.handle(caller.as_deref(), &request).await })
            }
            (Some(&VERIFY), Some(_)) => Box::pin(async move { self.verifier.get()?.handle(&request).await }),
            (Some(&LEASE), Some(running)) => Box::pin(async move { running.leases.handle(&request).await }),
            (Some(&QUERY), Some(_)) => Box::pin(async move { self.queries.get()?.handle(&request).await }),
            (Some(&ARCHIVE), Some(running)) => Box::pin(std::future::ready(running.archiving.handle(&request))),
            (Some(&COMPACTED), Some(running)) => {
                Box::pin(std::future::ready(self.compactions.handle(running.membership.transfers.cluster, request)))
            }
            (Some(_), Some(running)) => match caller {
                Some(caller) => running.raft.handle_of(caller, channel, request),
                None => running.raft.handle(channel, request),
            },
            // A node that asks to join reports this reason.
            (Some(&MEMBERSHIP), None) => {
                let why = if self.bootstrap.is_rejoining() {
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
