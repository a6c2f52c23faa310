//! Restores that are interrupted by a kill, a full disk or a signal. No node starts on the partial result, and the same
//! command resumes it.
//!
//! The `disk` shim counts the file operations of one complete run, and then kills further runs at chosen counts. Which
//! step a count hits depends on thread scheduling.

#[cfg(target_os = "linux")]
use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
#[cfg(target_os = "linux")]
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cluster_process::disk::Disk;
#[cfg(target_os = "linux")]
use crate::cluster_process::disk::Fault;
use crate::cluster_process::process::{Member, PATIENCE, POLL};
use crate::cluster_process::restore::{ENTRIES, LostCluster, lost, value};
#[cfg(target_os = "linux")]
use crate::cluster_process::trace::Done;

/// SIGKILL's number.
const KILLED: i32 = 9;

/// An upper bound on the difference in bytes written between two runs of a restore.
const SPREAD: u64 = 64;

/// A node to restore into, with the disk shim.
fn destination(site: &LostCluster, name: &str) -> (Member, Disk) {
    let mut node = site.first(name);
    // The disk shim matches files by their canonical paths.
    node.dir = site.cluster.dir.path().canonicalize().unwrap().join(name);
    let disk = Disk::of(&node.dir);
    (node, disk)
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).map_or_else(|_| Vec::new(), Iterator::collect);
    let mut names: Vec<String> =
        entries.into_iter().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Returns whether the restore is complete. If it is partial, checks that `serve` refuses the directory, even with
/// flags that would bootstrap an empty one.
async fn complete_or_refused(node: &mut Member) -> bool {
    let found = names(&node.dir);
    let is_unfinished =
        |name: &String| name == "restore-stage" || name.starts_with("recovery-") && !name.ends_with(".tmp");
    if found.iter().any(is_unfinished) {
        node.initial_cluster = Some(format!("n1={}", node.peer_addr));
        let (code, refused) = node.refusal().await;
        assert!(code == Some(2) && refused.contains("was not finished"), "{found:?}: {refused}");
        node.initial_cluster = None;
        return false;
    }
    if found.iter().any(|name| name == "identity") {
        return true;
    }
    // The restore has not written anything yet.
    assert!(found.iter().all(|name| name == "LOCK"), "{found:?}");
    false
}

async fn serves(site: &LostCluster, mut node: Member) {
    node.start();
    node.ready().await;
    site.kept.check_on(&node).await;
    assert!(value(&node, ENTRIES, "second").await.is_some());
    // The node uses the restored state, and has not rebuilt it.
    assert_eq!(names(&node.dir.join("state")), ["1"]);
    node.kill();
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_killed_after_any_step_can_resume_and_no_node_starts_on_the_partial_data() {
    let site = lost().await;
    let (node, disk) = destination(&site, "whole");
    let done = site.command(&node, &[]).envs(disk.env()).stdout(Stdio::null()).status().unwrap();
    assert!(done.success());
    let steps = disk.trace().events.len() as u64;
    // Cover each of the last steps, which move the files into place.
    let counts = [1, 2, 3].into_iter().chain((1..8).map(|eighth| steps * eighth / 8)).chain(steps - 12..steps);
    let mut killed = 0;
    for count in counts {
        let (mut node, disk) = destination(&site, &format!("at-{count}"));
        disk.set(Fault::KillAfter(count));
        let mut command = site.command(&node, &[]);
        let ended = command.envs(disk.env()).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap();
        // With different thread scheduling, the run may need fewer steps.
        assert!(ended.signal() == Some(KILLED) || ended.success(), "{ended:?}");
        killed += u64::from(!ended.success());
        let complete = complete_or_refused(&mut node).await;
        match site.restore(&node, &[]) {
            Ok(report) => assert!(!complete && report["new_cluster_id"].is_u64(), "{report}"),
            Err((code, refused)) => {
                assert!(complete && code == Some(2) && refused.contains("is not empty"), "step {count}: {refused}");
            }
        }
        serves(&site, node).await;
    }
    assert!(killed >= 15, "only {killed} were killed");
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_reports_a_full_disk_and_resumes_once_there_is_space() {
    let site = lost().await;
    let (node, disk) = destination(&site, "whole");
    assert!(site.command(&node, &[]).envs(disk.env()).stdout(Stdio::null()).status().unwrap().success());
    let trace = disk.trace();
    let writes: Vec<_> = trace.events.iter().filter(|event| event.done == Done::Write).collect();
    let needed: u64 = writes.iter().map(|event| event.bytes).sum();
    assert!(needed > 50_000, "{needed} bytes");
    // Choose disk sizes that make one write fail in each phase, based on the trace of the complete run.
    let mut capacities = BTreeSet::from([0]);
    for part in ["restore-stage", "snapshots", "state", "/log/", "identity", "note.json"] {
        let at = writes.iter().position(|event| event.path.to_string_lossy().contains(part));
        let at = at.unwrap_or_else(|| panic!("nothing is written into {part}"));
        capacities.insert(writes[..at].iter().map(|event| event.bytes).sum());
    }
    // Runs differ by a few bytes, because timestamps vary in length. So aim at the middle of the last long write.
    let last =
        writes.iter().rfind(|event| event.bytes > SPREAD).expect("a write that is longer than what runs differ by");
    capacities.extend([needed / 2, needed * 3 / 4, needed - last.bytes / 2]);
    for capacity in capacities {
        let (mut node, disk) = destination(&site, &format!("room-{capacity}"));
        disk.set(Fault::FreeBytes(capacity));
        let output = site.command(&node, &[]).envs(disk.env()).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "room for {capacity} of {needed} bytes: {errors}");
        assert!(errors.contains("No space left on device"), "room for {capacity} bytes: {errors}");
        assert!(!complete_or_refused(&mut node).await);
        disk.clear(Fault::FreeBytes(capacity));
        let output = site.command(&node, &[]).envs(disk.env()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serves(&site, node).await;
    }
}

/// Reads a `/proc` file of the test process.
fn own_proc_file(file: &str) -> String {
    fs::read_to_string(format!("/proc/self/{file}")).unwrap()
}

/// A restore drill's process and its scratch directory.
struct Drill {
    child: Child,
    scratch: PathBuf,
}

impl Drill {
    fn start(site: &LostCluster, name: &str) -> Self {
        let scratch = site.cluster.dir.path().join(name);
        fs::create_dir(&scratch).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["backup", "drill", &site.url, "--no-proof", "--identity"]).arg(&site.key);
        command.arg("--scratch").arg(&scratch).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        Self { child: command.spawn().unwrap(), scratch }
    }

    /// Starts a drill as a node would, with the test process as the node.
    fn by_node(site: &LostCluster, name: &str, bytes_per_second: u64) -> Self {
        let scratch = site.cluster.dir.path().join(name);
        fs::create_dir(&scratch).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["backup", "drill", &site.url, "--by-node", "n1", "--identity"]).arg(&site.key);
        command.arg("--scratch").arg(&scratch).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let parameters = json!({"options": {}, "bandwidth": bytes_per_second, "parent": std::process::id()});
        child.stdin.take().unwrap().write_all(parameters.to_string().as_bytes()).unwrap();
        Self { child, scratch }
    }

    /// Waits until `part` exists in the drill's scratch directory.
    async fn until_there(&mut self, part: &str) {
        let deadline = Instant::now() + PATIENCE;
        let there = |scratch: &Path| {
            let folder = names(scratch).pop();
            folder.is_some_and(|folder| scratch.join(folder).join(part).exists())
        };
        while !there(&self.scratch) {
            assert!(self.child.try_wait().unwrap().is_none(), "it ended before {part} was there");
            assert!(Instant::now() < deadline, "{part} never came");
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Reads a `/proc` file of the drill's process.
    fn proc_file(&self, file: &str) -> String {
        fs::read_to_string(format!("/proc/{}/{file}", self.child.id())).unwrap()
    }
}

impl Drop for Drill {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_drill_started_by_a_node_has_low_priority_and_limited_bandwidth() {
    let site = lost().await;
    let (mut slow, mut quick) = (Drill::by_node(&site, "slow", 1), Drill::by_node(&site, "quick", 1 << 30));
    let deadline = Instant::now() + PATIENCE;
    // The nice value is field 19 of `stat`. Field 2, the process name, may contain spaces.
    let nice =
        |stat: &str| stat.rsplit_once(')').unwrap().1.split_whitespace().nth(16).unwrap().parse::<i32>().unwrap();
    // The drill must be the OOM killer's first choice, and have a lower CPU priority.
    while slow.proc_file("oom_score_adj").trim() != "1000"
        || nice(&slow.proc_file("stat")) <= nice(&own_proc_file("stat"))
    {
        assert!(slow.child.try_wait().unwrap().is_none(), "it ended");
        assert!(Instant::now() < deadline, "{} {}", slow.proc_file("oom_score_adj"), slow.proc_file("stat"));
        sleep(POLL).await;
    }
    while quick.child.try_wait().unwrap().is_none() {
        assert!(Instant::now() < deadline, "it does not end");
        sleep(POLL).await;
    }
    let errors = std::io::read_to_string(quick.child.stderr.take().unwrap()).unwrap();
    assert!(quick.child.wait().unwrap().success(), "{errors}");
    assert_eq!(names(&quick.scratch), [""; 0]);
    // At one byte per second, the drill can't even have read the manifests.
    assert!(slow.child.try_wait().unwrap().is_none(), "the drill exceeded its bandwidth limit");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_drill_that_is_interrupted_leaves_nothing_behind() {
    let site = lost().await;
    // Send the signal in each phase: at the start, while fetching, while building the state, and while serving.
    for (number, (signal, part)) in
        [("TERM", ""), ("INT", "data/restore-stage"), ("TERM", "data/recovery-1.tmp/state/1"), ("INT", "data/identity")]
            .into_iter()
            .enumerate()
    {
        let mut drill = Drill::start(&site, &format!("drill-{number}"));
        let deadline = Instant::now() + PATIENCE;
        drill.until_there(part).await;
        let pid = drill.child.id().to_string();
        let sent = std::process::Command::new("sh").args(["-c", "kill -\"$0\" \"$1\"", signal, &pid]).status().unwrap();
        assert!(sent.success());
        while drill.child.try_wait().unwrap().is_none() {
            assert!(Instant::now() < deadline, "SIG{signal} does not end it");
            sleep(POLL).await;
        }
        let status = drill.child.wait().unwrap();
        let errors = std::io::read_to_string(drill.child.stderr.take().unwrap()).unwrap();
        assert!(status.code() == Some(3) && errors.contains("interrupted"), "{part}: {errors}");
        assert_eq!(names(&drill.scratch), [""; 0], "with {part}");
    }
}
