//! The memory for responses, in one accounting for HTTP, gRPC and the gateway.
//!
//! Memory is reserved before a response is built, and stays counted until the socket has taken its last byte. It is
//! split into [`Share`]s, so that slow clients of one kind cannot delay another kind. A small response is not counted.
//!
//! A request that finds no memory drops what it has read, waits in arrival order, and runs again
//! ([`ResponseBudget::wait_to_retry`]). Nothing waits for a share while it holds a part of the same share.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::select_all;
use parking_lot::Mutex;

use super::ApiConfig;
use super::overload::{Limiter, OverloadReason, Permit};
use crate::clock::{self, Instant};
use crate::node::WriteError;

/// A response of up to this many bytes is not counted: the connection slots bound their number.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

/// The largest reservation in [`Share::MediumReads`].
const MEDIUM_BYTES_MAX: usize = 256 * 1024;

/// A part of a stream is small if this many fit into the share for small parts.
const SMALL_PARTS_MIN: usize = 8;

/// A part of the memory for responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Share {
    /// Reads of up to [`MEDIUM_BYTES_MAX`].
    MediumReads,
    /// Responses of writes, such as previous values.
    Writes,
    /// Reads of any size, and whatever does not fit into the two shares above.
    Large,
    /// One response at a time that would take more than a quarter of [`Self::Large`].
    Oversized,
    /// Parts of watches and streamed listings.
    Streams,
    /// Stream messages converted to JSON for the gateway. A message keeps its reservation in [`Self::Streams`] while it
    /// waits for this share.
    GatewayLines,
    /// Small parts of streams, kept apart so that clients which read large parts slowly do not delay them.
    SmallParts,
    /// Small gateway messages, kept apart from [`Self::GatewayLines`] so that large ones do not delay them.
    SmallGatewayLines,
}

impl Share {
    const ALL: [Self; 8] = [
        Self::MediumReads,
        Self::Writes,
        Self::Large,
        Self::Oversized,
        Self::Streams,
        Self::GatewayLines,
        Self::SmallParts,
        Self::SmallGatewayLines,
    ];

    /// The size of this share in bytes. All shares add up to twice `limit`. A single response may exceed its share.
    const fn size(self, limit: usize) -> usize {
        match self {
            Self::MediumReads | Self::SmallParts => limit / 8,
            Self::Large => limit - limit / 8,
            Self::Streams => limit / 2 - limit / 8,
            Self::Writes => limit / 4,
            Self::GatewayLines => limit / 4 - limit / 16,
            Self::SmallGatewayLines => limit / 16,
            Self::Oversized => 0,
        }
    }
}

/// The memory for the responses of one node.
#[derive(Debug)]
pub(super) struct ResponseMemory {
    limit: usize,
    shares: [Limiter; Share::ALL.len()],
    /// The requests that wait for memory.
    waiting: Limiter,
}

impl ResponseMemory {
    pub(super) fn new(limits: &ApiConfig) -> Self {
        let limit = limits.answer_bytes_max;
        Self {
            limit,
            shares: Share::ALL.map(|share| Limiter::new(share.size(limit), OverloadReason::AnswerBytes)),
            waiting: Limiter::new(limits.in_flight_max, OverloadReason::AnswerBytes),
        }
    }

    fn share(&self, share: Share) -> &Limiter {
        &self.shares[share as usize]
    }

    /// The shares in which a response of this size may be counted, the preferred one first.
    fn shares_for(&self, bytes: usize, is_write: bool) -> impl Iterator<Item = Share> {
        let fits = |share: Share| bytes <= share.size(self.limit);
        [
            (Share::MediumReads, !is_write && bytes <= MEDIUM_BYTES_MAX && fits(Share::MediumReads)),
            (Share::Writes, is_write && fits(Share::Writes)),
            (Share::Large, fits(Share::Large)),
            (Share::Oversized, bytes > Share::Large.size(self.limit) / 4),
            // A write's response that exceeds the `Writes` share may still use it alone, because slow readers can fill
            // `Large` and `Oversized` and must not make a write fail.
            (Share::Writes, is_write && !fits(Share::Writes)),
        ]
        .into_iter()
        .filter_map(|(share, is_allowed)| is_allowed.then_some(share))
    }

    /// Reserves memory for a part of a stream, waiting in arrival order.
    pub(super) async fn reserve(&self, share: Share, bytes: usize) -> ResponseReservation {
        if !is_counted(bytes) {
            return ResponseReservation(None);
        }
        let small = if share == Share::GatewayLines { Share::SmallGatewayLines } else { Share::SmallParts };
        let shares = [Some(share), (bytes <= small.size(self.limit) / SMALL_PARTS_MIN).then_some(small)];
        let waits: Vec<_> = shares.into_iter().flatten().map(|share| Box::pin(self.share(share).wait(bytes))).collect();
        ResponseReservation(Some(select_all(waits).await.0))
    }

    /// The bytes that are reserved or not sent yet.
    pub(super) fn taken(&self) -> usize {
        self.shares.iter().map(Limiter::taken).sum()
    }

    pub(super) fn waiting_requests(&self) -> usize {
        self.waiting.taken()
    }

    /// Whether more than half of the limit is taken, a response is oversized, or a response waits for memory.
    pub(super) fn is_short(&self) -> bool {
        self.taken() > self.limit / 2
            || self.share(Share::Oversized).taken() > 0
            || self.shares.iter().any(Limiter::has_waiters)
    }
}

/// Whether a response of this size needs a reservation.
pub(crate) const fn is_counted(bytes: usize) -> bool {
    bytes > UNCOUNTED_BYTES_MAX
}

/// Memory that is reserved for a part of a stream.
pub(crate) struct ResponseReservation(Option<Permit>);

impl ResponseReservation {
    /// Keeps the memory that these bytes take until the last of them is sent, and frees the rest.
    pub(crate) fn answer(self, bytes: impl Into<Bytes>) -> Bytes {
        let bytes = bytes.into();
        let Some(mut permit) = self.0.filter(|_| is_counted(bytes.len())) else { return bytes };
        permit.settle(bytes.len());
        Bytes::from_owner(CountedBytes { bytes, _permit: permit })
    }
}

/// Response bytes that are counted until the last reference is dropped. The HTTP library keeps them until the socket
/// has taken them, long after it has dropped the body.
struct CountedBytes {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The memory that one request holds for its response. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct ResponseBudget(Arc<Budget>);

#[derive(Debug)]
struct Budget {
    memory: Arc<ResponseMemory>,
    /// The most memory that records and their encoding take together, as a multiple of the records.
    encoding_factor: usize,
    state: Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    held: Option<(Share, Permit)>,
    /// The bytes that the request's last attempt failed to reserve.
    wanted: Option<usize>,
    is_write: bool,
}

impl ResponseBudget {
    pub(super) fn new(memory: Arc<ResponseMemory>, encoding_factor: usize) -> Self {
        Self(Arc::new(Budget { memory, encoding_factor, state: Mutex::default() }))
    }

    /// From now on the response may use the share of writes.
    pub(super) fn mark_as_write(&self) {
        self.0.state.lock().is_write = true;
    }

    /// The memory for records of this size and for their encoding.
    pub(crate) fn with_encoding(&self, bytes: usize) -> usize {
        if is_counted(bytes) { bytes.saturating_mul(self.0.encoding_factor) } else { 0 }
    }

    /// Grows the reservation to at least `bytes` without waiting. On failure, the reservation is unchanged.
    pub(crate) fn try_hold(&self, bytes: usize) -> bool {
        if !is_counted(bytes) {
            return true;
        }
        let memory = &self.0.memory;
        let mut state = self.0.state.lock();
        let is_write = state.is_write;
        if let Some((share, permit)) = &mut state.held {
            if bytes <= permit.size() {
                return true;
            }
            if *share == Share::Oversized {
                permit.settle(bytes);
                return true;
            }
            // A response that is being built may grow before waiting requests get their memory.
            let may_stay = memory.shares_for(bytes, is_write).any(|allowed| allowed == *share);
            if may_stay && permit.grow(bytes - permit.size()).is_ok() {
                return true;
            }
        }
        let mut free = memory.shares_for(bytes, is_write).filter(|share| !memory.share(*share).has_waiters());
        let taken = free.find_map(|share| Some((share, memory.share(share).enter_or_alone(bytes).ok()?)));
        taken.map(|taken| state.held = Some(taken)).is_some()
    }

    /// As [`Self::try_hold`], for a request that has changed nothing yet. After an error it can [run
    /// again](Self::wait_to_retry).
    pub(crate) fn require(&self, bytes: usize) -> Result<(), OverloadReason> {
        if self.try_hold(bytes) { Ok(()) } else { Err(self.retry_with(bytes)) }
    }

    /// Records that the request's next attempt needs `bytes` reserved, and returns the error that ends this attempt.
    pub(super) fn retry_with(&self, bytes: usize) -> OverloadReason {
        self.0.state.lock().wanted = Some(bytes);
        OverloadReason::AnswerBytes
    }

    /// Call it after a request has failed. If it lacked memory, waits for that memory and returns whether to run it
    /// again.
    pub(crate) async fn wait_to_retry(&self, deadline: Instant) -> bool {
        let Some(wanted) = self.0.state.lock().wanted.take() else { return false };
        // Reserve a little extra: the next attempt reads a newer state, so its response may be larger.
        clock::now() < deadline && Box::pin(self.wait_for(wanted + wanted / 16, deadline)).await
    }

    /// Holds the memory for the response of a request that cannot run again. It waits only if the reservation was too
    /// small.
    pub(crate) async fn hold_after_write(&self, bytes: usize, deadline: Instant) -> Result<(), WriteError> {
        if self.try_hold(bytes) || Box::pin(self.wait_for(bytes, deadline)).await {
            return Ok(());
        }
        Err(WriteError::OutcomeUnknown(format!(
            "it was applied, but this node had no memory for its response of up to {bytes} bytes in time; read the keys to \
             learn the result"
        )))
    }

    /// Holds at least this many bytes, and returns whether it got them. Waits until a tenth of the time is left.
    pub(super) async fn wait_for(&self, bytes: usize, deadline: Instant) -> bool {
        if self.try_hold(bytes) {
            return true;
        }
        self.0.state.lock().held = None;
        let memory = &self.0.memory;
        let is_write = self.0.state.lock().is_write;
        let waiting = if is_write { Ok(memory.waiting.enter_over_limit(1)) } else { memory.waiting.enter(1) };
        let Ok(_waiting) = waiting else { return false };
        let wait = |share| Box::pin(async move { (share, memory.share(share).wait(bytes).await) });
        let first = select_all(memory.shares_for(bytes, is_write).map(wait));
        let until = super::overload::queue_deadline(deadline);
        let Ok((taken, _, _)) = tokio::time::timeout_at(until, first).await else { return false };
        self.0.state.lock().held = Some(taken);
        true
    }

    /// Keeps the memory that the response takes until its last byte is sent, and frees the rest.
    pub(crate) fn answer(&self, bytes: impl Into<Bytes>) -> Bytes {
        let bytes = bytes.into();
        let mut state = self.0.state.lock();
        let share = if state.is_write { Share::Writes } else { Share::MediumReads };
        let unreserved = || is_counted(bytes.len()).then(|| self.0.memory.share(share).enter_over_limit(0));
        ResponseReservation(state.held.take().map(|(_, permit)| permit).or_else(unreserved)).answer(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures::poll;

    use super::*;

    const MIB: usize = 1024 * 1024;

    /// Response memory in which `Share::Large` is 7 MiB.
    fn memory() -> Arc<ResponseMemory> {
        Arc::new(ResponseMemory::new(&ApiConfig {
            in_flight_max: 2,
            in_flight_bytes_max: MIB,
            answer_bytes_max: 8 * MIB,
            write_time_target: Duration::from_secs(1),
            scans_max: 1,
            streams_max: 1,
            ..ApiConfig::default()
        }))
    }

    fn budget(memory: &Arc<ResponseMemory>) -> ResponseBudget {
        ResponseBudget::new(Arc::clone(memory), 2)
    }

    fn holding(memory: &Arc<ResponseMemory>, bytes: usize) -> ResponseBudget {
        let budget = budget(memory);
        budget.require(bytes).unwrap();
        budget
    }

    fn in_a_minute() -> Instant {
        clock::now() + Duration::from_secs(60)
    }

    #[test]
    fn a_response_counts_with_its_real_size_until_its_last_byte_is_dropped() {
        let memory = memory();
        let small = holding(&memory, MIB).answer(vec![1; UNCOUNTED_BYTES_MAX]);
        assert_eq!((small.len(), memory.taken()), (UNCOUNTED_BYTES_MAX, 0));
        for reserved in [MIB, 20_000, 0] {
            let mut large = holding(&memory, reserved).answer(vec![2; 60_000]);
            let rest = large.split_off(59_999);
            drop(large);
            assert_eq!((rest.as_ref(), memory.taken()), ([2].as_slice(), 60_000));
        }
        assert_eq!(memory.taken(), 0);
    }

    #[test]
    fn a_memory_reservation_grows_with_its_response_and_only_one_response_may_be_oversized() {
        let memory = memory();
        let sizes = [100_000, MIB, 7 * MIB, 100 * MIB, 101 * MIB];
        let growing = budget(&memory);
        for bytes in sizes {
            assert!(growing.try_hold(bytes));
            assert_eq!(memory.taken(), bytes);
        }
        let second = holding(&memory, 7 * MIB);
        assert!(!second.try_hold(8 * MIB) && memory.is_short());
        drop(growing);
        assert!(second.try_hold(8 * MIB));
    }

    #[tokio::test]
    async fn large_reads_leave_memory_to_smaller_reads_writes_and_streams() {
        let memory = memory();
        let _unread = [holding(&memory, 7 * MIB), holding(&memory, 50 * MIB)];
        assert!(!budget(&memory).try_hold(MEDIUM_BYTES_MAX + 1));
        assert!(budget(&memory).try_hold(MEDIUM_BYTES_MAX));
        let write = budget(&memory);
        write.mark_as_write();
        assert!(write.try_hold(2 * MIB));
        let _event = memory.reserve(Share::Streams, 4 * MIB).await;
        assert!(poll!(pin!(memory.reserve(Share::Streams, MIB))).is_pending());
        assert!(poll!(pin!(memory.reserve(Share::Streams, 100))).is_ready(), "a small message never waits");
    }

    #[tokio::test]
    async fn slow_watchers_of_large_revisions_do_not_hold_up_a_small_event() {
        let memory = memory();
        for share in [Share::Streams, Share::GatewayLines] {
            let _unread = memory.reserve(share, 10 * MIB).await;
            let mut large = pin!(memory.reserve(share, 10 * MIB));
            assert!(poll!(&mut large).is_pending());
            let std::task::Poll::Ready(_small) = poll!(pin!(memory.reserve(share, 20_000))) else { panic!("it waits") };
            assert_eq!(memory.taken(), 10 * MIB + 20_000);
        }
    }

    #[tokio::test]
    async fn slow_readers_do_not_hold_up_a_write_whose_response_exceeds_the_share_of_writes() {
        let memory = memory();
        let _unread = [holding(&memory, 7 * MIB), holding(&memory, 50 * MIB)];
        let [first, second] = [(); 2].map(|()| budget(&memory));
        [&first, &second].into_iter().for_each(ResponseBudget::mark_as_write);
        assert!(first.try_hold(7 * MIB));
        let mut waiting = pin!(second.wait_for(7 * MIB, in_a_minute()));
        assert!(poll!(&mut waiting).is_pending(), "one at a time");
        drop(first);
        assert!(waiting.await);
    }

    #[tokio::test]
    async fn requests_wait_in_arrival_order_and_their_number_is_limited() {
        let memory = memory();
        let unread = holding(&memory, 6 * MIB);
        let [first, second, third] = [(); 3].map(|()| budget(&memory));
        assert!(!first.wait_to_retry(in_a_minute()).await, "it has failed for another reason");
        assert!(first.require(MIB + 1).is_err());
        let mut waiting = pin!(first.wait_to_retry(in_a_minute()));
        assert!(poll!(&mut waiting).is_pending() && memory.is_short());
        let mut later = pin!(second.wait_for(MIB / 2, in_a_minute()));
        assert!(poll!(&mut later).is_pending(), "it would fit, but it came later");
        assert!(!third.wait_for(MIB / 2, in_a_minute()).await);
        // The response turns out smaller than its reservation.
        let _unread = unread.answer(vec![0; MIB]);
        assert_eq!(tokio::join!(waiting, later), (true, true));
        assert_eq!(memory.waiting_requests(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_response_memory_gives_up_before_the_request_deadline() {
        let memory = memory();
        let deadline = in_a_minute();
        let _unread = holding(&memory, 7 * MIB);
        assert!(!budget(&memory).wait_for(MIB, deadline).await);
        assert_eq!(deadline.duration_since(clock::now()).as_secs_f32().round(), 6.0);
        assert_eq!(memory.taken(), 7 * MIB);
    }
}
