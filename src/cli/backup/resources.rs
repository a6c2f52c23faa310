//! Disk and memory checks for a drill.
//!
//! A drill that would not fit on the disk is rejected before any download. A drill that a node started leaves a tenth
//! of the disk free, is the OOM killer's first choice, and exits with the node. It does not start, or exits, when
//! memory is low on the machine or in its container. Concurrent writers to the disk are not considered.

use std::path::Path;
use std::time::Duration;

use crate::cli::Failure;
use crate::cli::failure::{self, Exit};
use crate::cli::support::fields::size;
use crate::host::memory;
use crate::raft::lower_thread_priority;

/// A drill needs this multiple of the unpacked size: for the download, the rebuilt state, and its snapshot.
const COPIES: u64 = 3;

/// The disk space for logs and for an empty node, in bytes.
const OVERHEAD_BYTES: u64 = 64 * 1024 * 1024;

/// A drill started by a node leaves at least `disk size / DISK_RESERVE_DIVISOR` free.
const DISK_RESERVE_DIVISOR: u64 = 10;

/// A drill started by a node needs this many bytes of available memory: about 150 MiB for itself, a margin, and
/// [`MEMORY_RESERVE`].
const MEMORY_NEEDED: u64 = 320 * 1024 * 1024;

/// A drill beside a node exits once less memory than this is left, in bytes.
const MEMORY_RESERVE: u64 = 128 * 1024 * 1024;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum score, which makes this process the OOM killer's first choice.
#[cfg(target_os = "linux")]
const OOM_SCORE_ADJ: &str = "1000";

/// Fails if there is not enough free disk space for a drill whose objects unpack to `plain_bytes`.
pub(super) fn check(folder: &Path, plain_bytes: u64, by_node: bool) -> Result<(), Failure> {
    let disk = rustix::fs::statvfs(folder).map_err(|error| {
        Failure::usage(format!("can't determine the free disk space of {}: {error}", folder.display()))
    })?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let reserve = if by_node { bytes(disk.f_blocks) / DISK_RESERVE_DIVISOR } else { 0 };
    match check_space(plain_bytes, bytes(disk.f_bavail), reserve) {
        Ok(()) => Ok(()),
        Err(lacking) => Err(Failure::unavailable(format!(
            "not enough disk space for a drill in {}: {} more is needed; free some space, or choose another directory with \
             --scratch",
            folder.display(),
            size(lacking)
        ))),
    }
}

/// Fails with the number of missing bytes if `available` is too small.
fn check_space(plain_bytes: u64, available: u64, reserve: u64) -> Result<(), u64> {
    let needed = plain_bytes.saturating_mul(COPIES).saturating_add(OVERHEAD_BYTES).saturating_add(reserve);
    match needed.saturating_sub(available) {
        0 => Ok(()),
        lacking => Err(lacking),
    }
}

/// Makes this process yield CPU and memory to the node with process id `parent`, and exit with it.
pub(super) fn yield_to_node(parent: u32) -> Result<(), Failure> {
    #[cfg(target_os = "linux")]
    {
        let end = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
        end.map_err(|error| Failure::unavailable(format!("can't arrange to exit with the parent node: {error}")))?;
        // The parent may have exited before the parent-death signal was set up.
        let now = rustix::process::getppid().map(|now| now.as_raw_nonzero().get().unsigned_abs());
        if now != Some(parent) {
            return Err(Failure::unavailable("the node that started this drill has exited"));
        }
        if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
            failure::note(&format!("can't raise the OOM score of this process: {error}"));
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = parent;
    if let Some(bytes) = memory::available_bytes().filter(|bytes| *bytes < MEMORY_NEEDED) {
        return Err(Failure::unavailable(lacks_memory(bytes, &format!("needs {}", size(MEMORY_NEEDED)))));
    }
    let watching = std::thread::Builder::new().name("memory-watch".to_owned()).spawn(exit_when_memory_is_low);
    watching.map_err(|error| Failure::unavailable(format!("can't start a thread: {error}")))?;
    // Threads started from here on inherit the lower priority.
    lower_thread_priority();
    Ok(())
}

/// Exits before the OOM killer runs. On Kubernetes with cgroup v2, an OOM kill would also end the node in this
/// container.
#[expect(clippy::exit, reason = "other threads would go on allocating; the node removes the drill's folder")]
fn exit_when_memory_is_low() {
    while let Some(bytes) = memory::available_bytes() {
        if bytes < MEMORY_RESERVE {
            failure::note(&lacks_memory(bytes, &format!("leaves {} to the node", size(MEMORY_RESERVE))));
            std::process::exit(Exit::Unavailable as i32);
        }
        std::thread::sleep(MEMORY_CHECK_INTERVAL);
    }
}

fn lacks_memory(available: u64, rule: &str) -> String {
    format!(
        "not enough memory: {} is available, and a drill on a node {rule}; raise the node's memory limit, or run the \
         drill on another machine. It will run again at its next scheduled time",
        size(available)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_drill_fails_if_its_parent_node_has_already_exited() {
        let error = yield_to_node(u32::MAX).unwrap_err();
        assert!(error.to_string().contains("has exited"), "{error}");
    }

    #[test]
    fn a_drill_needs_disk_space_for_three_copies_of_the_data_plus_a_reserve() {
        const MIB: u64 = 1024 * 1024;
        assert_eq!(check_space(10 * MIB, 94 * MIB, 0), Ok(()));
        assert_eq!(check_space(10 * MIB, 93 * MIB, 0), Err(MIB));
        assert_eq!(check_space(10 * MIB, 94 * MIB, 6 * MIB), Err(6 * MIB));
        assert!(check_space(u64::MAX, u64::MAX - 1, 0).is_err());
    }
}
