//! The watchers of a load run, which measure the delivery latency of each change.
//!
//! Each value starts with the time at which its put began. Watchers parse no JSON, to keep their overhead low. They do
//! not check that every change arrives.

use std::sync::Arc;
use std::time::Duration;

use super::connection::Connection;
use super::plan::Plan;
use super::requests::Effect;
use super::stats::{RequestOutcome, ThreadStats};
use crate::clock::{self, Instant};

/// The digits of a timestamp, in microseconds since the start of the run.
pub(super) const TIMESTAMP_DIGITS: usize = 16;

/// The text before a value.
const VALUE: &[u8] = b"\"value\":\"";

/// The delay before a watch that has ended is reopened.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Watches all keys of the run until the time is up.
pub(super) async fn run(plan: Arc<Plan>, stats: Arc<ThreadStats>, index: usize, started: Instant) {
    let end = started + plan.config.duration;
    while clock::now() < end {
        let watching = watch(&plan, &stats, index, started);
        if tokio::time::timeout_at(end, watching).await.is_ok() {
            stats.record(Effect::Read, RequestOutcome::Unavailable("watch_ended".to_owned()), Duration::ZERO);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

async fn watch(plan: &Plan, stats: &ThreadStats, index: usize, started: Instant) {
    let endpoint = &plan.endpoints[index % plan.endpoints.len()];
    let Ok(mut connection) = Connection::open(endpoint).await else { return };
    let Ok(request) = plan.watch(endpoint) else { return };
    let mut line = Vec::new();
    let _ = connection
        .stream_response(request, |chunk| {
            let now = clock::now().saturating_duration_since(started);
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    for timestamp in timestamps(&line) {
                        stats.record(Effect::Read, RequestOutcome::Done, now.saturating_sub(timestamp));
                    }
                    line.clear();
                }
            }
        })
        .await;
}

/// The start times of the puts whose values are in a message.
fn timestamps(line: &[u8]) -> impl Iterator<Item = Duration> + '_ {
    let starts = line.windows(VALUE.len()).enumerate().filter(|(_, window)| *window == VALUE);
    starts.filter_map(move |(at, _)| {
        str::from_utf8(line[at + VALUE.len()..].get(..TIMESTAMP_DIGITS)?).ok()?.parse().ok().map(Duration::from_micros)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_found_in_a_message() {
        let value = format!("{:0TIMESTAMP_DIGITS$}abcdefgh", 1_234_567);
        let plain = format!("{{\"events\":[{{\"key\":\"a\",\"value\":\"{value}\"}},{{\"value\":\"{value}\"}}]}}\n");
        let expected = Duration::from_micros(1_234_567);
        assert_eq!(timestamps(plain.as_bytes()).collect::<Vec<_>>(), [expected; 2]);
        assert_eq!(timestamps(b"{\"event\":\"progress\"}\n").count(), 0);
    }
}
