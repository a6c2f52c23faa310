//! Fills batches of writes and read barriers under load, without a timer.
//!
//! A round costs about the same however many requests it serves. If it started as soon as the last one ended, it would
//! miss requests that are still in sockets and clients that are just getting their response. So the task yields a few
//! times first. A single client never waits, and a yield takes a few microseconds on an idle runtime.

use std::time::Duration;

use crate::clock;

/// There is a turn for so many requests of the last round ...
const REQUESTS_PER_TURN: usize = 2;

/// ... up to so many ...
const TURNS_MAX: usize = 8;

/// ... and no further one after this time: the other tasks may be busy with what fills no round.
const TIME_MAX: Duration = Duration::from_millis(1);

/// Lets other requests join the next round, depending on how many the last round served.
pub(super) async fn let_batch_fill(served: usize) {
    let until = clock::now() + TIME_MAX;
    for _ in (0..(served / REQUESTS_PER_TURN).min(TURNS_MAX)).take_while(|_| clock::now() < until) {
        // Tokio looks at the sockets before it comes back here.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn turns(served: usize, each: Duration) -> usize {
        let (mut gathering, mut turns) = (std::pin::pin!(let_batch_fill(served)), 0);
        while futures::poll!(&mut gathering).is_pending() {
            tokio::time::advance(each).await;
            turns += 1;
        }
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_client_does_not_wait_and_a_crowd_not_for_long() {
        assert_eq!(turns(1, Duration::ZERO).await, 0);
        assert_eq!(turns(6, Duration::ZERO).await, 3);
        assert_eq!(turns(1_000, Duration::ZERO).await, TURNS_MAX);
        assert_eq!(turns(1_000, TIME_MAX).await, 1);
    }
}
