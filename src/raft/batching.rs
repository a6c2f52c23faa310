//! Fills batches of writes and read barriers under load, without a timer.
//!
//! A round costs about the same however many requests it serves. If it started as soon as the last one ended, it would
//! miss requests that are still in sockets and clients that are just getting their response. So the task yields a few
//! times first. A single client never waits, and a yield takes a few microseconds on an idle runtime.

use std::time::Duration;

use crate::clock;

/// The task yields once per this many requests that the previous round served.
const REQUESTS_PER_YIELD: usize = 2;

/// The most yields before one round.
const YIELDS_MAX: usize = 8;

/// The task stops yielding after this time, because other tasks may be busy with unrelated work.
const TIME_MAX: Duration = Duration::from_millis(1);

/// Lets other requests join the next round, depending on how many the last round served.
pub(super) async fn let_batch_fill(served: usize) {
    let until = clock::now() + TIME_MAX;
    for _ in (0..(served / REQUESTS_PER_YIELD).min(YIELDS_MAX)).take_while(|_| clock::now() < until) {
        // Tokio polls the sockets before it resumes this task.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn yields(served: usize, each: Duration) -> usize {
        let (mut gathering, mut yields) = (std::pin::pin!(let_batch_fill(served)), 0);
        while futures::poll!(&mut gathering).is_pending() {
            tokio::time::advance(each).await;
            yields += 1;
        }
        yields
    }

    #[tokio::test(start_paused = true)]
    async fn batching_never_delays_a_single_client_and_yields_a_bounded_number_of_times_under_load() {
        assert_eq!(yields(1, Duration::ZERO).await, 0);
        assert_eq!(yields(6, Duration::ZERO).await, 3);
        assert_eq!(yields(1_000, Duration::ZERO).await, YIELDS_MAX);
        assert_eq!(yields(1_000, TIME_MAX).await, 1);
    }
}
