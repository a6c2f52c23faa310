//! The process of a drill that a node has started: it yields CPU and memory to the node, and exits with it.
//!
//! It is the OOM killer's first choice. It does not start, or exits, when memory is low on the machine or in its
//! container.

use std::time::Duration;

use crate::host::memory;
use crate::raft::lower_thread_priority;
use crate::recovery::{Error, Observer};
use crate::types::units::format_size;

/// A drill started by a node needs this many bytes of available memory: about 150 MiB for itself, a margin, and
/// [`MEMORY_RESERVE`].
const MEMORY_NEEDED: u64 = 320 * 1024 * 1024;

/// A drill beside a node exits once less memory than this is left, in bytes.
const MEMORY_RESERVE: u64 = 128 * 1024 * 1024;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum score, which makes this process the OOM killer's first choice.
#[cfg(target_os = "linux")]
const OOM_SCORE_ADJ: &str = "1000";

/// Makes this process yield CPU and memory to the node with process id `parent`, and exit with it. `exit` is
/// called on another thread when memory gets low.
pub(crate) fn yield_to_node(parent: u32, observer: &dyn Observer, exit: fn(Error) -> !) -> Result<(), Error> {
    #[cfg(target_os = "linux")]
    {
        let end = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
        end.map_err(|error| Error::unavailable(format!("can't arrange to exit with the parent node: {error}")))?;
        // The parent may have exited before the parent-death signal was set up.
        let now = rustix::process::getppid().map(|now| now.as_raw_nonzero().get().unsigned_abs());
        if now != Some(parent) {
            return Err(Error::unavailable("the node that started this drill has exited"));
        }
        if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
            observer.note(&format!("can't raise the OOM score of this process: {error}"));
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (parent, observer);
    if let Some(bytes) = memory::available_bytes().filter(|bytes| *bytes < MEMORY_NEEDED) {
        return Err(Error::unavailable(lacks_memory(bytes, &format!("needs {}", format_size(MEMORY_NEEDED)))));
    }
    let watching =
        std::thread::Builder::new().name("memory-watch".to_owned()).spawn(move || exit_when_memory_is_low(exit));
    watching.map_err(|error| Error::unavailable(format!("can't start a thread: {error}")))?;
    // Threads started from here on inherit the lower priority.
    lower_thread_priority();
    Ok(())
}

/// Exits before the OOM killer runs. On Kubernetes with cgroup v2, an OOM kill would also end the node in this
/// container.
fn exit_when_memory_is_low(exit: fn(Error) -> !) {
    while let Some(bytes) = memory::available_bytes() {
        if bytes < MEMORY_RESERVE {
            exit(Error::unavailable(lacks_memory(
                bytes,
                &format!("leaves {} to the node", format_size(MEMORY_RESERVE)),
            )));
        }
        std::thread::sleep(MEMORY_CHECK_INTERVAL);
    }
}

fn lacks_memory(available: u64, rule: &str) -> String {
    format!(
        "not enough memory: {} is available, and a drill on a node {rule}; raise the node's memory limit, or run the \
         drill on another machine. It will run again at its next scheduled time",
        format_size(available)
    )
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::recovery::ProgressCounter;

    struct Silent;

    impl Observer for Silent {
        fn note(&self, _: &str) {}

        fn progress(&self, _: &'static str, _: u64) -> ProgressCounter {
            Box::new(|_| ())
        }
    }

    #[test]
    fn a_drill_fails_if_its_parent_node_has_already_exited() {
        let error = yield_to_node(u32::MAX, &Silent, |error| panic!("{error}")).unwrap_err();
        assert!(error.to_string().contains("has exited"), "{error}");
    }
}
