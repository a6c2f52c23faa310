//! Periodic probes of the other members: round-trip time, clock, format level and disk pressure.
//!
//! In Raft only the leader calls all members. So every node sends each other member one small probe every [`INTERVAL`]
//! on the heartbeat connection, and the transport records the round-trip time. A warning is logged if the Raft timers
//! are too short for it; they can't be changed at run time.
//!
//! ```text
//! 0xF8 | version (1) | eight zero bytes   the reply has the time instead (milliseconds, little-endian), the member's
//!                                         newest format level (1), whether its disk is nearly full (1), a zero
//!                                         (1), its spare bytes (8), and if authentication
//!                                         is enabled its cluster (8) and applied index (8), or else zeros; then
//!                                         an `Appendix` and the tail of its profile; more may follow
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::profile::Profile;
use crate::clock::{self, Instant};
use crate::node::context::Context;
use crate::node::peer_call::MessageType;
use crate::raft::{ClockReading, DiskReport, RTT_MAX, RaftNode, Timers};
use crate::state::Level;
use crate::transport::{Channel, Transport};
use crate::types::units::format_duration;
use crate::types::{ClusterId, LogPosition, NodeId, WallTime};

const HEADER: [u8; 2] = MessageType::Probe.header();

/// The probe request.
pub(in crate::node) const PROBE_REQUEST: &[u8] = &[HEADER[0], HEADER[1], 0, 0, 0, 0, 0, 0, 0, 0];

/// Where the profile starts in a reply.
const PROFILE_OFFSET: usize = 37;

/// How often each member is probed. The probes also keep the heartbeat connections open, which follower reads need.
pub(in crate::node) const INTERVAL: Duration = Duration::from_secs(2);

/// The newest fsync latency has a weight of 1/N in the moving average. With a sample every two seconds, a slow start
/// fades within half a minute.
const FSYNC_SMOOTHING: u32 = 4;

/// The advised `--rtt` is a multiple of this.
const ADVISED_STEP_MS: u64 = 10;

/// The round-trip time to another member, as measured by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLatency {
    /// Its id.
    pub id: NodeId,
    /// The smoothed round-trip time to it; `None` if it has not answered for a while.
    pub rtt: Option<Duration>,
}

/// The moving average of the log's fsync latency.
#[derive(Debug, Default)]
struct FsyncLatency(Mutex<FsyncTotals>);

#[derive(Debug, Default)]
struct FsyncTotals {
    count: u64,
    total: Duration,
    smoothed: Option<Duration>,
}

impl FsyncLatency {
    /// Updates the average from the cumulative count and duration of all fsyncs.
    fn record(&self, (count, total): (u64, Duration)) {
        let mut seen = self.0.lock();
        let more = count.saturating_sub(seen.count);
        let took = total.saturating_sub(seen.total);
        seen.count = count;
        seen.total = total;
        if more > 0 {
            let mean = took / u32::try_from(more).unwrap_or(u32::MAX);
            seen.smoothed = Some(match seen.smoothed {
                None => mean,
                Some(old) => old - old / FSYNC_SMOOTHING + mean / FSYNC_SMOOTHING,
            });
        }
    }

    fn mean(&self) -> Option<Duration> {
        self.0.lock().smoothed
    }
}

/// A log index at which a cluster has authentication enabled; zeros if the member knows none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::node) struct AuthMark {
    /// A node of another cluster may have taken a member's address.
    pub(in crate::node) cluster: ClusterId,
    pub(in crate::node) index: u64,
}

/// A member's reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) struct ProbeReply {
    wall: WallTime,
    /// The newest format level that the member supports.
    pub(in crate::node) level: Level,
    pub(in crate::node) disk: DiskReport,
    auth: AuthMark,
}

impl ProbeReply {
    /// Decodes a reply. `added` is for [`DiskReport::measured_at`].
    fn read(reply: &[u8], added: u64) -> Option<Self> {
        let Appendix { is_freeing, unmeasured_bytes, .. } = Appendix::read(reply)?;
        let number = |at: usize| reply.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
        let &[level, is_short] = reply.get(PROBE_REQUEST.len()..)?.first_chunk()?;
        // After a restart, this node's count does not reach back that far.
        let earlier = unmeasured_bytes.saturating_sub(added);
        let spare = number(13)?.saturating_sub(earlier.saturating_mul(DiskReport::COPIES));
        let measured_at = added.saturating_sub(unmeasured_bytes);
        Some(Self {
            wall: WallTime::new(number(HEADER.len())?),
            level: Level::new(level),
            disk: DiskReport { is_short: is_short != 0, is_freeing, spare, measured_at },
            auth: AuthMark { cluster: ClusterId::new(number(21)?), index: number(29)? },
        })
    }
}

/// The last reply of each other member, and when it arrived.
#[derive(Debug, Default)]
struct ProbeReplies(Mutex<BTreeMap<NodeId, (ProbeReply, Instant)>>);

impl ProbeReplies {
    /// Records the replies, and forgets members that are no longer in `others`.
    fn record(&self, others: &BTreeSet<NodeId>, reported: &BTreeMap<NodeId, ProbeReply>) {
        let now = clock::now();
        let mut replies = self.0.lock();
        replies.retain(|id, _| others.contains(id));
        replies.extend(reported.iter().map(|(id, reported)| (*id, (*reported, now))));
    }

    /// The reply of a member, unless it is older than `silence`.
    fn recent(&self, id: NodeId, silence: Duration) -> Option<ProbeReply> {
        let (reported, at) = *self.0.lock().get(&id)?;
        (at.elapsed() < silence).then_some(reported)
    }

    /// What each member reported about its disk when it was last heard from.
    fn disks(&self) -> Vec<DiskReport> {
        self.0.lock().values().map(|(reported, _)| reported.disk).collect()
    }
}

/// The end of a probe's reply.
#[derive(Serialize, Deserialize)]
struct Appendix {
    profile: Profile,
    member: Option<NodeId>,
    is_freeing: bool,
    /// What the member has added since it measured its disk.
    unmeasured_bytes: u64,
}

impl Appendix {
    fn read(reply: &[u8]) -> Option<Self> {
        let (appendix, tail) = postcard::take_from_bytes::<Self>(reply.get(PROFILE_OFFSET..)?).ok()?;
        Some(Self { profile: appendix.profile.with_tail(tail), ..appendix })
    }
}

/// The profile of the node at a member's address; `None` if it does not respond. A pooled connection may still be stuck
/// after a partition, so this opens a new one.
pub(super) async fn ask_profile(transport: &dyn Transport, peer: &str, deadline: Instant) -> Option<Profile> {
    let reply = transport.call_fresh(peer, Channel::Control, Bytes::from_static(PROBE_REQUEST), deadline).await.ok()?;
    Some(Appendix::read(&reply)?.profile)
}

/// The reply to a probe; `None` for any other message. `added` is `RaftNode::added_bytes`.
pub(in crate::node) fn echo(
    message: &Bytes,
    disk: DiskReport,
    auth: AuthMark,
    profile: &Profile,
    member: Option<NodeId>,
    added: u64,
) -> Option<Bytes> {
    if message != PROBE_REQUEST {
        return None;
    }
    let time = clock::wall().get().to_le_bytes();
    let spare = disk.spare.to_le_bytes();
    let auth = [auth.cluster.get(), auth.index].map(u64::to_le_bytes);
    let status = [Level::NEWEST.get(), disk.is_short.into(), 0];
    let reply = [&HEADER[..], &time, &status, &spare, &auth.concat()].concat();
    let unmeasured_bytes = added.saturating_sub(disk.measured_at);
    let appendix = Appendix { profile: profile.clone(), member, is_freeing: disk.is_freeing, unmeasured_bytes };
    postcard::serialize_with_flavor(&(appendix, profile.tail()), reply).ok().map(Bytes::from)
}

/// Whether a reply is known to come from another member than `expected`.
fn is_from_other_member(reply: &[u8], expected: NodeId) -> bool {
    Appendix::read(reply).and_then(|appendix| appendix.member).is_some_and(|id| id != expected)
}

/// The newest format level that a node supports, whether it is a member or not; `None` if it does not respond.
pub(in crate::node) async fn known_level(transport: &dyn Transport, peer: &str, deadline: Instant) -> Option<Level> {
    let answer =
        transport.ask_anybody(peer, Channel::Control, Bytes::from_static(PROBE_REQUEST), deadline).await.ok()?;
    // The first release only echoes the probe.
    Some(answer.get(PROBE_REQUEST.len()).map_or(Level::FIRST, |level| Level::new(*level)))
}

/// Probes the other members, and keeps the measurements.
pub(in crate::node) struct Prober {
    context: Arc<Context>,
    fsyncs: FsyncLatency,
    replies: ProbeReplies,
    profiles: Mutex<BTreeMap<NodeId, Profile>>,
    /// The highest index of an [`AuthMark`] of this cluster. Every request reads it.
    auth_index: AtomicU64,
}

impl Prober {
    pub(in crate::node) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            fsyncs: FsyncLatency::default(),
            replies: ProbeReplies::default(),
            profiles: Mutex::default(),
            auth_index: AtomicU64::new(0),
        }
    }

    /// The round-trip time to each other member.
    pub(in crate::node) fn peer_latencies(&self) -> Vec<PeerLatency> {
        let Some(raft) = self.context.started() else { return Vec::new() };
        let transport = &self.context.transport;
        let silence = silence(self.context.timers);
        let others = raft.status().members().into_iter().filter(|(id, ..)| *id != raft.id());
        let heard = |peer: &str| transport.last_ok(peer).is_some_and(|at| at.elapsed() < silence);
        let rtt = |peer: &str| transport.rtt(peer).filter(|_| heard(peer));
        others.map(|(id, member, _)| PeerLatency { id, rtt: rtt(&member.peer_addr) }).collect()
    }

    /// The smoothed latency of an fsync of the log; `None` before the first.
    pub(in crate::node) fn fsync_latency(&self) -> Option<Duration> {
        self.fsyncs.mean()
    }

    /// The reply of a member that has responded recently.
    pub(in crate::node) fn recent_reply(&self, id: NodeId) -> Option<ProbeReply> {
        self.replies.recent(id, silence(self.context.timers))
    }

    /// The profile in the last reply from each member's address. A node of another cluster may have sent it.
    pub(in crate::node) fn profiles(&self) -> BTreeMap<NodeId, Profile> {
        self.profiles.lock().clone()
    }

    /// The disks of the other members, as of their last replies.
    pub(in crate::node) fn disk_reports(&self) -> Vec<DiskReport> {
        self.replies.disks()
    }

    /// Whether another member reports authentication as enabled at an index after `applied`. A node whose disk is too
    /// full to accept entries has no other way to find out.
    pub(in crate::node) fn reports_auth_after(&self, applied: Option<LogPosition>) -> bool {
        self.auth_index.load(Ordering::Relaxed) > applied.map_or(0, |applied| applied.index.get())
    }

    pub(super) fn measure_fsyncs(&self, raft: &RaftNode) {
        self.fsyncs.record(raft.fsync_totals());
    }

    /// Probes all other members once. Waits for one election timeout, or until `deadline` if that is earlier.
    pub(in crate::node) async fn probe_all(
        &self,
        raft: &RaftNode,
        deadline: Option<Instant>,
    ) -> BTreeMap<NodeId, ProbeReply> {
        let latest = clock::now() + self.context.timers.election_min;
        let deadline = deadline.map_or(latest, |deadline| deadline.min(latest));
        let transport = &self.context.transport;
        let mut others = raft.roster().members;
        others.remove(&raft.id());
        self.profiles.lock().retain(|id, _| others.contains_key(id));
        let asked = others.iter().map(|(id, member)| async move {
            let asked = clock::now();
            let added = raft.added_bytes();
            let request = Bytes::from_static(PROBE_REQUEST);
            // The transport records the round-trip time of this call.
            let mut answer =
                transport.call(&member.peer_addr, Channel::Heartbeat, request.clone(), deadline).await.ok()?;
            if is_from_other_member(&answer, *id) {
                // Stale DNS has misled that connection. The next probe uses this new one.
                answer = transport.call_fresh(&member.peer_addr, Channel::Heartbeat, request, deadline).await.ok()?;
            }
            let profile = Appendix::read(&answer)?.profile;
            let reply = ProbeReply::read(&answer, added)?;
            let is_member = profile.cluster.is_none_or(|cluster| cluster == self.context.cluster_id());
            self.profiles.lock().insert(*id, profile);
            let is_member = is_member && !is_from_other_member(&answer, *id);
            is_member.then(|| (*id, reply, asked, clock::now()))
        });
        let replies: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        let others = others.keys().copied().collect();
        let readings = replies.iter().map(|(id, reported, asked, answered)| {
            (*id, ClockReading { wall: reported.wall, asked: *asked, answered: *answered })
        });
        raft.clocks().note(&others, readings);
        let reported = replies.iter().map(|(id, reported, ..)| (*id, *reported)).collect();
        self.replies.record(&others, &reported);
        for (_, reply, ..) in replies.iter().filter(|(_, reply, ..)| reply.auth.cluster == self.context.cluster_id()) {
            self.auth_index.fetch_max(reply.auth.index, Ordering::Relaxed);
        }
        reported
    }

    /// Logs a warning if the Raft timers have become too short for the network. Returns whether they are too short.
    pub(super) fn warn_of_short_timers(&self, warned: bool) -> bool {
        let farthest = self.peer_latencies().into_iter().filter_map(|other| Some((other.rtt?, other.id))).max();
        let allowed = self.context.timers.rtt_max();
        let Some((rtt, id)) = farthest else { return warned };
        // Hysteresis, so that a round-trip time near the limit does not flood the log.
        let too_far = rtt > if warned { allowed / 2 } else { allowed };
        if too_far && !warned {
            let to = self.context.find_member(id).name;
            let advised = format_duration(advised_rtt(rtt));
            tracing::warn!(
                to,
                ?rtt,
                ?allowed,
                "the round-trip time to a member is too high for the Raft timers, which can cause needless elections; \
                 start all nodes with --rtt {advised}"
            );
        }
        too_far
    }
}

/// After this time without a reply, a member counts as unreachable, and its round-trip time as unknown.
pub(in crate::node) fn silence(timers: Timers) -> Duration {
    INTERVAL * 2 + timers.leader_silence()
}

/// The `--rtt` setting to advise for a measured round-trip time.
#[must_use]
pub fn advised_rtt(rtt: Duration) -> Duration {
    let ms = u64::try_from(rtt.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
    Duration::from_millis(ms.div_ceil(ADVISED_STEP_MS).max(1).saturating_mul(ADVISED_STEP_MS)).min(RTT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fsync_latency_is_a_moving_average() {
        let syncs = FsyncLatency::default();
        syncs.record((0, Duration::ZERO));
        assert_eq!(syncs.mean(), None);
        syncs.record((2, Duration::from_millis(8)));
        assert_eq!(syncs.mean(), Some(Duration::from_millis(4)));
        // No new fsyncs, then ten fast ones.
        syncs.record((2, Duration::from_millis(8)));
        syncs.record((12, Duration::from_millis(8)));
        assert_eq!(syncs.mean(), Some(Duration::from_millis(3)));
    }

    #[test]
    fn only_a_probe_gets_a_reply() {
        let back = |bytes: &'static [u8]| {
            echo(&Bytes::from_static(bytes), DiskReport::UNKNOWN, AuthMark::default(), &Profile::default(), None, 0)
        };
        assert!(back(PROBE_REQUEST).is_some());
        for foreign in [&b""[..], b"\xF8", b"\xF8\x01", b"\xF8\x02", b"\xF1\x01", &[0xF8; 65]] {
            assert_eq!(back(foreign), None, "{foreign:?}");
        }
    }

    #[test]
    fn probe_replies_are_decoded_from_0_4_0_on() {
        assert_eq!(PROBE_REQUEST, b"\xF8\x01\0\0\0\0\0\0\0\0");
        let before = clock::wall();
        let auth = AuthMark { cluster: ClusterId::new(5), index: 300 };
        for is_short in [false, true] {
            let disk = DiskReport { is_short, is_freeing: true, spare: 1 << 40, measured_at: 7 };
            let profile = Profile { cluster: Some(auth.cluster), ..Profile::default() };
            let answer =
                echo(&Bytes::from_static(PROBE_REQUEST), disk, auth, &profile, Some(NodeId::new(2)), 12).unwrap();
            assert_eq!(
                &answer[PROFILE_OFFSET..],
                [1, 5, 0, 0, 0, 0, 0, 0, 0, 1, 2, 1, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
            );
            assert_eq!([2, 3].map(|id| is_from_other_member(&answer, NodeId::new(id))), [false, true]);
            let reported = ProbeReply::read(&answer, 12).unwrap();
            assert!((before..=clock::wall()).contains(&reported.wall));
            assert_eq!((reported.level, reported.disk, reported.auth), (Level::NEWEST, disk, auth));
            assert_eq!(ProbeReply::read(&answer, 2).unwrap().disk.spare_at(2), disk.spare_at(12));
            // 0.4.0 sends no tail, and a later release may append fields.
            for other in [&answer[..answer.len() - 10], &[&answer[..], b"more"].concat()] {
                assert_eq!(Appendix::read(other).unwrap().profile, profile);
                assert_eq!(ProbeReply::read(other, 12), Some(reported));
            }
            assert_eq!(ProbeReply::read(&answer[..answer.len() - 14], 12), None);
        }
        assert_eq!(ProbeReply::read(PROBE_REQUEST, 0), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peers_reported_format_level_expires_but_its_disk_report_does_not() {
        let replies = ProbeReplies::default();
        let silence = Duration::from_secs(5);
        let id = NodeId::new(2);
        let reported = |level, is_short| ProbeReply {
            wall: WallTime::ZERO,
            level,
            disk: DiskReport { is_short, ..DiskReport::UNKNOWN },
            auth: AuthMark::default(),
        };
        let level = || replies.recent(id, silence).map(|reported| reported.level);
        assert_eq!(level(), None);
        replies.record(&[id].into(), &[(id, reported(Level::NEWEST, true))].into());
        assert_eq!((level(), replies.disks()[0].is_short), (Some(Level::NEWEST), true));
        tokio::time::advance(silence).await;
        assert_eq!((level(), replies.disks()[0].is_short), (None, true), "a full disk is still full");
        // The member may have been downgraded.
        replies.record(&[id].into(), &[(id, reported(Level::FIRST, false))].into());
        assert_eq!((level(), replies.disks()[0].is_short), (Some(Level::FIRST), false));
        replies.record(&BTreeSet::new(), &BTreeMap::new());
        assert_eq!(level(), None);
    }

    #[test]
    fn the_advised_round_trip_time_is_rounded_up() {
        for (measured_us, advised_ms) in
            [(0, 10), (9_900, 10), (10_001, 20), (80_000, 80), (81_500, 90), (9_000_000, 2_000)]
        {
            assert_eq!(advised_rtt(Duration::from_micros(measured_us)), Duration::from_millis(advised_ms));
        }
    }
}
