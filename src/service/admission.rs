//! Admission control: limits on the requests and bytes in flight.
//!
//! A request over a limit is rejected at once; only large writes are queued (`write_limit`). Dropping a permit releases
//! it, also when the request is cancelled.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::limits::{Limits, WATCHES_MAX};
use super::write_limit::{WORK_BYTES, WriteLimiter};
use crate::net;

/// An answer's body up to this many bytes is not counted: connections are bounded in number, and each sends one answer.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

/// Pause before room for an answer is looked for again.
const ROOM_PAUSE: Duration = Duration::from_millis(50);

/// What there is not enough of.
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
}

impl OverloadReason {
    pub(crate) const ALL: [Self; 9] = [
        Self::Connections,
        Self::Requests,
        Self::BodyBytes,
        Self::AnswerBytes,
        Self::Streams,
        Self::WriteTime,
        Self::Watches,
        Self::SignIns,
        Self::Rate,
    ];

    /// The `reason` label of what is refused for it.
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
            Self::Watches => "too many watches are open, or too many clients wait for a lock",
            Self::SignIns => "too many sign-ins are in progress, or too many have failed for this user or address",
            Self::Rate => "this client exceeded its rate limit (--client-rate-max)",
        })
    }
}

/// A share of what is bounded, given back on drop.
pub(crate) type Permit = net::Permit<OverloadReason>;

type Limiter = net::Limiter<OverloadReason>;

/// The limits of one node.
#[derive(Debug)]
pub(crate) struct Admission {
    /// Requests at work.
    pub(crate) requests: Limiter,
    /// Bytes of bodies.
    pub(crate) bytes: Limiter,
    /// Bytes of answers that are built and not sent yet.
    answers: Limiter,
    /// Those of these bytes that belong to watches and streamed listings.
    streamed: Limiter,
    /// Half of the memory for responses. Streams wait for memory and would otherwise take all of it from reads, which are refused.
    streamed_bytes_max: usize,
    /// Whether a response lacked memory since [`Self::is_memory_short`] was last called.
    lacked_memory: AtomicBool,
    /// The one result that may be read although the memory for responses is used up.
    oversized: Limiter,
    /// Answers that are streamed.
    pub(crate) streams: Limiter,
    /// Watches that are open.
    pub(crate) watches: Limiter,
    /// Those who wait for a lock.
    pub(crate) waits: Limiter,
    /// Writes on their way through the log.
    pub(crate) writes: WriteLimiter,
    scans: Arc<Semaphore>,
}

impl Admission {
    pub(crate) fn new(limits: &Limits) -> Self {
        let writes_max = limits.in_flight_bytes_max.saturating_add(limits.in_flight_max.saturating_mul(WORK_BYTES));
        Self {
            requests: Limiter::new(limits.in_flight_max, OverloadReason::Requests),
            bytes: Limiter::new(limits.in_flight_bytes_max, OverloadReason::BodyBytes),
            answers: Limiter::new(limits.answer_bytes_max, OverloadReason::AnswerBytes),
            streamed: Limiter::new(limits.answer_bytes_max / 2, OverloadReason::AnswerBytes),
            streamed_bytes_max: limits.answer_bytes_max / 2,
            lacked_memory: AtomicBool::new(false),
            oversized: Limiter::new(1, OverloadReason::AnswerBytes),
            streams: Limiter::new(limits.streams_max, OverloadReason::Streams),
            watches: Limiter::new(WATCHES_MAX, OverloadReason::Watches),
            waits: Limiter::new(WATCHES_MAX, OverloadReason::Watches),
            writes: WriteLimiter::new(writes_max, limits.write_time_target),
            scans: Arc::new(Semaphore::new(limits.scans_max)),
        }
    }

    /// Waits for a place among those that read ranges; requests at work are bounded, so this queue is too.
    pub(crate) async fn scan(&self) -> Result<OwnedSemaphorePermit, OverloadReason> {
        Arc::clone(&self.scans).acquire_owned().await.map_err(|_| OverloadReason::Streams)
    }

    /// Counts the bytes of an answer until the last of them is sent.
    pub(crate) fn answer(&self, bytes: impl Into<Bytes>) -> Result<Bytes, OverloadReason> {
        let bytes = bytes.into();
        if bytes.len() <= UNCOUNTED_BYTES_MAX {
            return Ok(bytes);
        }
        Ok(self.reserve_response(bytes.len())?.answer(bytes))
    }

    /// As [`Self::answer`], but one response at a time may exceed the memory for responses. Otherwise a busy node could
    /// never send a large range. That response is counted apart, because writes wait while the memory is over its limit.
    pub(crate) fn answer_or_oversized(&self, bytes: Bytes) -> Result<Bytes, OverloadReason> {
        if bytes.len() <= UNCOUNTED_BYTES_MAX {
            return Ok(bytes);
        }
        let permit = self.answers.enter(bytes.len()).or_else(|_| self.oversized.enter(1))?;
        Ok(CountedBytes { bytes, _passes: [Some(permit), None] }.into())
    }

    /// As [`Self::reserve_response`], for a response of any size. It may become the one oversized response.
    pub(super) fn reserve_any_response(&self) -> Result<ResponseReservation, OverloadReason> {
        Ok(ResponseReservation { oversized: Some(self.oversized.clone()), ..self.reserve_response(0)? })
    }

    /// Reserves memory for a response that can't be rejected once it exists. If the reservation turns out too small, the
    /// excess counts against later responses.
    pub(crate) fn reserve_response(&self, bytes: usize) -> Result<ResponseReservation, OverloadReason> {
        let pass = self.answers.enter_or_alone(bytes);
        let pass = pass.inspect_err(|_| self.lacked_memory.store(true, Ordering::Relaxed))?;
        Ok(ResponseReservation { pass: Some(pass), streamed: None, oversized: None })
    }

    /// Memory for a result whose size is known only once it is read.
    pub(super) fn result_memory(&self) -> ResultMemory {
        ResultMemory { answers: self.answers.clone(), oversized: self.oversized.clone(), permits: Vec::new(), bytes: 0 }
    }

    /// Reserves memory for the next part of a stream, waiting in order of arrival. A small part never waits.
    pub(crate) async fn reserve_stream_part(&self, bytes: usize) -> ResponseReservation {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return ResponseReservation { pass: None, streamed: None, oversized: None };
        }
        let streamed = self.streamed.wait(bytes.min(self.streamed_bytes_max)).await;
        loop {
            match self.reserve_response(bytes) {
                Ok(expected) => return ResponseReservation { streamed: Some(streamed), ..expected },
                Err(_) => tokio::time::sleep(ROOM_PAUSE).await,
            }
        }
    }

    /// Whether responses that clients have stopped reading should be dropped: more than half of the memory is taken, a
    /// response is oversized, a stream waits for memory, or a response lacked it since the last call.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.lacked_memory.swap(false, Ordering::Relaxed)
            || self.answers.taken() > self.streamed_bytes_max
            || self.oversized.taken() > 0
            || self.streamed.has_waiters()
    }

    /// Bytes of answers that are counted.
    pub(crate) fn answer_bytes(&self) -> usize {
        self.answers.taken()
    }
}

/// Counts a growing result against the memory for responses. One result at a time may outgrow that memory, so that a large
/// range can be read at all.
pub(super) struct ResultMemory {
    answers: Limiter,
    oversized: Limiter,
    permits: Vec<Permit>,
    bytes: usize,
}

impl ResultMemory {
    /// Whether the result may take this many bytes.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes.max(UNCOUNTED_BYTES_MAX) {
            return true;
        }
        let wanted = bytes + bytes / 4;
        let (permit, bytes) = match self.answers.enter(wanted - self.bytes) {
            Ok(permit) => (permit, wanted),
            Err(_) => {
                let Ok(permit) = self.oversized.enter(1) else { return false };
                // Other responses get their memory back.
                self.permits.clear();
                (permit, usize::MAX)
            }
        };
        self.permits.push(permit);
        self.bytes = bytes;
        true
    }
}

/// Memory that is reserved for a response.
pub(crate) struct ResponseReservation {
    pass: Option<Permit>,
    /// Its part of the memory for streams.
    streamed: Option<Permit>,
    /// Where the response is counted if it does not fit into the memory for responses.
    oversized: Option<Limiter>,
}

impl ResponseReservation {
    /// The answer is there.
    pub(crate) fn answer(mut self, bytes: impl Into<Bytes>) -> Bytes {
        let bytes = bytes.into();
        if bytes.len() <= UNCOUNTED_BYTES_MAX {
            return bytes;
        }
        if let Some(pass) = &mut self.pass {
            let oversized = self.oversized.filter(|_| pass.grow(bytes.len()).is_err());
            match oversized.and_then(|oversized| oversized.enter(1).ok()) {
                Some(permit) => *pass = permit,
                None => pass.settle(bytes.len()),
            }
        }
        CountedBytes { bytes, _passes: [self.pass, self.streamed] }.into()
    }
}

/// Response bytes that count against the memory limit until the last reference is dropped. The HTTP library keeps them
/// until the socket has taken them, long after it has dropped the body.
struct CountedBytes {
    bytes: Bytes,
    _passes: [Option<Permit>; 2],
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl From<CountedBytes> for Bytes {
    fn from(counted: CountedBytes) -> Self {
        Self::from_owner(counted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> Limits {
        Limits {
            in_flight_max: 10,
            in_flight_bytes_max: 100_000,
            answer_bytes_max: 100_000,
            write_time_target: Duration::from_secs(1),
            scans_max: 1,
            streams_max: 1,
            default_timeout: Duration::from_secs(1),
        }
    }

    #[test]
    fn an_answer_counts_until_its_last_byte_is_dropped() {
        let admission = Admission::new(&limits());
        let small = admission.answer(vec![1; UNCOUNTED_BYTES_MAX]).unwrap();
        assert_eq!((small.len(), admission.answer_bytes()), (UNCOUNTED_BYTES_MAX, 0));
        let mut large = admission.answer(vec![2; 60_000]).unwrap();
        let rest = large.split_off(59_999);
        drop(large);
        assert_eq!((rest.as_ref(), admission.answer_bytes()), ([2].as_slice(), 60_000));
        assert!(admission.answer(vec![3; 50_000]).is_err());
        drop(rest);
        assert_eq!(admission.answer_bytes(), 0);
    }

    #[test]
    fn one_oversized_response_at_a_time_is_sent_beside_others() {
        let admission = Admission::new(&limits());
        let large = || admission.answer_or_oversized(vec![2; 150_000].into());
        let (_other, first) = (admission.answer(vec![1; 20_000]).unwrap(), large().unwrap());
        assert!(large().is_err() && admission.answer(vec![1; 20_000]).is_ok());
        assert!(admission.is_memory_short(), "a client that stops reading must not keep the slot");
        drop(first);
        assert!(large().is_ok());
    }

    #[tokio::test]
    async fn streams_leave_half_of_the_memory_to_reads() {
        let admission = Admission::new(&limits());
        let unread = admission.reserve_stream_part(40_000).await.answer(vec![1; 40_000]);
        assert!(!admission.is_memory_short());
        let mut waiting = Box::pin(admission.reserve_stream_part(40_000));
        assert!(futures::poll!(&mut waiting).is_pending() && admission.is_memory_short());
        assert!(admission.answer(vec![2; 60_000]).is_ok());
        assert!(futures::poll!(Box::pin(admission.reserve_stream_part(100))).is_ready(), "a small message never waits");
        drop(unread);
        drop(waiting.await);
        assert!(!admission.is_memory_short());
        drop(admission.reserve_stream_part(1_000_000).await);
    }

    #[test]
    fn an_answer_that_must_be_given_counts_for_what_it_is() {
        let admission = Admission::new(&limits());
        let expected = admission.reserve_response(50_000).unwrap();
        let large = expected.answer(vec![1; 150_000]);
        assert_eq!(admission.answer_bytes(), 150_000);
        assert!(admission.reserve_response(1).is_err() && admission.answer(vec![1; 20_000]).is_err());
        drop(large);
        drop(admission.reserve_response(50_000).unwrap().answer("small"));
        assert_eq!(admission.answer_bytes(), 0);
    }
}
