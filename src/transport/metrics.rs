//! Transport metrics: calls, errors, bytes and latency per peer and channel, and the listener's connections and
//! requests.
//!
//! Label values are bounded: peer addresses (at most [`super::tcp::PEERS_MAX`] at a time), channels and fixed words. A
//! peer's series are looked up once, so a call only touches atomics.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::{CallError, Channel};
use crate::net::GaugeGuard;
use crate::telemetry::latency_buckets;

impl EncodeLabelValue for Channel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> Result<(), fmt::Error> {
        self.name().encode(encoder)
    }
}

/// One peer's traffic of one kind.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerChannelLabels {
    peer: String,
    channel: Channel,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ErrorLabels {
    peer: String,
    channel: Channel,
    error: &'static str,
}

/// The name and the value of a series' only label.
type Label<T> = [(&'static str, T); 1];

type SecondsGauge = Gauge<f64, AtomicU64>;

/// The values of the `error` label.
const UNREACHABLE: &str = "unreachable";
const NO_ANSWER: &str = "no_answer";
const TOO_LARGE: &str = "too_large";

/// The series of a transport and a peer listener. Clones share them.
#[derive(Debug, Clone)]
pub struct TransportMetrics {
    calls: Family<PeerChannelLabels, Counter>,
    errors: Family<ErrorLabels, Counter>,
    connects: Family<PeerChannelLabels, Counter>,
    sent: Family<PeerChannelLabels, Counter>,
    received: Family<PeerChannelLabels, Counter>,
    duration: Family<PeerChannelLabels, Histogram, fn() -> Histogram>,
    round_trip: Family<Label<String>, SecondsGauge>,
    connections: Gauge,
    pub(super) frame_bytes: Gauge,
    pub(super) listener_received: Counter,
    pub(super) listener_sent: Counter,
    accepted: Counter,
    refused: Family<Label<&'static str>, Counter>,
    requests: Family<Label<Channel>, Counter>,
}

impl Default for TransportMetrics {
    /// Metrics that are not registered anywhere.
    fn default() -> Self {
        Self {
            calls: Family::default(),
            errors: Family::default(),
            connects: Family::default(),
            sent: Family::default(),
            received: Family::default(),
            duration: Family::new_with_constructor(|| Histogram::new(latency_buckets())),
            round_trip: Family::default(),
            connections: Gauge::default(),
            frame_bytes: Gauge::default(),
            listener_received: Counter::default(),
            listener_sent: Counter::default(),
            accepted: Counter::default(),
            refused: Family::default(),
            requests: Family::default(),
        }
    }
}

impl TransportMetrics {
    /// Creates the metrics and registers them. Call it once per registry.
    pub fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        let peer = registry.sub_registry_with_prefix("peer");
        peer.register("calls", "Calls to peers that got a response", new.calls.clone());
        peer.register("call_errors", "Calls to peers that got no response", new.errors.clone());
        peer.register("connects", "Connections opened to peers", new.connects.clone());
        let sent = "Bytes of requests sent to peers, without framing";
        peer.register_with_unit("sent", sent, Unit::Bytes, new.sent.clone());
        let received = "Bytes of responses received from peers, without framing";
        peer.register_with_unit("received", received, Unit::Bytes, new.received.clone());
        let duration = "Time from a call to its response, including the peer's work";
        peer.register_with_unit("call_duration", duration, Unit::Seconds, new.duration.clone());
        let round_trip = "Smoothed round-trip time of heartbeats";
        peer.register_with_unit("round_trip", round_trip, Unit::Seconds, new.round_trip.clone());

        let listener = registry.sub_registry_with_prefix("peer_listener");
        listener.register("connections", "Open connections from peers", new.connections.clone());
        let frames = "Memory used by large peer requests that are being read or processed";
        listener.register_with_unit("request", frames, Unit::Bytes, new.frame_bytes.clone());
        listener.register("accepted", "Connections accepted from peers", new.accepted.clone());
        listener.register(
            "refused",
            "Peer connections rejected, or closed because of invalid input",
            new.refused.clone(),
        );
        listener.register("requests", "Peer requests served", new.requests.clone());
        let received = "Bytes of requests received from peers, without framing";
        listener.register_with_unit("received", received, Unit::Bytes, new.listener_received.clone());
        let sent = "Bytes of responses sent to peers, without framing";
        listener.register_with_unit("sent", sent, Unit::Bytes, new.listener_sent.clone());
        new
    }

    /// The series of one peer and channel.
    pub(super) fn pool(&self, peer: &str, channel: Channel) -> ChannelMetrics {
        let labels = PeerChannelLabels { peer: peer.to_owned(), channel };
        let error = |error| self.errors.get_or_create_owned(&ErrorLabels { peer: peer.to_owned(), channel, error });
        ChannelMetrics {
            calls: self.calls.get_or_create_owned(&labels),
            unreachable: error(UNREACHABLE),
            no_answer: error(NO_ANSWER),
            too_large: error(TOO_LARGE),
            connects: self.connects.get_or_create_owned(&labels),
            sent: self.sent.get_or_create_owned(&labels),
            received: self.received.get_or_create_owned(&labels),
            duration: self.duration.get_or_create_owned(&labels),
        }
    }

    /// The gauge of one peer's round-trip time.
    pub(super) fn round_trip(&self, peer: &str) -> RoundTripGauge {
        let labels = [("peer", peer.to_owned())];
        RoundTripGauge { family: self.round_trip.clone(), labels, gauge: OnceLock::new() }
    }

    /// Removes all series of a peer.
    pub(super) fn forget(&self, peer: &str) {
        self.round_trip.remove(&[("peer", peer.to_owned())]);
        for channel in Channel::ALL {
            let labels = PeerChannelLabels { peer: peer.to_owned(), channel };
            for family in [&self.calls, &self.connects, &self.sent, &self.received] {
                family.remove(&labels);
            }
            self.duration.remove(&labels);
            for error in [UNREACHABLE, NO_ANSWER, TOO_LARGE] {
                self.errors.remove(&ErrorLabels { peer: peer.to_owned(), channel, error });
            }
        }
    }

    /// Counts an accepted connection, which counts as open until the guard is dropped.
    pub(super) fn connection_opened(&self) -> GaugeGuard {
        self.accepted.inc();
        GaugeGuard::new(self.connections.clone())
    }

    pub(super) fn connection_refused(&self, reason: &'static str) {
        self.refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// The counter of one channel's requests.
    pub(super) fn requests(&self, channel: Channel) -> Counter {
        self.requests.get_or_create_owned(&[("channel", channel)])
    }
}

/// One peer's round-trip time. The series is absent until the first measurement.
#[derive(Debug)]
pub(super) struct RoundTripGauge {
    family: Family<Label<String>, SecondsGauge>,
    labels: Label<String>,
    gauge: OnceLock<SecondsGauge>,
}

impl RoundTripGauge {
    pub(super) fn set(&self, seconds: f64) {
        self.gauge.get_or_init(|| self.family.get_or_create_owned(&self.labels)).set(seconds);
    }

    /// Keeps a call that is still in flight from creating the series of a forgotten peer.
    pub(super) fn detach(&self) {
        self.gauge.get_or_init(SecondsGauge::default);
    }
}

/// The series of one peer and channel, looked up once.
#[derive(Debug)]
pub(super) struct ChannelMetrics {
    calls: Counter,
    unreachable: Counter,
    no_answer: Counter,
    too_large: Counter,
    pub(super) connects: Counter,
    sent: Counter,
    received: Counter,
    duration: Histogram,
}

impl ChannelMetrics {
    /// Counts a call that was answered.
    pub(super) fn answered(&self, request_bytes: usize, answer_bytes: usize, seconds: f64) {
        self.calls.inc();
        self.sent.inc_by(request_bytes as u64);
        self.received.inc_by(answer_bytes as u64);
        self.duration.observe(seconds);
    }

    /// Counts a call that failed.
    pub(super) fn failed(&self, error: &CallError) {
        let counter = match error {
            CallError::Unreachable { .. } => &self.unreachable,
            CallError::NoAnswer { .. } => &self.no_answer,
            CallError::TooLarge { .. } => &self.too_large,
        };
        counter.inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_time_is_exported_only_once_it_is_measured() {
        let mut registry = Registry::default();
        let metrics = TransportMetrics::register(&mut registry);
        let [measured, _silent, forgotten] = ["a", "b", "c"].map(|peer| metrics.round_trip(peer));
        measured.set(0.5);
        forgotten.detach();
        forgotten.set(0.5);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let samples: Vec<_> = text.lines().filter(|line| line.starts_with("peer_round_trip")).collect();
        assert_eq!(samples, ["peer_round_trip_seconds{peer=\"a\"} 0.5"]);
    }
}
