//! Times key, lease and transaction requests, for the slow-request log and the series of the last hour.
//!
//! A log line says how long the request spent in each [`Stage`]. It has the route or method, and never a key, a value
//! or a credential. A request is also logged if the client stops waiting for it. Lines are throttled.

use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::{Caller, EventThrottle, Outcome};
use crate::clock::Instant;
use crate::node::{Protocol, RequestClass};
use crate::telemetry::stages::{self, Stage, StageTimes};

/// A request that takes this long is logged, unless another threshold is set.
pub(crate) const SLOW_REQUEST_DEFAULT: Duration = Duration::from_millis(500);

/// The length of a `traceparent` of version 00.
const TRACEPARENT_BYTES: usize = 55;

/// A valid W3C `traceparent`: `version-trace_id-parent_id-flags` in lowercase hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceParent([u8; TRACEPARENT_BYTES]);

impl TraceParent {
    /// Reads the values of the header. As the standard requires, an invalid or repeated header is ignored.
    pub(crate) fn parse<'a>(mut values: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let (text, rest) = values.next()?.split_first_chunk::<TRACEPARENT_BYTES>()?;
        let is_well_formed = text.iter().enumerate().all(|(at, byte)| match at {
            2 | 35 | 52 => *byte == b'-',
            _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        });
        let version = &text[..2];
        let ids = [&text[3..35], &text[36..52]];
        let has_ids = ids.iter().all(|id| id.iter().any(|digit| *digit != b'0'));
        // A later version may add fields. They are not logged.
        let has_valid_end = rest.first().is_none_or(|next| version != b"00" && *next == b'-');
        let is_valid = is_well_formed && version != b"ff" && has_ids && has_valid_end && values.next().is_none();
        is_valid.then_some(Self(*text))
    }

    fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

/// What the slow-request log says about a request, besides its caller and its outcome.
#[derive(Debug)]
pub(crate) struct TimedRequest {
    pub(crate) protocol: Protocol,
    /// The HTTP method, or the gRPC method.
    pub(crate) method: &'static str,
    /// The template of the HTTP route.
    pub(crate) route: Option<&'static str>,
    pub(crate) traceparent: Option<TraceParent>,
}

/// Counts timed requests in the series, and owns the slow-request log.
pub(super) struct RequestTimer {
    context: Arc<Context>,
    threshold: Duration,
    throttle: EventThrottle,
}

/// A threshold of zero disables the log.
fn is_slow(took: Duration, threshold: Duration) -> bool {
    !threshold.is_zero() && took >= threshold
}

impl RequestTimer {
    pub(super) fn new(context: Arc<Context>, threshold: Option<Duration>) -> Self {
        Self { context, threshold: threshold.unwrap_or(SLOW_REQUEST_DEFAULT), throttle: EventThrottle::default() }
    }

    /// Records a request that has ended. Call it inside the request's [`stages::scope`].
    pub(super) fn record(
        &self,
        request: &TimedRequest,
        caller: &Caller,
        (started, took): (Instant, Duration),
        outcome: &impl Outcome,
    ) {
        let times = stages::times_at(started + took);
        let stats = self.context.node.request_stats();
        if matches!(outcome.status(), None | Some(429 | 500..)) {
            stats.count_error();
        } else if let Some(class) = served_class(&times) {
            stats.count_served(request.protocol, class, took);
        }
        if is_slow(took, self.threshold) {
            stats.count_slow(class_by(&times, Stage::Queue, Stage::ReadBarrier));
            if let Some(left_out) = self.throttle.admit() {
                log(request, caller, (took, &times), outcome, left_out);
            }
        }
    }
}

/// Classifies a request: a write if it reached the stage `write`, or else a read if it reached the stage `read`.
fn class_by(times: &StageTimes, write: Stage, read: Stage) -> Option<RequestClass> {
    times.get(write).map(|_| RequestClass::Write).or_else(|| times.get(read).map(|_| RequestClass::Read))
}

/// `None` for a request that was rejected before the store served it.
fn served_class(times: &StageTimes) -> Option<RequestClass> {
    // A write that reads first is not a served read if the write fails.
    let has_proposed = times.get(Stage::Queue).is_some();
    class_by(times, Stage::Respond, Stage::Read).filter(|class| *class == RequestClass::Write || !has_proposed)
}

fn log(
    request: &TimedRequest,
    caller: &Caller,
    (took, times): (Duration, &StageTimes),
    outcome: &dyn Outcome,
    left_out: u64,
) {
    let status = outcome.status().map_or_else(|| "cancelled".to_owned(), |_| outcome.status_name());
    let as_ms = |time: Duration| time.as_micros() as f64 / 1e3;
    let ms = |stage| times.get(stage).map(as_ms);
    tracing::warn!(
        method = request.method,
        route = request.route,
        %status,
        took_ms = as_ms(took),
        slowest = times.slowest().name(),
        admission_ms = ms(Stage::Admission),
        read_barrier_ms = ms(Stage::ReadBarrier),
        read_ms = ms(Stage::Read),
        queue_ms = ms(Stage::Queue),
        forwarding_ms = ms(Stage::Forwarding),
        fsync_ms = ms(Stage::Fsync),
        replication_ms = ms(Stage::Replication),
        apply_ms = ms(Stage::Apply),
        offsite_ms = ms(Stage::Offsite),
        respond_ms = ms(Stage::Respond),
        client = caller.client().map(tracing::field::display),
        request_id = outcome.request_id(),
        traceparent = request.traceparent.as_ref().map(TraceParent::as_str),
        left_out = Some(left_out).filter(|count| *count > 0),
        "slow request"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn parsed(values: &[&str]) -> Option<String> {
        TraceParent::parse(values.iter().map(|value| value.as_bytes())).map(|parent| parent.as_str().to_owned())
    }

    #[test]
    fn only_a_valid_traceparent_reaches_the_log() {
        assert_eq!(parsed(&[VALID]).as_deref(), Some(VALID));
        let later = VALID.replacen("00", "01", 1);
        assert_eq!(parsed(&[&format!("{later}-anything")]), Some(later.clone()));
        for invalid in [
            String::new(),
            VALID[..54].to_owned(),
            VALID.to_uppercase(),
            VALID.replace('-', "_"),
            VALID.replacen("00", "ff", 1),
            VALID.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            VALID.replace("b7ad6b7169203331", &"0".repeat(16)),
            VALID.replace("b7", "\"\t"),
            format!("{VALID}-more"),
            format!("{later}more"),
        ] {
            assert_eq!(parsed(&[&invalid]), None, "{invalid}");
        }
        assert_eq!((parsed(&[]), parsed(&[VALID, VALID])), (None, None));
    }

    #[test]
    fn a_threshold_of_zero_disables_the_slow_request_log() {
        let default = SLOW_REQUEST_DEFAULT;
        assert!(is_slow(default, default) && !is_slow(default / 2, default));
        assert!(!is_slow(Duration::MAX, Duration::ZERO));
    }

    #[test]
    fn only_requests_that_the_store_served_count_as_throughput() {
        let class = |stages: &[Stage]| {
            served_class(&stages.iter().fold(StageTimes::default(), |times, stage| times.with(*stage, Duration::ZERO)))
        };
        assert_eq!(class(&[Stage::ReadBarrier, Stage::Read]), Some(RequestClass::Read));
        assert_eq!(class(&[Stage::Read, Stage::Queue, Stage::Respond]), Some(RequestClass::Write));
        for unserved in [&[Stage::Admission][..], &[Stage::ReadBarrier], &[Stage::Read, Stage::Queue, Stage::Fsync]] {
            assert_eq!(class(unserved), None, "{unserved:?}");
        }
    }
}
