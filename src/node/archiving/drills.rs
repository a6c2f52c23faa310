//! Scheduled restore drills: restore a point of the archive, start it and read from it, if this node can decrypt the
//! archive.
//!
//! Each drill runs this program's `backup drill` as a child process, at low priority, on loopback, in a temporary
//! directory. That command (`cli`) checks for free disk space first. It stores its report next to the archive, where
//! the next archiving node finds it too.
//!
//! Only the archiving node runs drills, one at a time. A drill ends within [`TIME_MAX`], when the node stops, or when
//! another node starts archiving. No secret is passed on the command line or in a file. Archiving never waits for the
//! process to exit or for its directory to be removed. A drill that was due while no node was running waits for its
//! next scheduled time.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::context::ArchiverContext;
use super::target::{self, BackupTarget};
use crate::backup::format::layout::cluster_name;
use crate::backup::format::report::{self, ReportKind, ReportSummary};
use crate::backup::maintain::schedule::Schedule;
use crate::backup::settings::TargetSettings;
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::target::Options;
use crate::clock;
use crate::latest_value;
use crate::types::units::format_duration;
use crate::types::{ClusterId, WallTime};

/// How long a drill may take: a state of a terabyte at 50 MB/s.
const TIME_MAX: Duration = Duration::from_hours(6);

/// How often the schedule is checked. The clock may be set, and another machine may have run a drill.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

/// How often the node checks whether the drill process has exited.
const WAIT_EVERY: Duration = Duration::from_millis(250);

/// How much of the end of a failed drill's standard error is read, in bytes.
const STDERR_BYTES_MAX: u64 = 2_048;

/// The scratch directory of drills, next to that of verifications.
const FOLDER: &str = crate::host::data_files::DRILL.name;

/// The exit code of a drill whose restored state failed the integrity check. It is not a failure of this node.
const EXIT_INTEGRITY: i32 = 4;

/// The settings that a node passes to its drill process. They are sent as JSON on standard input, because arguments and
/// files could expose the credentials.
#[derive(Serialize, Deserialize)]
pub struct DrillSettings {
    /// The options of the store, including credentials.
    pub options: Options,
    /// The download limit in bytes per second; `None` is unlimited.
    pub bandwidth: Option<u64>,
    /// The process id of the node.
    pub parent: u32,
}

impl DrillSettings {
    /// Parses the settings from JSON.
    ///
    /// # Errors
    /// The input is malformed. The message never quotes it, because it may contain secrets.
    pub fn read(input: impl io::Read) -> Result<Self, String> {
        serde_json::from_reader(input).map_err(|_| {
            "standard input does not contain the drill settings that a node sends; omit --by-node".to_owned()
        })
    }
}

/// Runs a target's scheduled drills while this node archives to it. All targets share `slot`. Cancel-safe: a running
/// drill is killed, and its files are removed in the background.
pub(super) async fn run(
    target: &BackupTarget,
    context: &ArchiverContext,
    mut active: latest_value::Receiver<bool>,
    slot: &Arc<Semaphore>,
    repository: &Repository,
) {
    let Some(schedule) = &target.settings.drill else { return std::future::pending().await };
    let mut last = clock::wall();
    loop {
        tokio::time::sleep(pause(schedule, last, clock::wall())).await;
        if active.wait_for(|active| *active).await.is_err() {
            return;
        }
        if clock::is_future(last) {
            last = clock::wall();
        }
        let is_due = |last| schedule.next_after(last).is_some_and(|due| due <= clock::wall());
        if !is_due(last) {
            continue;
        }
        // A drill on another machine or by the previous archiving node counts, even if it failed. Read the store,
        // because the peers' statuses may be older.
        match last_drill_time(repository, context.cluster).await {
            Ok(last_drill_time) => last = last.max(last_drill_time),
            Err(error) => {
                tracing::debug!(backup = target.settings.name, %error, "cannot determine the time of the last restore drill");
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        }
        let Ok(slot) = Arc::clone(slot).acquire_owned().await else { return };
        if !is_due(last) || !*active.borrow() {
            continue;
        }
        let now = clock::wall();
        let result = tokio::select! {
            biased;
            result = drill(&target.settings, context, slot) => result,
            // The new archiving node runs the drill.
            _ = active.wait_for(|active| !*active) => {
                tracing::info!(backup = target.settings.name, "restore drill cancelled: another node archives now");
                continue;
            }
        };
        last = now;
        match &result {
            Ok(()) => {
                tracing::info!(backup = target.settings.name, "restore drill finished; the result is in its report");
            }
            Err(error) => tracing::warn!(backup = target.settings.name, %error, "restore drill could not run"),
        }
        target.set_drill_failure(result.err());
    }
}

/// When the last drill of an archive ended, on any machine and with any result; zero if there was none.
async fn last_drill_time(repository: &Repository, cluster: ClusterId) -> Result<WallTime, StoreError> {
    let summaries = report::list_corrected(repository, cluster).await?;
    Ok(summaries
        .iter()
        .filter(|summary| summary.kind == ReportKind::Drill)
        .filter_map(ReportSummary::known_time)
        .max()
        .unwrap_or_default())
}

/// How long to sleep before the schedule is checked again.
fn pause(schedule: &Schedule, last: WallTime, now: WallTime) -> Duration {
    let due = schedule
        .next_after(last)
        .map_or(POLL_INTERVAL, |due| Duration::from_millis(due.get().saturating_sub(now.get())));
    due.clamp(WAIT_EVERY, POLL_INTERVAL)
}

/// Runs one drill.
///
/// # Errors
/// The drill could not run to its end, so it says nothing about the archive.
async fn drill(settings: &TargetSettings, context: &ArchiverContext, slot: OwnedSemaphorePermit) -> Result<(), String> {
    let options = target::options(settings).await?;
    let drill_settings = DrillSettings { options, bandwidth: settings.bandwidth, parent: std::process::id() };
    let command = command(settings, context).map_err(|error| format!("cannot find the quorate executable: {error}"))?;
    let result = tokio::time::timeout(TIME_MAX, supervise(command, drill_settings, folder(context), slot)).await;
    result.map_err(|_| format!("the drill did not finish within {}", format_duration(TIME_MAX)))?
}

/// The scratch directory of drills.
pub(super) fn folder(context: &ArchiverContext) -> PathBuf {
    context.scratch.with_file_name(FOLDER)
}

/// Removes the files of a drill.
pub(super) fn clear(folder: &Path) {
    if let Some(error) = std::fs::remove_dir_all(folder).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(%error, folder = %folder.display(), "cannot remove the drill directory");
    }
}

fn command(settings: &TargetSettings, context: &ArchiverContext) -> io::Result<Command> {
    // This path is the running program even if its file has been replaced.
    let own = PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if own.exists() { own } else { std::env::current_exe()? });
    command.args(["backup", "drill", &settings.url, "--cluster", &cluster_name(context.cluster)]);
    command.args(["--by-node", &context.name, "--output", "json"]).arg("--scratch").arg(folder(context));
    if let Some(file) = settings.care.identity_file.as_ref().filter(|_| !settings.recipients.is_empty()) {
        command.arg("--identity").arg(file);
    }
    // The child process must not inherit this node's settings.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
        command.env_remove(name);
    }
    command.env_remove(crate::host::NOTIFY_SOCKET);
    Ok(command)
}

/// Runs the process until it exits or this future is dropped. A blocking thread does the work, because the process may
/// hang on a disk and its directory may be large. `slot` is released once both are gone.
async fn supervise(
    command: Command,
    drill_settings: DrillSettings,
    folder: PathBuf,
    slot: OwnedSemaphorePermit,
) -> Result<(), String> {
    let (_cancel_on_drop, cancelled) = mpsc::sync_channel(0);
    let result = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        let result = start_process(command, &drill_settings, &folder)
            .and_then(|(child, stderr)| wait_for_exit(child, stderr, &cancelled));
        clear(&folder);
        result
    });
    result.await.map_err(|error| error.to_string())?
}

/// Starts the process, and returns it with the file that receives its standard error.
fn start_process(mut command: Command, drill_settings: &DrillSettings, folder: &Path) -> Result<(Child, File), String> {
    let stderr = std::fs::create_dir_all(folder).and_then(|()| tempfile::tempfile_in(folder));
    let stderr = stderr.map_err(|error| format!("cannot create {}: {error}", folder.display()))?;
    let child =
        stderr.try_clone().and_then(|same| command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(same).spawn());
    let mut child = child.map_err(|error| format!("cannot start the drill process: {error}"))?;
    if let Some(input) = child.stdin.take() {
        // If this fails, the process exits and reports the reason.
        let _ = serde_json::to_writer(input, drill_settings);
    }
    Ok((child, stderr))
}

/// Waits for the process to exit. Kills it once the sender of `cancelled` is dropped.
fn wait_for_exit(mut child: Child, stderr: File, cancelled: &Receiver<()>) -> Result<(), String> {
    while matches!(child.try_wait(), Ok(None)) && cancelled.recv_timeout(WAIT_EVERY) == Err(RecvTimeoutError::Timeout) {
    }
    let status = child.kill().and_then(|()| child.wait()).map_err(|error| error.to_string())?;
    match status.code() {
        Some(0 | EXIT_INTEGRITY) => Ok(()),
        _ => Err(format!("{} ({status})", last_error_line(stderr))),
    }
}

fn last_error_line(mut stderr: File) -> String {
    let mut text = Vec::new();
    let length = stderr.metadata().map_or(0, |meta| meta.len());
    let _ = stderr
        .seek(SeekFrom::Start(length.saturating_sub(STDERR_BYTES_MAX)))
        .and_then(|_| stderr.read_to_end(&mut text));
    let text = String::from_utf8_lossy(&text);
    let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("the drill process printed no error");
    last.trim_start_matches("error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::store::target;

    const MINUTE: u64 = 60_000;

    #[test]
    fn the_scheduler_sleeps_no_longer_than_until_the_next_restore_drill_is_due() {
        let schedule: Schedule = "*/10 * * * *".parse().unwrap();
        let at = |minutes: u64| WallTime::new(minutes * MINUTE);
        assert_eq!(pause(&schedule, at(1), at(2)), POLL_INTERVAL, "clocks may be set");
        assert_eq!(pause(&schedule, at(1), WallTime::new(10 * MINUTE - 5_000)), Duration::from_secs(5));
        assert_eq!(pause(&schedule, at(1), at(11)), WAIT_EVERY);
    }

    /// A drill whose process is a script.
    async fn scripted(script: &str, slots: &Arc<Semaphore>, folder: &Path) -> Result<(), String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(folder);
        let drill_settings = DrillSettings { options: Options::new(), bandwidth: None, parent: 3 };
        supervise(command, drill_settings, folder.to_owned(), Arc::clone(slots).acquire_owned().await.unwrap()).await
    }

    #[tokio::test]
    async fn a_failed_drill_process_returns_its_last_stderr_line_unless_it_found_a_corrupt_archive() {
        let slots = Arc::new(Semaphore::new(1));
        let folder = tempfile::tempdir().unwrap();
        let end = async |script: &str| scripted(script, &slots, folder.path()).await;
        assert_eq!(end("exit 0").await, Ok(()));
        assert_eq!(end("echo 'error: damaged' >&2; exit 4").await, Ok(()));
        let error = end("echo first >&2; echo 'error: no room on the disk' >&2; exit 2").await.unwrap_err();
        assert!(error.starts_with("no room on the disk (") && error.contains('2'), "{error}");
        assert!(end("kill -9 $$").await.unwrap_err().starts_with("the drill process printed no error"));
    }

    #[tokio::test]
    async fn a_cancelled_drill_is_killed_and_cleaned_up_before_the_next_starts() {
        let slots = Arc::new(Semaphore::new(1));
        let folder = tempfile::tempdir().unwrap();
        let begun = async {
            loop {
                let text = tokio::fs::read_to_string(folder.path().join("pid")).await.unwrap_or_default();
                if let Ok(pid) = text.trim().parse() {
                    return rustix::process::Pid::from_raw(pid).unwrap();
                }
            }
        };
        let pid = tokio::select! {
            biased;
            result = scripted("echo $$ >pid; exec sleep 600", &slots, folder.path()) => panic!("{result:?}"),
            pid = begun => pid,
        };
        let _next = tokio::time::timeout(Duration::from_secs(60), slots.acquire()).await.unwrap();
        assert!(rustix::process::test_kill_process(pid).is_err() && !folder.path().exists());
    }

    #[test]
    fn drill_settings_round_trip_and_errors_do_not_quote_the_input() {
        let options = Options::from([("google_service_account_key".into(), "{\n\"private_key\": \"a'b\"\n}\n".into())]);
        let drill_settings = DrillSettings { options: options.clone(), bandwidth: Some(7), parent: 3 };
        let read = DrillSettings::read(&serde_json::to_vec(&drill_settings).unwrap()[..]).unwrap();
        assert_eq!((read.options, read.bandwidth, read.parent), (options, Some(7), 3));
        for malformed in ["", "{\"options\": \"hunter2\"}", "token='hunter2'\n"] {
            let error = DrillSettings::read(malformed.as_bytes()).err().unwrap();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_failed_drill_counts_as_the_last_drill() {
        let folder = tempfile::tempdir().unwrap();
        let store = target::open(&format!("file://{}", folder.path().display()), &Options::new()).unwrap();
        let cluster = ClusterId::new(7);
        assert_eq!(last_drill_time(&store, cluster).await.unwrap(), WallTime::ZERO);
        for (kind, passed, at) in
            [(ReportKind::Drill, true, 5), (ReportKind::Drill, false, 8), (ReportKind::Verify, true, 9)]
        {
            let at = WallTime::new(at);
            report::write(&store, cluster, &report::StoredReport::new(kind, "n1", passed, at, at)).await.unwrap();
        }
        assert_eq!(last_drill_time(&store, cluster).await.unwrap(), WallTime::new(8));
    }
}
