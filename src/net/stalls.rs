//! Finds the responses that clients have stopped reading, and drops them when memory runs short.
//!
//! Progress is measured for each response, so on HTTP/2 an unread stream does not hide behind busy ones; a response
//! that makes progress is never dropped, and none is while there is enough memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// A client makes progress each time it has read this much, so one that reads single bytes still counts as stalled.
const PROGRESS_BYTES: usize = 4 * 1024;

/// The large responses of one listener that are being sent.
#[derive(Debug)]
pub(super) struct Stalls {
    ticks: Arc<AtomicU64>,
    /// A response is stalled after more ticks than this without progress.
    limit_ticks: u64,
    unsent: Mutex<BTreeMap<u64, Arc<Entry>>>,
    next: AtomicU64,
}

#[derive(Debug)]
struct Entry {
    /// The tick of the last progress.
    since: AtomicU64,
    /// Ends this response.
    response: CancellationToken,
    /// Ends its connection, if ending the response did not free the memory.
    connection: CancellationToken,
}

/// Data that waits for a client to read it. Tracked until it is dropped.
#[derive(Debug)]
pub(crate) struct Unsent {
    stalls: Arc<Stalls>,
    number: u64,
    entry: Arc<Entry>,
    /// Bytes sent since the last progress.
    sent: usize,
}

impl Stalls {
    pub(super) fn new(ticks: Arc<AtomicU64>, limit_ticks: u64) -> Arc<Self> {
        Arc::new(Self { ticks, limit_ticks, unsent: Mutex::default(), next: AtomicU64::new(0) })
    }

    pub(super) fn track(self: &Arc<Self>, response: CancellationToken, connection: CancellationToken) -> Unsent {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let since = AtomicU64::new(self.ticks.load(Ordering::Relaxed));
        let entry = Arc::new(Entry { since, response, connection });
        self.unsent.lock().insert(number, Arc::clone(&entry));
        Unsent { stalls: Arc::clone(self), number, entry, sent: 0 }
    }

    /// Ends every stalled response, and returns their number.
    pub(super) fn drop_stalled(&self) -> u64 {
        let now = self.ticks.load(Ordering::Relaxed);
        let mut dropped = 0;
        for entry in self.unsent.lock().values() {
            if now.saturating_sub(entry.since.load(Ordering::Relaxed)) <= self.limit_ticks {
                continue;
            }
            if entry.response.is_cancelled() {
                entry.connection.cancel();
            } else {
                entry.response.cancel();
                entry.since.store(now, Ordering::Relaxed);
                dropped += 1;
            }
        }
        dropped
    }
}

impl Unsent {
    /// Notes that the connection has taken more bytes.
    pub(crate) fn sent(&mut self, bytes: usize) {
        self.sent += bytes;
        if self.sent >= PROGRESS_BYTES {
            self.sent = 0;
            self.entry.since.store(self.stalls.ticks.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.stalls.unsent.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_response_is_cancelled_and_its_connection_is_closed_later() {
        let ticks = Arc::new(AtomicU64::new(0));
        let stalls = Stalls::new(Arc::clone(&ticks), 2);
        let [slow, dribbling, connection] = [(); 3].map(|()| CancellationToken::new());
        let mut read = stalls.track(slow.clone(), connection.clone());
        let mut unread = stalls.track(dribbling.clone(), connection.clone());
        let mut tick = || {
            ticks.fetch_add(1, Ordering::Relaxed);
            read.sent(PROGRESS_BYTES / 2);
            unread.sent(1);
            (stalls.drop_stalled(), connection.is_cancelled())
        };
        let seen = [(); 6].map(|()| tick());
        assert_eq!(seen, [(0, false), (0, false), (1, false), (0, false), (0, false), (0, true)]);
        assert!(dribbling.is_cancelled() && !slow.is_cancelled());
        drop((read, unread));
        assert!(stalls.unsent.lock().is_empty());
    }
}
