//! The reasons for which a request is rejected under load, the limiters that give them, and their metrics.

use std::fmt;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::net;

/// The limit that a rejected request exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OverloadReason {
    Connections,
    Requests,
    BodyBytes,
    AnswerBytes,
    Streams,
    WriteTime,
    Watches,
    SignIns,
    Rate,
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

impl fmt::Display for OverloadReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connections => "there are too many connections",
            Self::Requests => "too many requests are in flight",
            Self::BodyBytes => "request bodies use too much memory",
            Self::AnswerBytes => "unsent responses use too much memory",
            Self::Streams => "too many responses are being streamed",
            Self::WriteTime => "too many writes are in flight to meet the write latency target",
            Self::Watches => {
                "this member has no memory for another watch or lock waiter; use another member, or raise --memory"
            }
            Self::Leases => "this member has no memory for another lease; share leases among keys, or raise --memory",
            Self::SignIns => "too many sign-ins are in progress, or too many have failed for this user or address",
            Self::Rate => "this client exceeded its rate limit (--client-rate-max)",
        })
    }
}

impl std::error::Error for OverloadReason {}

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
