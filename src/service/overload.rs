//! The reasons for which a request is rejected under load, and the limiters that give them.

use std::fmt;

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
    pub(crate) const ALL: [Self; 10] = [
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
    pub(crate) const fn label(self) -> &'static str {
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
