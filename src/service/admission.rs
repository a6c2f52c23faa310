//! Admission control: limits on the requests and bytes in flight.
//!
//! A request over a limit is rejected at once, if its client retries. Writes (`write_limit`), large responses
//! (`response_memory`) and calls of etcd's API are queued. Dropping a permit releases it, also when the request is
//! cancelled.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::ApiConfig;
use super::overload::{Limiter, queue_deadline};
pub(super) use super::overload::{OverloadReason, Permit};
use super::response_memory::{ResponseBudget, ResponseMemory, ResponseReservation, Share, is_counted};
use super::write_limit::WriteLimiter;
use crate::clock::Instant;
use crate::rate_limit::RetryGate;

/// How often the first queued request checks for a free slot.
const SLOT_CHECK_INTERVAL: Duration = Duration::from_millis(1);

tokio::task_local! {
    /// Set during [`polling_ahead`].
    static POLLING_AHEAD: ();
}

/// Polls a stream that will not be polled again until its client reads, which may be never.
///
/// During the poll, the stream must not queue for memory or for a scan: it would block every later waiter.
pub(crate) fn polling_ahead<T>(poll: impl FnOnce() -> T) -> T {
    POLLING_AHEAD.sync_scope((), poll)
}

async fn not_polled_ahead() {
    poll_fn(|cx| POLLING_AHEAD.try_with(|()| cx.waker().wake_by_ref()).map_or(Poll::Ready(()), |()| Poll::Pending))
        .await;
}

/// The limits of one node.
#[derive(Debug)]
pub(crate) struct Admission {
    /// Requests in flight, and those that wait for memory or in the write queue.
    requests: Limiter,
    /// Held by the first request that waits for a slot.
    request_queue: Mutex<()>,
    in_flight_max: usize,
    /// Bytes of request bodies.
    pub(crate) bytes: Limiter,
    responses: Arc<ResponseMemory>,
    /// Streamed responses.
    pub(crate) streams: Limiter,
    /// Bytes of the requests that watch streams have read ahead.
    pub(crate) watch_requests: Limiter,
    /// Calls that wait out an outage.
    pub(crate) leader_waits: RetryGate,
    /// Writes in flight.
    pub(crate) writes: WriteLimiter,
    scans: Arc<Semaphore>,
    /// Transactions with several ranges at past revisions. They leave half of the scans to other requests.
    history_scans: Arc<Semaphore>,
    /// See [`Self::listing`].
    listings: Limiter,
}

impl Admission {
    pub(crate) fn new(limits: &ApiConfig) -> Self {
        Self {
            requests: Limiter::new(2 * limits.in_flight_max, OverloadReason::Requests),
            request_queue: Mutex::new(()),
            in_flight_max: limits.in_flight_max,
            bytes: Limiter::new(limits.in_flight_bytes_max, OverloadReason::BodyBytes),
            responses: Arc::new(ResponseMemory::new(limits)),
            streams: Limiter::new(limits.streams_max, OverloadReason::Streams),
            watch_requests: Limiter::new(limits.in_flight_bytes_max / 8, OverloadReason::BodyBytes),
            leader_waits: RetryGate::default(),
            writes: WriteLimiter::new(limits),
            scans: Arc::new(Semaphore::new(limits.scans_max)),
            history_scans: Arc::new(Semaphore::new(limits.scans_max.div_ceil(2))),
            listings: Limiter::new(limits.scans_max, OverloadReason::Streams),
        }
    }

    /// Admits a request. Queued requests do not count, so that slow readers and writers cannot shut out the others.
    pub(super) fn request(&self) -> Result<Permit, OverloadReason> {
        let permit = self.requests.enter(1)?;
        let in_flight = self.requests.taken().saturating_sub(self.waiting_requests() + self.writes.queued());
        if in_flight <= self.in_flight_max { Ok(permit) } else { Err(OverloadReason::Requests) }
    }

    /// Like [`Self::request`], but needs no slot without a leader. The requests that wait for one must not shut out
    /// those that need none. The limits on connections, bodies, scans and responses still bound them all.
    pub(super) fn request_unless_waiting(
        &self,
        has_leader: impl Fn() -> bool,
    ) -> Result<Option<Permit>, OverloadReason> {
        self.request().map(Some).or_else(|reason| if has_leader() { Err(reason) } else { Ok(None) })
    }

    /// Waits for [`Self::request_unless_waiting`] to succeed. The limit on connections bounds this queue.
    pub(super) async fn await_request(
        &self,
        deadline: Instant,
        has_leader: impl Fn() -> bool,
    ) -> Result<Option<Permit>, OverloadReason> {
        let waiting = async {
            let _front = self.request_queue.lock().await;
            loop {
                match self.request_unless_waiting(&has_leader) {
                    Ok(permit) => return permit,
                    Err(_) => tokio::time::sleep(SLOT_CHECK_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout_at(queue_deadline(deadline), waiting).await.map_err(|_| OverloadReason::Requests)
    }

    /// Waits for the permit of a streamed response.
    pub(super) async fn await_stream(&self, deadline: Instant) -> Result<Permit, OverloadReason> {
        tokio::time::timeout_at(queue_deadline(deadline), self.streams.wait(1))
            .await
            .map_err(|_| OverloadReason::Streams)
    }

    /// Waits for a permit to scan a range. The limit on requests in flight bounds this queue.
    pub(crate) async fn scan(&self) -> Result<OwnedSemaphorePermit, OverloadReason> {
        not_polled_ahead().await;
        Arc::clone(&self.scans).acquire_owned().await.map_err(|_| OverloadReason::Streams)
    }

    /// Waits for the permit that a transaction with several ranges at past revisions needs before [`Self::scan`].
    pub(super) async fn history_scan(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout_at(deadline, Arc::clone(&self.history_scans).acquire_owned()).await.ok()?.ok()
    }

    /// Waits for a permit to list leases or locks. These listings collect entries in several steps, before their size
    /// is known.
    pub(crate) async fn listing(&self, deadline: Instant) -> Result<Permit, OverloadReason> {
        tokio::time::timeout_at(deadline, self.listings.wait(1)).await.map_err(|_| OverloadReason::Requests)
    }

    /// The memory budget for one request's response. Its records and their encoded form together take at most
    /// `encoding_factor` times the records' size.
    pub(crate) fn response_budget(&self, encoding_factor: usize) -> ResponseBudget {
        ResponseBudget::new(Arc::clone(&self.responses), encoding_factor)
    }

    /// Reserves memory for a response that is already encoded. Fails at once if there is not enough.
    pub(crate) fn answer(&self, bytes: impl Into<Bytes>) -> Result<Bytes, OverloadReason> {
        let bytes = bytes.into();
        let budget = self.response_budget(1);
        budget.require(bytes.len()).map(|()| budget.answer(bytes))
    }

    /// Reserves memory for the next part of a stream, waiting in order of arrival. A small part never waits.
    pub(crate) async fn reserve_stream_part(&self, bytes: usize) -> ResponseReservation {
        if is_counted(bytes) {
            not_polled_ahead().await;
        }
        self.responses.reserve(Share::Streams, bytes).await
    }

    /// Reserves memory for a stream message that the gateway converts to JSON, waiting in order of arrival.
    pub(crate) async fn reserve_gateway_line(&self, bytes: usize) -> ResponseReservation {
        self.responses.reserve(Share::GatewayLines, bytes).await
    }

    /// Whether responses that clients have stopped reading should be dropped.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.responses.is_short()
    }

    /// The requests that wait for memory for their response.
    pub(crate) fn waiting_requests(&self) -> usize {
        self.responses.waiting_requests()
    }

    /// Bytes of responses that are reserved or not sent yet.
    pub(crate) fn answer_bytes(&self) -> usize {
        self.responses.taken()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, poll};

    use super::*;
    use crate::clock;

    fn admission() -> Admission {
        admission_with_scans(1)
    }

    fn admission_with_scans(scans_max: usize) -> Admission {
        Admission::new(&ApiConfig {
            in_flight_max: 1,
            in_flight_bytes_max: 100_000,
            answer_bytes_max: 100_000,
            write_time_target: Duration::from_secs(1),
            scans_max,
            streams_max: 1,
            ..ApiConfig::default()
        })
    }

    #[tokio::test]
    async fn streams_and_reads_do_not_take_each_others_memory() {
        let admission = admission();
        let unread = admission.reserve_stream_part(40_000).await.answer(vec![1; 40_000]);
        assert!(!admission.is_memory_short());
        let mut waiting = Box::pin(admission.reserve_stream_part(40_000));
        assert!(poll!(&mut waiting).is_pending() && admission.is_memory_short());
        let read = admission.answer(vec![2; 80_000]).unwrap();
        drop(unread);
        drop((waiting.await, read));
        assert!(!admission.is_memory_short());
        drop(admission.reserve_stream_part(1_000_000).await);
    }

    #[tokio::test]
    async fn a_request_that_waits_for_memory_is_not_in_flight() {
        let admission = admission();
        let _unread = admission.answer(vec![1; 80_000]).unwrap();
        let _reader = admission.request().unwrap();
        let budget = admission.response_budget(1);
        assert!(admission.request().is_err());
        let mut waiting = pin!(budget.wait_for(20_000, clock::now() + Duration::from_secs(60)));
        assert!(poll!(&mut waiting).is_pending());
        let _writer = admission.request().unwrap();
        assert!(admission.request().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_queued_write_leaves_its_slot_to_a_request_that_waits_for_one() {
        let admission = admission();
        let deadline = clock::now() + Duration::from_secs(10);
        let _writer = admission.request().unwrap();
        assert_eq!(
            admission.await_request(clock::now() + Duration::from_secs(1), || true).await.err(),
            Some(OverloadReason::Requests)
        );
        let mut reader = pin!(admission.await_request(deadline, || true));
        assert!(poll!(&mut reader).is_pending());
        let begin_write = |bytes| admission.writes.begin(bytes, || 100, true, deadline);
        let _in_flight = begin_write(60_000).await.unwrap();
        let mut write = pin!(begin_write(10_000));
        assert!(poll!(&mut write).is_pending());
        assert!(reader.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_wait_for_a_leader_shut_out_no_others() {
        let admission = admission();
        let has_leader = std::cell::Cell::new(true);
        let _waiting = admission.request().unwrap();
        let mut queued = pin!(admission.await_request(clock::now() + Duration::from_secs(10), || has_leader.get()));
        assert!(poll!(&mut queued).is_pending() && admission.request_unless_waiting(|| true).is_err());
        has_leader.set(false);
        assert!(queued.await.is_ok() && admission.request_unless_waiting(|| false).is_ok());
    }

    #[tokio::test]
    async fn a_speculative_poll_of_a_stream_takes_no_memory_or_scan_permit() {
        let admission = admission();
        let mut part = pin!(admission.reserve_stream_part(40_000));
        let mut scan = pin!(admission.scan());
        assert!(polling_ahead(|| (&mut part).now_or_never().is_none() && (&mut scan).now_or_never().is_none()));
        assert!(admission.reserve_stream_part(50_000).now_or_never().is_some());
        assert!(admission.scan().now_or_never().is_some());
        assert!(poll!(part).is_ready() && poll!(scan).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn history_scans_leave_half_of_the_scan_permits_to_other_requests() {
        let admission = admission_with_scans(4);
        let mut running = Vec::new();
        let deadline = || clock::now() + Duration::from_secs(1);
        while let Some(permit) = admission.history_scan(deadline()).await {
            running.push((permit, admission.scan().await.unwrap()));
        }
        assert_eq!((running.len(), admission.scans.available_permits()), (2, 2));
        running.pop();
        assert!(admission.history_scan(deadline()).await.is_some());
    }
}
