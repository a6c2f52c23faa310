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
    static OWN: OnceCell<u32> = const { OnceCell::new() };
}

fn own() -> u32 {
    OWN.with(|own| *own.get_or_init(|| clock::own_thread().unwrap_or(UNKNOWN)))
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
    /// Dropped, it ends the thread.
    _watching: SyncSender<()>,
}

/// A call is under way until this is dropped.
#[must_use]
pub(super) struct CallGuard<'a>(&'a ThreadActivity);

impl Watchdog {
    /// Starts to watch. `found` is called once at most, on a thread of its own, with the call still under way.
    pub(super) fn watch(limit: Duration, found: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let threads = Arc::new(ThreadLocal::new());
        let (watching, end) = sync_channel::<()>(0);
        let watched = Arc::clone(&threads);
        thread::Builder::new().name("sled-watch".to_owned()).spawn(move || {
            let mut running = HashMap::new();
            while end.recv_timeout(CHECK_INTERVAL.min(limit)) == Err(RecvTimeoutError::Timeout) {
                if any_stuck(&watched, &mut running, limit) {
                    return found();
                }
            }
        })?;
        Ok(Self { threads, _watching: watching })
    }

    pub(super) fn begin(&self) -> CallGuard<'_> {
        let note = self.threads.get_or_default();
        note.thread.store(own(), Ordering::Relaxed);
        // The thread is seen with the call.
        note.call_edges.fetch_add(1, Ordering::Release);
        CallGuard(note)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.call_edges.fetch_add(1, Ordering::Release);
    }
}

/// `running` holds, by thread, the calls that were running at the last check, with the thread's CPU time when each was
/// first seen.
fn any_stuck(
    threads: &ThreadLocal<ThreadActivity>,
    running: &mut HashMap<u32, (u64, Duration)>,
    limit: Duration,
) -> bool {
    for note in threads.iter() {
        let call_edges = note.call_edges.load(Ordering::Acquire);
        let thread = note.thread.load(Ordering::Relaxed);
        if call_edges.is_multiple_of(2) || thread == UNKNOWN {
            continue;
        }
        let Some(taken) = clock::thread_cpu(thread) else { continue };
        let (seen, since) = running.entry(thread).or_insert((call_edges, taken));
        if *seen != call_edges {
            (*seen, *since) = (call_edges, taken);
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
    fn a_call_that_only_takes_processor_time_is_endless() {
        let (calls, found) = watched();
        let end = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let _call = calls.begin();
                while !end.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
            let told = found.recv_timeout(Duration::from_secs(60));
            end.store(true, Ordering::Relaxed);
            told.unwrap();
        });
    }

    #[test]
    fn many_calls_and_one_that_waits_are_not() {
        let (calls, found) = watched();
        let own = clock::own_thread().unwrap();
        let (enough, since) = (AtomicBool::new(false), clock::thread_cpu(own).unwrap());
        thread::scope(|scope| {
            scope.spawn(|| {
                let _call = calls.begin();
                while !enough.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(10));
                }
            });
            // Far more than the limit in all, and little in each.
            while clock::thread_cpu(own).unwrap() - since < LIMIT * 5 {
                drop(calls.begin());
            }
            enough.store(true, Ordering::Relaxed);
        });
        drop(calls);
        // The thread ends with what it watched, and with it the other side of this.
        found.recv().unwrap_err();
    }
}
