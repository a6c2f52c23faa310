//! Keeps the requests of a Watch stream in order, and lets new watches share the round trip that they wait for.
//!
//! A watch without a start revision begins after every acknowledged write, so the node must first catch up with the
//! leader. One round of that serves all requests that arrived before it began.
//!
//! etcd's Go client sends a request only after the response to the last one. A *burst* of such requests shares the
//! round of its first. The burst ends at a pause of half the round's duration, so a client that writes between two
//! requests gets a new round.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::clock::{self, Instant};

/// The most requests that are read ahead. Later ones wait for another round.
const WAITING_MAX: usize = 10_000;

/// A burst ends this long after its round began.
const BURST_TIME_MAX: Duration = Duration::from_secs(1);

struct Waiting<R> {
    request: R,
    /// For a watch without a start revision: how many catch-up rounds must have finished before it starts.
    rounds: Option<u64>,
}

struct Burst {
    pause_max: Duration,
    /// When its last watch was started.
    served_at: Instant,
    ends_at: Instant,
}

/// The requests of one Watch stream that are not handled yet.
pub(super) struct RequestQueue<R> {
    waiting: VecDeque<Waiting<R>>,
    catch_up: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    /// The round in progress, and when it began.
    round: Option<(BoxFuture<'static, ()>, Instant)>,
    finished_rounds: u64,
    burst: Option<Burst>,
}

impl<R> RequestQueue<R> {
    /// `catch_up` runs one round: it waits until this node has caught up with the leader.
    pub(super) fn new(catch_up: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        Self { waiting: VecDeque::new(), catch_up: Box::new(catch_up), round: None, finished_rounds: 0, burst: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether the first request waits for a round, and the queue has capacity for more.
    pub(super) fn wants_more(&self) -> bool {
        self.waiting.len() < WAITING_MAX && self.waiting.front().is_some_and(|first| !self.is_ready(first))
    }

    fn is_ready(&self, waiting: &Waiting<R>) -> bool {
        waiting.rounds.is_none_or(|rounds| rounds <= self.finished_rounds)
    }

    /// `starts_now` says whether the request creates a watch without a start revision.
    pub(super) fn push(&mut self, request: R, starts_now: bool) {
        let now = clock::now();
        self.burst.take_if(|burst| now >= burst.ends_at.min(burst.served_at + burst.pause_max));
        let more_rounds = if self.burst.is_some() { 0 } else { 1 + u64::from(self.round.is_some()) };
        self.waiting.push_back(Waiting { request, rounds: starts_now.then_some(self.finished_rounds + more_rounds) });
    }

    /// The first request, once it can be served. Pending while there is none. Cancel-safe.
    pub(super) async fn next(&mut self) -> R {
        while self.waiting.front().is_some_and(|first| !self.is_ready(first)) {
            let (round, began_at) = self.round.get_or_insert_with(|| ((self.catch_up)(), clock::now()));
            round.await;
            let began_at = *began_at;
            let now = clock::now();
            self.round = None;
            self.finished_rounds += 1;
            self.burst =
                Some(Burst { pause_max: (now - began_at) / 2, served_at: now, ends_at: began_at + BURST_TIME_MAX });
        }
        let Some(Waiting { request, rounds }) = self.waiting.pop_front() else { return std::future::pending().await };
        if let Some(burst) = self.burst.as_mut().filter(|_| rounds.is_some()) {
            burst.served_at = clock::now();
        }
        if self.waiting.is_empty() {
            self.waiting.shrink_to(1);
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::{advance, sleep};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(50);

    fn queue() -> RequestQueue<u32> {
        RequestQueue::new(|| sleep(ROUND_TRIP).boxed())
    }

    /// How long one watch takes to start.
    async fn start_one(queue: &mut RequestQueue<u32>) -> Duration {
        let began = clock::now();
        queue.push(0, true);
        queue.next().await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn pipelined_requests_keep_their_order_and_take_two_round_trips() {
        let mut queue = queue();
        let began = clock::now();
        queue.push(0, true);
        assert!(queue.next().now_or_never().is_none());
        for number in 1..5_000 {
            assert!(queue.wants_more());
            queue.push(number, number % 10 != 1);
        }
        for number in 0..5_000 {
            assert_eq!(queue.next().await, number);
            // The first round began before the others arrived, so it may have missed a write that their client has
            // seen.
            assert_eq!(began.elapsed(), if number < 2 { ROUND_TRIP } else { 2 * ROUND_TRIP });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_sequential_watch_requests_waits_for_one_round_trip_per_second() {
        let mut queue = queue();
        let mut waited = Duration::ZERO;
        for _ in 0..1_000 {
            waited += start_one(&mut queue).await;
            advance(Duration::from_millis(1)).await;
        }
        assert_eq!(waited, 2 * ROUND_TRIP);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_created_after_a_pause_of_half_a_round_trip_catches_up_with_the_leader_again() {
        let mut queue = queue();
        assert_eq!(start_one(&mut queue).await, ROUND_TRIP);
        for _ in 0..5 {
            advance(ROUND_TRIP / 10).await;
            queue.push(1, false);
            assert_eq!(queue.next().now_or_never(), Some(1));
        }
        assert_eq!(start_one(&mut queue).await, ROUND_TRIP);
    }
}
