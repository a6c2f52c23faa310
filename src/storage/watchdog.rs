//! A watchdog that detects sled calls stuck in a busy loop.
//!
//! sled retries forever if a leaf on disk does not match its metadata (docs/internals/upstream/sled-stale-slab.md). A timeout
//! cannot distinguish that from a slow disk. CPU time can, because a call that waits for a disk or a lock uses none. A
//! call counts as stuck only if its thread has used the limit of CPU time within that one call.
//!
//! The cost is two additions per call, and a thread that checks once a second. Without `/proc`, nothing is detected.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use thread_local::ThreadLocal;

use crate::clock;

/// The interval between checks, unless the limit is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A thread id that the system never assigns.
const UNKNOWN: u32 = 0;

thread_local! {
    static OWN_THREAD: OnceCell<u32> = const { OnceCell::new() };
}

fn own_thread() -> u32 {
    OWN_THREAD.with(|own_thread| *own_thread.get_or_init(|| clock::own_thread().unwrap_or(UNKNOWN)))
}

/// The calls of one thread. The entry outlives its thread and is reused by another.
#[derive(Debug, Default)]
struct ThreadActivity {
    /// The number of call starts plus call ends, which is odd during a call.
    call_edges: AtomicU64,
    thread: AtomicU32,
}

/// Watches the calls of all threads until it is dropped.
#[derive(Debug)]
pub(super) struct Watchdog {
    threads: Arc<ThreadLocal<ThreadActivity>>,
    /// Dropping this stops the watchdog's thread.
    _watching: SyncSender<()>,
}

/// Marks a call as in progress until it is dropped.
#[must_use]
pub(super) struct CallGuard<'a>(&'a ThreadActivity);

impl Watchdog {
    /// Starts the watchdog. `on_stuck` is called at most once, on the watchdog's thread, while the call is still
    /// running.
    pub(super) fn watch(limit: Duration, on_stuck: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let threads = Arc::new(ThreadLocal::new());
        let (watching, end) = sync_channel::<()>(0);
        let watched = Arc::clone(&threads);
        thread::Builder::new().name("sled-watch".to_owned()).spawn(move || {
            let mut running = HashMap::new();
            while end.recv_timeout(CHECK_INTERVAL.min(limit)) == Err(RecvTimeoutError::Timeout) {
                // A panic must not end the watch.
                if catch_unwind(AssertUnwindSafe(|| any_stuck(&watched, &mut running, limit))).unwrap_or(false) {
                    return on_stuck();
                }
            }
        })?;
        Ok(Self { threads, _watching: watching })
    }

    pub(super) fn begin(&self) -> CallGuard<'_> {
        let activity = self.threads.get_or_default();
        activity.thread.store(own_thread(), Ordering::Relaxed);
        // `Release` makes the thread id visible together with the start of the call.
        activity.call_edges.fetch_add(1, Ordering::Release);
        CallGuard(activity)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.call_edges.fetch_add(1, Ordering::Release);
    }
}

/// Whether any call has exceeded the CPU limit. `running` holds, by thread, the calls that were running at the last
/// check, with the thread's CPU time when each was first seen.
fn any_stuck(
    threads: &ThreadLocal<ThreadActivity>,
    running: &mut HashMap<u32, (u64, Duration)>,
    limit: Duration,
) -> bool {
    for activity in threads.iter() {
        let call_edges = activity.call_edges.load(Ordering::Acquire);
        let thread = activity.thread.load(Ordering::Relaxed);
        if call_edges.is_multiple_of(2) || thread == UNKNOWN {
            continue;
        }
        let Some(taken) = clock::thread_cpu(thread) else { continue };
        let (seen, since) = running.entry(thread).or_insert((call_edges, taken));
        if *seen != call_edges {
            *seen = call_edges;
            *since = taken;
        } else if taken.saturating_sub(*since) >= limit {
            return true;
        }
    }
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::mpsc::Receiver;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    fn watched() -> (Watchdog, Receiver<()>) {
        let (found_in, found) = sync_channel(1);
        (Watchdog::watch(LIMIT, move || found_in.send(()).unwrap()).unwrap(), found)
    }

    #[test]
    fn a_spinning_call_is_reported_as_stuck() {
        let (calls, found) = watched();
        let end = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let _call = calls.begin();
                while !end.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
            let reported = found.recv_timeout(Duration::from_secs(60));
            end.store(true, Ordering::Relaxed);
            reported.unwrap();
        });
    }

    #[test]
    fn many_short_calls_and_a_blocked_call_are_not_reported_as_stuck() {
        let (calls, found) = watched();
        let own_thread = clock::own_thread().unwrap();
        let enough = AtomicBool::new(false);
        let since = clock::thread_cpu(own_thread).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                let _call = calls.begin();
                while !enough.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(10));
                }
            });
            // Far more CPU time than the limit in total, but little in each call.
            while clock::thread_cpu(own_thread).unwrap() - since < LIMIT * 5 {
                drop(calls.begin());
            }
            enough.store(true, Ordering::Relaxed);
        });
        drop(calls);
        // Dropping the watchdog stops its thread, which drops the sender without having used it.
        found.recv().unwrap_err();
    }
}
