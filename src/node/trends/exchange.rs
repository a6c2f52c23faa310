//! Collects each member's metric time series and round-trip times. Works without a leader.
//!
//! ```text
//! 0xFA | version (1) | postcard of Recipient, or of SeriesReport
//! ```
//!
//! All members are asked at once. A result is reused for [`REUSE`], so many callers cause no more peer traffic than one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::{POINTS_MAX, STEP, Sample, Trends};
use crate::clock::{self, Instant};
use crate::node::cluster::probes::{PeerLatency, Prober};
use crate::node::context::Context;
use crate::node::peer_call::{MessageType, PeerRequest, Peers, Recipient};
use crate::transport::Channel;
use crate::types::{Member, NodeId};

/// How long a member may take to respond, unless the minimum election timeout is longer.
const ASK_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// How long the collected time series are cached.
const REUSE: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SeriesRequest;

impl PeerRequest for SeriesRequest {
    const TYPE: MessageType = MessageType::Series;
    type Address = Recipient;
    type Response = SeriesReport;
    const CHANNEL: Channel = Channel::Control;
}

/// What one member has measured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SeriesReport {
    /// The age of the newest sample.
    age_ms: u64,
    /// Oldest first. In a [`ClusterSeries`], the samples are aligned to the time grid that all members share.
    pub(crate) samples: Vec<Option<Sample>>,
    pub(crate) links: Vec<Link>,
    pub(crate) disk_full_in_seconds: Option<u64>,
}

/// The round-trip time to another member, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) to: NodeId,
    pub(crate) rtt_us: Option<u64>,
    pub(crate) usual_rtt_us: Option<u64>,
}

/// Each member's metrics for the last hour, aligned to one time grid of [`POINTS_MAX`] sampling steps.
#[derive(Debug)]
pub(crate) struct ClusterSeries {
    /// The beginning of the first step, by this node's clock.
    pub(crate) start_unix_ms: u64,
    /// The report is `None` if the member did not respond in time.
    pub(crate) members: Vec<(NodeId, Member, Option<SeriesReport>)>,
}

/// Requests the other members' metric time series, and answers their requests.
pub(in crate::node) struct SeriesExchange {
    context: Arc<Context>,
    prober: Arc<Prober>,
    trends: Arc<Trends>,
    /// The last result, and when it was complete. The lock is held while the members are asked.
    last: tokio::sync::Mutex<Option<(Instant, Arc<ClusterSeries>)>>,
}

impl SeriesExchange {
    pub(in crate::node) fn new(context: Arc<Context>, prober: Arc<Prober>, trends: Arc<Trends>) -> Self {
        Self { context, prober, trends, last: tokio::sync::Mutex::default() }
    }

    /// Responds to another member. Returns `None` if the message is malformed or for another node.
    pub(in crate::node) fn handle(&self, message: &[u8]) -> Option<Bytes> {
        self.context.peers(self.context.started()?).accept::<SeriesRequest>(message)?;
        Some(SeriesRequest::encode_response(&self.local_report()))
    }

    /// Each member's metric time series, or the reason why this node is not ready.
    pub(in crate::node) async fn collect(&self) -> Result<Arc<ClusterSeries>, String> {
        let raft = self.context.raft()?;
        let mut last = self.last.lock().await;
        if let Some((_, series)) = last.as_ref().filter(|(at, _)| at.elapsed() < REUSE) {
            return Ok(Arc::clone(series));
        }
        let series = Arc::new(self.ask_members(&self.context.peers(raft)).await);
        *last = Some((clock::now(), Arc::clone(&series)));
        Ok(series)
    }

    async fn ask_members(&self, peers: &Peers) -> ClusterSeries {
        let now_ms = clock::wall().get();
        let step_ms = STEP.as_secs() * 1_000;
        let asked = peers.raft.roster().members.into_iter().map(|(id, member)| async move {
            let mut response = match id == peers.raft.id() {
                true => Some(self.local_report()),
                false => Self::ask(peers, id, &member.peer_addr).await,
            };
            if let Some(report) = &mut response {
                report.samples = super::align(&report.samples, report.age_ms, now_ms);
            }
            (id, member, response)
        });
        let start_unix_ms = (now_ms / step_ms).saturating_sub(POINTS_MAX as u64 - 1) * step_ms;
        ClusterSeries { start_unix_ms, members: join_all(asked).await }
    }

    async fn ask(peers: &Peers, to: NodeId, peer_addr: &str) -> Option<SeriesReport> {
        let deadline = clock::now() + peers.timers.election_min.max(ASK_TIMEOUT_MIN);
        let response = peers.call(to, peer_addr, &SeriesRequest, deadline).await;
        response.inspect_err(|error| tracing::debug!(%error, "a member did not report its series")).ok()?.ok()
    }

    fn local_report(&self) -> SeriesReport {
        let (samples, age) = self.trends.series.lock().export(clock::now());
        let outlook = self.trends.outlook.lock().clone();
        let micros = |seconds: f64| (seconds * 1e6).round() as u64;
        let link = |PeerLatency { id, rtt }| Link {
            to: id,
            rtt_us: rtt.map(|rtt| micros(rtt.as_secs_f64())),
            usual_rtt_us: outlook.usual_round_trips.get(&self.context.find_member(id).name).copied().map(micros),
        };
        SeriesReport {
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            samples,
            links: self.prober.peer_latencies().into_iter().map(link).collect(),
            disk_full_in_seconds: outlook.disk_full_in.map(|seconds| seconds as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::tests::{RECIPIENT, assert_request, assert_response};

    fn report() -> SeriesReport {
        SeriesReport {
            age_ms: 5,
            samples: vec![None, Some(Sample { revision: 9, ..Sample::default() })],
            links: vec![Link { to: NodeId::new(2), rtt_us: Some(100), usual_rtt_us: None }],
            disk_full_in_seconds: Some(60),
        }
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable() {
        assert_request(RECIPIENT, SeriesRequest, Channel::Control, b"\xFA\x01\x07\x02");
        let stored = [&b"\xFA\x01\x05\x02\x00\x01"[..], &[0; 53], b"\x09\x01\x02\x01\x64\x00\x01\x3C"].concat();
        assert_response::<SeriesRequest>(report(), &stored);
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run([SeriesRequest::encode_response(&report())], |bytes| {
            let report = SeriesRequest::decode_response(bytes).ok();
            let grid = report.map(|report| crate::node::trends::align(&report.samples, report.age_ms, 1 << 40));
            grid.is_some_and(|grid| grid.len() == POINTS_MAX) | SeriesRequest::decode(bytes).is_ok()
        });
    }
}
