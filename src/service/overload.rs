//! The reasons for which a request is rejected under load, the limiters that give them, and their metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::clock::{self, Instant};
use crate::net;

/// The limit that a rejected request exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OverloadReason {
    #[error("there are too many connections")]
    Connections,
    #[error("too many requests are in flight")]
    Requests,
    #[error("request bodies use too much memory")]
    BodyBytes,
    #[error("unsent responses use too much memory")]
    AnswerBytes,
    #[error("too many responses are being streamed")]
    Streams,
    #[error("too many writes are in flight to meet the write latency target")]
    WriteTime,
    #[error("this member has no memory for another watch or lock waiter; use another member, or raise --memory")]
    Watches,
    #[error("too many sign-ins are in progress, or too many have failed for this user or address")]
    SignIns,
    #[error("this client exceeded its rate limit (--client-rate-max)")]
    Rate,
    #[error("this member has no memory for another lease; share leases among keys, or raise --memory")]
    Leases,
}

impl OverloadReason {
    const ALL: [Self; 10] = [
        Self::Connections,
        Self::Requests,
        Self::BodyBytes,
        Self::AnswerBytes,
        Self::Streams,
        Self::WriteTime,
        Self::Watches,
        Self::SignIns,
        Self::Rate,
        Self::Leases,
    ];

    /// The `reason` label in the metric of rejected requests.
    const fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::BodyBytes => "body_bytes",
            Self::AnswerBytes => "answer_bytes",
            Self::Streams => "streams",
            Self::WriteTime => "write_time",
            Self::Watches => "watches",
            Self::SignIns => "sign_ins",
            Self::Rate => "rate",
            Self::Leases => "leases",
        }
    }
}

/// The end of a wait in a queue. A tenth of the time is left, so that the client learns that nothing was changed.
pub(super) fn queue_deadline(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(clock::now()) / 10
}

/// A share of a limited resource, released on drop.
pub(crate) type Permit = net::Permit<OverloadReason>;

pub(super) type Limiter = net::Limiter<OverloadReason>;

/// The metrics that count the requests of all protocols together.
pub(crate) struct RequestMetrics {
    pub(crate) in_flight: Gauge,
    refused: Family<[(&'static str, &'static str); 1], Counter>,
    refused_by_reason: [Counter; OverloadReason::ALL.len()],
}

impl RequestMetrics {
    pub(super) fn new() -> Self {
        let refused: Family<_, Counter> = Family::default();
        let refused_by_reason =
            OverloadReason::ALL.map(|reason| refused.get_or_create_owned(&[("reason", reason.label())]));
        Self { in_flight: Gauge::default(), refused, refused_by_reason }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("http_requests_in_flight", "requests in flight", self.in_flight.clone());
        let help = "requests rejected because of overload, by reason";
        registry.register("http_requests_refused", help, self.refused.clone());
    }

    pub(crate) fn count_refusal(&self, reason: OverloadReason) {
        self.refused_by_reason[reason as usize].inc();
    }
}
