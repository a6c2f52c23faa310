//! The thread that opens sled. It has a limit on CPU time but none on disk waits, and it can't spawn processes.
//!
//! sled runs `sync` before it recovers, so that it builds on nothing that a killed process left only in the page cache.
//! No setting turns that off, but sled continues if the program can't be started. So a seccomp filter on this thread
//! denies `execve`, and [`sync_files`] syncs the store alone. Where there is no such filter, sled runs `sync`.

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use super::panic_text;
use crate::clock;

/// The interval between checks of the thread's CPU time.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A slow opening is logged once per this many checks, which is a minute.
const CHECKS_PER_WARNING: u64 = 600;

/// Why the thread returned no result.
#[derive(Debug)]
pub(super) enum Failure {
    NoThread(io::Error),
    /// The thread panicked with this message.
    Panicked(String),
    /// The thread has used up its CPU time without progress, and is still running.
    Stuck,
}

#[derive(Default)]
struct Progress {
    /// The system's id of the thread; zero while it is unknown.
    thread: AtomicU32,
    has_advanced: AtomicBool,
}

/// Runs `work` on a new thread, and passes it a callback to report progress. Fails if the thread uses `cpu_max` of CPU
/// time without progress. Without `/proc`, there is no limit.
pub(super) fn run<T: Send + 'static>(
    cpu_max: Duration,
    work: impl FnOnce(&dyn Fn()) -> T + Send + 'static,
) -> Result<T, Failure> {
    let (result_in, result_out) = sync_channel(1);
    let progress = Arc::new(Progress::default());
    let own = Arc::clone(&progress);
    let open = move || {
        own.thread.store(clock::own_thread().unwrap_or_default(), Ordering::Relaxed);
        let result = catch_unwind(AssertUnwindSafe(|| work(&|| own.has_advanced.store(true, Ordering::Relaxed))));
        // If the receiver has stopped waiting, the result is dropped here.
        let _ = result_in.send(result.map_err(|panic| Failure::Panicked(panic_text(&*panic))));
    };
    std::thread::Builder::new().name("sled-open".to_owned()).spawn(open).map_err(Failure::NoThread)?;
    let mut since = Duration::ZERO;
    let mut checks = 0_u64;
    loop {
        match result_out.recv_timeout(CHECK_INTERVAL) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => return Err(Failure::Panicked("no message".to_owned())),
            Err(RecvTimeoutError::Timeout) => checks += 1,
        }
        if checks.is_multiple_of(CHECKS_PER_WARNING) {
            tracing::warn!(minutes = checks / CHECKS_PER_WARNING, "the state store is still opening; check the disk");
        }
        let Some(used) = clock::thread_cpu(progress.thread.load(Ordering::Relaxed)) else { continue };
        if progress.has_advanced.swap(false, Ordering::Relaxed) {
            since = used;
        } else if used.saturating_sub(since) > cpu_max {
            return Err(Failure::Stuck);
        }
    }
}

/// Runs `work`. From then on, this thread and the threads that it starts can't run programs, if the system can enforce
/// that.
pub(super) fn without_programs<T>(work: impl FnOnce() -> T) -> T {
    // Start rayon's global pool first, so that its threads don't inherit the seccomp filter. A program that embeds a
    // node may use that pool too.
    rayon_core::current_num_threads();
    match deny_execve() {
        // Suppress sled's warning that it could not run `sync`. sled returns all errors that matter.
        Ok(()) => tracing::dispatcher::with_default(&tracing::Dispatch::none(), work),
        Err(error) => {
            tracing::debug!(%error, "can't install a seccomp filter; opening the state store syncs all file systems");
            work()
        }
    }
}

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
fn deny_execve() -> Result<(), Box<dyn std::error::Error>> {
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

    let calls = [(libc::SYS_execve, Vec::new())];
    let denied = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    let filter = SeccompFilter::new(calls.into(), SeccompAction::Allow, denied, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
fn deny_execve() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Syncs a directory, and all below it except empty files.
pub(super) fn sync_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            sync_files(&entry.path())?;
        } else if metadata.is_file() && metadata.len() > 0 {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(directory)?.sync_all()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const CPU_MAX: Duration = Duration::from_millis(50);

    #[test]
    fn opening_sled_is_not_reported_as_stuck_while_it_blocks_or_makes_progress() {
        run(CPU_MAX, |_| std::thread::sleep(CHECK_INTERVAL * 3)).unwrap();
        let busy = |note_progress: &dyn Fn()| {
            let own = clock::own_thread().unwrap();
            while clock::thread_cpu(own).unwrap() < CHECK_INTERVAL * 3 {
                note_progress();
            }
        };
        run(CPU_MAX, busy).unwrap();
    }

    #[test]
    fn opening_sled_is_reported_as_stuck_if_it_busy_loops() {
        let end = Arc::new(AtomicBool::new(false));
        let ended = Arc::clone(&end);
        let outcome = run(CPU_MAX, move |_| {
            while !ended.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
        end.store(true, Ordering::Relaxed);
        assert!(matches!(outcome, Err(Failure::Stuck)), "{outcome:?}");
    }

    #[test]
    fn spawning_processes_is_blocked_only_on_the_thread_that_opens_sled() {
        let runs = || std::process::Command::new("true").status().is_ok_and(|status| status.success());
        let outcome = run(Duration::MAX, move |_| without_programs(|| (runs(), rayon_core::join(runs, runs))));
        assert_eq!((outcome.unwrap(), runs()), ((false, (true, true)), true));
    }
}
