//! Disk and memory checks for a drill.
//!
//! A drill that would not fit on the disk is rejected before any download. A drill that a node started leaves a tenth
//! of the disk free, is the OOM killer's first choice, and exits with the node. It does not start, or exits, when
//! memory is low on the machine or in its container. Concurrent writers to the disk are not considered.

use std::path::Path;
use std::time::Duration;

use crate::backup::plan::Plan;
use crate::cli::Failure;
use crate::cli::failure::{self, Exit};
use crate::cli::fields::size;
use crate::host::memory;
use crate::raft::lower_thread_priority;

/// What is restored takes this many times its size unpacked: as it was fetched, in the state that is built, and in the
/// snapshot of that.
const COPIES: u64 = 3;

/// The disk space for logs and for an empty node, in bytes.
const OVERHEAD_BYTES: u64 = 64 * 1024 * 1024;

/// A drill beside a node leaves one part of so many of the disk free.
const SPARED_PART: u64 = 10;

/// Beside a node a drill is begun only where so much memory is left, in bytes: more than twice what it sets aside.
const MEMORY_NEEDED: u64 = 512 * 1024 * 1024;

/// A drill beside a node exits once less memory than this is left, in bytes.
const MEMORY_SPARED: u64 = 128 * 1024 * 1024;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Of all processes this one is to be ended first where memory is short: the greatest value there is.
#[cfg(target_os = "linux")]
const OOM_SCORE_ADJ: &str = "1000";

/// Refuses a drill for which the disk has no room.
pub(super) fn check(folder: &Path, plan: &Plan, by_node: bool) -> Result<(), Failure> {
    let disk = rustix::fs::statvfs(folder).map_err(|error| {
        Failure::usage(format!("can't determine the free disk space of {}: {error}", folder.display()))
    })?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let spared = if by_node { bytes(disk.f_blocks) / SPARED_PART } else { 0 };
    match enough(plan.plain_bytes(), bytes(disk.f_bavail), spared) {
        Ok(()) => Ok(()),
        Err(lacking) => Err(Failure::unavailable(format!(
            "not enough disk space for a drill in {}: {} more is needed; free some space, or choose another directory with \
             --scratch",
            folder.display(),
            size(lacking)
        ))),
    }
}

/// By how many bytes the room is too small.
fn enough(plain_bytes: u64, available: u64, spared: u64) -> Result<(), u64> {
    let needed = plain_bytes.saturating_mul(COPIES).saturating_add(OVERHEAD_BYTES).saturating_add(spared);
    match needed.saturating_sub(available) {
        0 => Ok(()),
        lacking => Err(lacking),
    }
}

/// Has this process give way to the node that has started it, of this process id, and end with it.
pub(super) fn yield_to_node(parent: u32) -> Result<(), Failure> {
    #[cfg(target_os = "linux")]
    {
        let end = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
        end.map_err(|error| Failure::unavailable(format!("can't arrange to exit with the parent node: {error}")))?;
        // It may have ended before that was said.
        let now = rustix::process::getppid().map(|now| now.as_raw_nonzero().get().unsigned_abs());
        if now != Some(parent) {
            return Err(Failure::unavailable("the node that started this drill has exited"));
        }
        if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
            failure::note(&format!("can't raise the OOM score of this process: {error}"));
        }
    }
    if let Some(bytes) = memory::available_bytes().filter(|bytes| *bytes < MEMORY_NEEDED) {
        return Err(Failure::unavailable(lacks_memory(bytes, &format!("needs {}", size(MEMORY_NEEDED)))));
    }
    let watching = std::thread::Builder::new().name("memory-watch".to_owned()).spawn(exit_when_memory_is_low);
    watching.map_err(|error| Failure::unavailable(format!("can't start a thread: {error}")))?;
    // The threads that are begun from here on have the same priority.
    lower_thread_priority();
    Ok(())
}

/// The OOM killer must not get its turn: with cgroup v2, Kubernetes has it kill the whole container.
#[expect(clippy::exit, reason = "other threads would go on allocating; the node removes the drill's folder")]
fn exit_when_memory_is_low() {
    while let Some(bytes) = memory::available_bytes() {
        if bytes < MEMORY_SPARED {
            failure::note(&lacks_memory(bytes, &format!("leaves {} to the node", size(MEMORY_SPARED))));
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
    fn a_drill_whose_node_has_ended_before_it_could_say_so_is_not_made() {
        let error = yield_to_node(u32::MAX).unwrap_err();
        assert!(error.to_string().contains("has exited"), "{error}");
    }

    #[test]
    fn a_drill_needs_room_for_its_copies_and_leaves_what_is_spared() {
        const MIB: u64 = 1024 * 1024;
        assert_eq!(enough(10 * MIB, 94 * MIB, 0), Ok(()));
        assert_eq!(enough(10 * MIB, 93 * MIB, 0), Err(MIB));
        assert_eq!(enough(10 * MIB, 94 * MIB, 6 * MIB), Err(6 * MIB));
        assert!(enough(u64::MAX, u64::MAX - 1, 0).is_err());
    }
}
