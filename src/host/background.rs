//! Runs background work on dedicated threads with a lower CPU priority than the serving threads.
//!
//! A panic is returned to the caller as an error. Disk I/O is not prioritized, because no mechanism for that works
//! everywhere.

use std::io;

use crate::host;

/// The nice increment of background threads. It gives them about a third of a request thread's CPU weight. With 10 (a
/// tenth of the weight), a rebuild that shared two cores with a compiler took 16 s instead of 3 s.
const BACKGROUND_NICE: i32 = 5;

/// The highest nice value, which is the lowest priority.
const NICE_MAX: i32 = 19;

/// Permanently lowers the priority of the calling thread. For checkpoints with 64 and 256 writers on two cores, a nice
/// increment of 10 cut p99 latency by a fifth and raised write throughput by 4 %.
pub fn lower_thread_priority() {
    // Only Linux sets the priority per thread. Elsewhere this would slow down the whole process.
    if !cfg!(target_os = "linux") {
        return;
    }
    let nicer = rustix::process::getpriority_process(None).map(|nice| (nice + BACKGROUND_NICE).min(NICE_MAX));
    if let Err(error) = nicer.and_then(|nice| rustix::process::setpriority_process(None, nice)) {
        tracing::debug!(%error, "can't lower the priority of a background thread");
    }
}

/// Runs blocking work to completion on a low-priority thread, even if the caller is cancelled.
///
/// # Errors
/// The thread can't be spawned, or the work panicked.
pub(crate) async fn run<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if host::is_simulated() {
        return Ok(host::blocking(work).await?);
    }
    let thread = std::thread::Builder::new().name(name.into());
    // A thread of Tokio's blocking pool joins it, so that the runtime does not shut down before the work is done.
    let waiting = tokio::task::spawn_blocking(move || {
        let thread = thread.spawn(|| {
            lower_thread_priority();
            work()
        })?;
        thread.join().map_err(|_| io::Error::other(format!("{name} panicked; see the message above")))
    });
    waiting.await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_runs_on_a_thread_with_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let here = nice();
        let there = run("test", nice).await.unwrap();
        if cfg!(target_os = "linux") {
            assert_eq!((there, nice()), ((here + BACKGROUND_NICE).min(NICE_MAX), here));
        }
    }

    #[tokio::test]
    async fn a_panic_is_returned_to_the_caller_as_an_error() {
        let error = run("the work", || -> () { panic!("on purpose") }).await.unwrap_err();
        assert!(error.to_string().starts_with("the work panicked"), "{error}");
    }
}
