//! Queries for data that only another member has: lease timers, the lag of syncs, archives, audit logs, events, and
//! writes that it refused for space. None changes stored data.
//!
//! ```text
//! 0xFB | version (1) | postcard of Recipient and QueryRequest, or of Response
//! ```
//!
//! `service` authorizes the client on the node that asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::archiving::{ArchiveWindows, Archiving, BackupError, BackupTargetStatus};
use super::context::Context;
use super::events::log::{EventLog, EventOffer};
use super::kv::leases::LeaseManager;
use super::mirrors::{MirrorManager, SourceStatus};
use super::peer_call::{MessageType, PeerRequest, Peers, Recipient};
use super::{Node, ReadError};
use crate::audit::{AuditFilter, AuditMatches, SearchPosition};
use crate::clock::{self, Instant};
use crate::transport::Channel;
use crate::types::{LeaseId, NodeId, Revision, WallTime};

/// The longest wait for one member.
const MEMBER_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The wait for a member's `NOSPACE` alarm. `etcdctl endpoint health` lists alarms, also while a member is down.
const ALARM_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a new leader is asked again whether its lease timers run.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QueryRequest {
    timeout_ms: u64,
    query: PeerQuery,
}

impl PeerRequest for QueryRequest {
    const TYPE: MessageType = MessageType::Query;
    type Address = Recipient;
    type Response = Response;
    const CHANNEL: Channel = Channel::Forward;
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum PeerQuery {
    LeaseTimes(Vec<LeaseId>),
    Syncs,
    ArchiveWindows(String),
    AuditSearch { filter: AuditFilter, from: Option<SearchPosition>, limit: usize },
    SpaceRefusal { disarms: bool },
    Events(EventOffer),
}

/// `None` means that the member is not the leader, or has no readable audit log.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Response {
    LeaseTimes(Option<Vec<Option<Duration>>>),
    Syncs(Option<BTreeMap<String, SyncReport>>),
    ArchiveWindows(Result<ArchiveWindows, String>),
    AuditSearch(Option<AuditMatches>),
    SpaceRefusal(bool),
    Events(EventOffer),
}

/// The leader's status of one sync.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SyncReport {
    source: Option<SourceReport>,
    /// The source revision up to which everything is replicated.
    pub(crate) reached: Revision,
    /// Why a switchover was rolled back, or a feed was paused.
    pub(crate) problem: Option<String>,
}

/// A [`SourceStatus`] that does not depend on the leader's monotonic clock.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SourceReport {
    revision: Revision,
    at: Option<WallTime>,
    reached: Revision,
    lag: Option<Duration>,
    revision_bytes: u64,
    upstream: Vec<u64>,
    gaps: u64,
    trouble: Option<String>,
}

impl From<SourceStatus> for SourceReport {
    fn from(status: SourceStatus) -> Self {
        let SourceStatus { revision, at, reached, behind_since, revision_bytes, upstream, gaps, trouble } = status;
        let lag = behind_since.map(|since| since.elapsed());
        Self { revision, at, reached, lag, revision_bytes, upstream, gaps, trouble }
    }
}

impl SyncReport {
    /// Takes the status of the sync's source out of the report.
    pub(crate) fn take_source(&mut self) -> Option<SourceStatus> {
        let SourceReport { revision, at, reached, lag, revision_bytes, upstream, gaps, trouble } =
            self.source.take()?;
        let behind_since = lag.and_then(|lag| clock::now().checked_sub(lag));
        Some(SourceStatus { revision, at, reached, behind_since, revision_bytes, upstream, gaps, trouble })
    }
}

/// Sends these queries, and answers them.
pub(crate) struct PeerQueries {
    pub(super) context: Arc<Context>,
    pub(super) peers: Peers,
    pub(super) leases: LeaseManager,
    pub(super) mirrors: Arc<MirrorManager>,
    pub(super) archiving: Archiving,
    pub(super) events: Arc<EventLog>,
    pub(super) in_flight: QueryLimiter,
}

/// The deadline for one member. It leaves half of the time for another member, or for a partial result.
fn member_deadline(deadline: Instant) -> Instant {
    let now = clock::now();
    now + (deadline.saturating_duration_since(now) / 2).min(MEMBER_TIMEOUT_MAX)
}

/// Limits the queries in flight to each member, so that they cannot take the connections that keepalives need.
#[derive(Default)]
pub(super) struct QueryLimiter(Mutex<BTreeMap<NodeId, Arc<Semaphore>>>);

impl QueryLimiter {
    const IN_FLIGHT_MAX: usize = 3;

    fn of(&self, member: NodeId) -> Arc<Semaphore> {
        let mut members = self.0.lock();
        members.retain(|_, permits| Arc::strong_count(permits) > 1);
        Arc::clone(members.entry(member).or_insert_with(|| Arc::new(Semaphore::new(Self::IN_FLIGHT_MAX))))
    }
}

impl Node {
    /// The queries to other members.
    pub(crate) fn peer_queries(&self) -> Result<&PeerQueries, ReadError> {
        self.0.context.running(&self.0.peer_router.queries).map_err(ReadError::NotReady)
    }
}

impl PeerQueries {
    /// Answers another member; `None` for a message that is not meant for this one.
    pub(super) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (_, QueryRequest { timeout_ms, query }) = self.peers.accept::<QueryRequest>(message)?;
        // An error must reach the caller before its own deadline.
        let timeout = Duration::from_millis(timeout_ms).min(MEMBER_TIMEOUT_MAX) * 7 / 8;
        Some(QueryRequest::encode_response(&self.answer(query, clock::now() + timeout).await?))
    }

    async fn answer(&self, query: PeerQuery, deadline: Instant) -> Option<Response> {
        Some(match query {
            PeerQuery::LeaseTimes(leases) => Response::LeaseTimes(self.leases.remaining_times(&leases).await),
            PeerQuery::Events(offer) => Response::Events(self.events.merge(offer)),
            PeerQuery::Syncs => Response::Syncs(self.peers.raft.leads().then(|| self.sync_reports())),
            PeerQuery::ArchiveWindows(name) => Response::ArchiveWindows(self.archiving.windows(&name, deadline).await),
            PeerQuery::SpaceRefusal { disarms } => {
                let is_active = self.context.no_space.is_active(&self.peers.raft.reader().applied().quotas);
                if disarms {
                    self.context.no_space.disarm();
                }
                Response::SpaceRefusal(is_active)
            }
            PeerQuery::AuditSearch { filter, from, limit } => {
                let Some(log) = &self.context.audit else { return Some(Response::AuditSearch(None)) };
                let search = tokio::time::timeout_at(deadline, log.search(filter, from, limit));
                let Ok(found) = search.await else { return Some(Response::AuditSearch(None)) };
                Response::AuditSearch(found.inspect_err(|error| tracing::warn!(%error, "audit search failed")).ok())
            }
        })
    }

    fn sync_reports(&self) -> BTreeMap<String, SyncReport> {
        let manager = &self.mirrors;
        let mut reports = BTreeMap::new();
        for (name, mirror) in manager.mirrors().iter() {
            let report = SyncReport {
                source: manager.source_status(name).map(SourceReport::from),
                reached: manager.synced_revision(name, mirror),
                problem: manager.failed_switch(name).or_else(|| manager.pause_reason(name)),
            };
            reports.insert(name.to_owned(), report);
        }
        reports
    }

    /// Asks a member, which may be this one; `None` if it does not respond.
    async fn ask(&self, to: NodeId, query: PeerQuery, deadline: Instant) -> Option<Response> {
        if to == self.peers.raft.id() {
            return self.answer(query, deadline).await;
        }
        let address = self.peers.peer_addr(to)?;
        let _permit = tokio::time::timeout_at(deadline, self.in_flight.of(to).acquire_owned()).await.ok()?.ok()?;
        let timeout_ms = deadline.saturating_duration_since(clock::now()).as_millis() as u64;
        let response = self.peers.call(to, &address, &QueryRequest { timeout_ms, query }, deadline).await;
        response.inspect_err(|error| tracing::debug!(%error, "a query to a member failed")).ok()?.ok()
    }

    /// The remaining time of each lease, where the leader reports one.
    pub(crate) async fn lease_times(&self, leases: &[LeaseId], deadline: Instant) -> BTreeMap<LeaseId, Duration> {
        let deadline = member_deadline(deadline);
        while let Some((leader, _)) = self.context.leader().filter(|_| !leases.is_empty()) {
            match self.ask(leader, PeerQuery::LeaseTimes(leases.to_vec()), deadline).await {
                Some(Response::LeaseTimes(Some(times))) => {
                    return leases.iter().zip(times).filter_map(|(id, left)| Some((*id, left?))).collect();
                }
                Some(_) if clock::now() + RETRY_PAUSE < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                _ => break,
            }
        }
        BTreeMap::new()
    }

    /// Sends events to a member, and returns its own; `None` if it does not respond.
    pub(super) async fn offer_events(&self, to: NodeId, offer: EventOffer, deadline: Instant) -> Option<EventOffer> {
        match self.ask(to, PeerQuery::Events(offer), deadline).await? {
            Response::Events(reply) => Some(reply),
            _ => None,
        }
    }

    /// The leader's status of each sync, by name; `None` if no leader responds.
    pub(crate) async fn syncs(&self, deadline: Instant) -> Option<BTreeMap<String, SyncReport>> {
        let (leader, _) = self.context.leader()?;
        match self.ask(leader, PeerQuery::Syncs, member_deadline(deadline)).await? {
            Response::Syncs(reports) => reports,
            _ => None,
        }
    }

    /// The windows of a target's archive, from the first member that can read it. The archiving member is asked first:
    /// a `file://` URL may name a different directory on each machine.
    pub(crate) async fn archive_windows(
        &self,
        target: &BackupTargetStatus,
        deadline: Instant,
    ) -> Result<ArchiveWindows, BackupError> {
        let name = &target.name;
        let mut members = target.candidates.clone();
        let mut first_error = None;
        members.sort_by_key(|id| (Some(*id) != target.active, *id != self.peers.raft.id()));
        for member in members {
            match self.ask(member, PeerQuery::ArchiveWindows(name.clone()), member_deadline(deadline)).await {
                Some(Response::ArchiveWindows(Ok(windows))) if windows.fulls.is_empty() && target.full.is_some() => {
                    let why = "it has no full snapshot although one was archived; check that its disk is mounted";
                    first_error = first_error.or(Some(why.to_owned()));
                }
                Some(Response::ArchiveWindows(Ok(windows))) => return Ok(windows),
                Some(Response::ArchiveWindows(Err(why))) => first_error = first_error.or(Some(why)),
                _ => {}
            }
        }
        let why = first_error.or_else(|| target.idle.clone());
        let why = why.as_deref().unwrap_or("no member that has this backup target responds");
        Err(BackupError::Conflict(format!(
            "the archive of {name} can't be read: {why}; 'quorate backup show' reads it without the cluster"
        )))
    }

    /// The members, of all or of `only` one, that report a write refused for space. With `disarms`, they forget it.
    pub(crate) async fn space_refusals(&self, only: Option<NodeId>, disarms: bool) -> BTreeSet<NodeId> {
        let deadline = clock::now() + if disarms { 3 * ALARM_TIMEOUT } else { ALARM_TIMEOUT };
        let mut members: Vec<NodeId> = self.peers.raft.roster().members.into_keys().collect();
        members.retain(|id| only.is_none_or(|only| only == *id));
        let ask = |id: NodeId| async move {
            let response = self.ask(id, PeerQuery::SpaceRefusal { disarms }, deadline).await;
            (response == Some(Response::SpaceRefusal(true))).then_some(id)
        };
        join_all(members.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// One step of a search in the audit log of each of these members; `None` for a member that does not respond.
    pub(crate) async fn search_audit(
        &self,
        members: &[(NodeId, Option<SearchPosition>)],
        filter: &AuditFilter,
        limit: usize,
        deadline: Instant,
    ) -> Vec<Option<AuditMatches>> {
        let deadline = member_deadline(deadline);
        let mut searches = Vec::new();
        for (id, from) in members {
            searches.push(self.ask(
                *id,
                PeerQuery::AuditSearch { filter: filter.clone(), from: *from, limit },
                deadline,
            ));
        }
        let matches = |response| if let Some(Response::AuditSearch(found)) = response { found } else { None };
        join_all(searches).await.into_iter().map(matches).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::tests::{RECIPIENT, assert_request, assert_response};

    fn request(query: PeerQuery) -> QueryRequest {
        QueryRequest { timeout_ms: 100, query }
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable() {
        let search = PeerQuery::AuditSearch { filter: AuditFilter::default(), from: None, limit: 9 };
        let queries: [(_, &[u8]); 6] = [
            (PeerQuery::Events(EventOffer::default()), b"\xFB\x01\x07\x02\x64\x05\x00\x00"),
            (PeerQuery::SpaceRefusal { disarms: true }, b"\xFB\x01\x07\x02\x64\x04\x01"),
            (PeerQuery::LeaseTimes(vec![LeaseId::new(9)]), b"\xFB\x01\x07\x02\x64\x00\x01\x09"),
            (PeerQuery::Syncs, b"\xFB\x01\x07\x02\x64\x01"),
            (PeerQuery::ArchiveWindows("main".into()), b"\xFB\x01\x07\x02\x64\x02\x04main"),
            (search, b"\xFB\x01\x07\x02\x64\x03\x00\x00\x00\x00\x00\x00\x00\x09"),
        ];
        for (query, bytes) in queries {
            assert_request(RECIPIENT, request(query), Channel::Forward, bytes);
        }
        let times = Response::LeaseTimes(Some(vec![Some(Duration::from_secs(3)), None]));
        assert_response::<QueryRequest>(times, b"\xFB\x01\x00\x01\x02\x01\x03\x00\x00");
        assert_response::<QueryRequest>(Response::Syncs(None), b"\xFB\x01\x01\x00");
        assert_response::<QueryRequest>(Response::ArchiveWindows(Err("why".into())), b"\xFB\x01\x02\x01\x03why");
        assert_response::<QueryRequest>(Response::AuditSearch(None), b"\xFB\x01\x03\x00");
        assert!(QueryRequest::decode(b"\xFB\x02\x07\x02\x64\x01").is_err());
    }

    #[test]
    fn slow_queries_to_one_member_hold_few_connections_and_delay_no_other_member() {
        let limiter = QueryLimiter::default();
        let take = |member| limiter.of(NodeId::new(member)).try_acquire_owned().ok();
        let held: Vec<_> = (0..100).filter_map(|_| take(1)).collect();
        assert_eq!(held.len(), 3);
        assert!(take(2).is_some());
        drop(held);
        assert!(take(1).is_some());
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        let search = PeerQuery::AuditSearch { filter: AuditFilter::default(), from: None, limit: 9 };
        let times = Response::LeaseTimes(Some(vec![Some(Duration::from_secs(1)), None]));
        crate::test_support::fuzz::run(
            [request(search).encode(RECIPIENT), QueryRequest::encode_response(&times)],
            |bytes| QueryRequest::decode(bytes).is_ok() | QueryRequest::decode_response(bytes).is_ok(),
        );
    }
}
