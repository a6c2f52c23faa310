//! Stops the command of `lock` if `lock` itself dies, as by SIGKILL. Nothing renews the lease after that.
//!
//! The watchdog is a shell that reads a pipe from `lock`, so it notices every kind of death on every system. It has its
//! own process group and another name, so that `kill -9 %1` and `killall -9 quorate` miss it. At the end of its input
//! it runs [`EndJob`].
//!
//! The command's orphans have no common ancestor by then, so they are found by a variable that they have inherited.

use std::collections::HashSet;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::processes::{self, Process};
use super::signals::shell;
use crate::{clock, host};

/// Marks the processes of one job.
const JOB_VARIABLE: &str = "QUORATE_LOCK_JOB";

/// Each line of input has the arguments `GRACE_MS [PID]`, and the last one counts. If the program can no longer be run,
/// at least the command is killed.
const WATCHDOG_SCRIPT: &str = "trap '' TERM INT HUP QUIT; grace=0 pid=; \
    while read -r first second; do grace=$first pid=$second; done; \
    \"$program\" lease end-job \"$0\" \"$grace\" $pid || kill -KILL $pid";

/// How often the remaining processes are listed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running watchdog. Unless it is dismissed, dropping it stops the job.
pub(super) struct Watchdog {
    shell: Child,
    last_line: String,
}

impl Watchdog {
    /// Starts the watchdog for a command that has not started yet, so that the command never runs without one.
    pub(super) fn spawn(command: &mut Command, grace: Duration) -> std::io::Result<Self> {
        let job = format!("{:016x}", host::random());
        command.env(JOB_VARIABLE, &job);
        let mut shell = shell(WATCHDOG_SCRIPT);
        shell.arg(job).env("program", std::env::current_exe().unwrap_or_default());
        let mut watchdog =
            Self { shell: shell.stdin(Stdio::piped()).process_group(0).spawn()?, last_line: String::new() };
        watchdog.update(grace, None);
        Ok(watchdog)
    }

    /// Sends the time between SIGTERM and SIGKILL, and the command's pid while no other process can have it.
    pub(super) fn update(&mut self, grace: Duration, command: Option<Pid>) {
        let line = format!("{} {}\n", grace.as_millis(), command.map(|pid| pid.to_string()).unwrap_or_default());
        if let Some(input) = self.shell.stdin.as_mut().filter(|_| line != self.last_line) {
            // The write fails only if the watchdog was killed.
            let _ = input.write_all(line.as_bytes());
            self.last_line = line;
        }
    }

    /// Ends the watchdog, and leaves the job's background processes running.
    pub(super) fn dismiss(mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

/// Stop the command of a 'quorate lock' that was killed
#[derive(Debug, clap::Args)]
#[command(hide = true)]
pub(in crate::cli) struct EndJob {
    /// The command's QUORATE_LOCK_JOB
    job: String,
    /// Milliseconds between SIGTERM and SIGKILL
    grace_ms: u64,
    /// The command's process id
    #[arg(value_parser = clap::value_parser!(i32).range(2..))]
    pid: Option<i32>,
}

impl EndJob {
    /// Returns once no process is left that this user can signal.
    pub(in crate::cli) async fn run(self) {
        let kill_at = clock::now() + Duration::from_millis(self.grace_ms);
        let marker = format!("{JOB_VARIABLE}={}", self.job);
        let mut known: HashSet<Pid> = self.pid.and_then(Pid::from_raw).into_iter().collect();
        let mut is_first = true;
        let mut was_empty = false;
        loop {
            let mut all = list(&marker);
            if all.is_empty() {
                // Nothing lists processes here, so only the command itself is known.
                all.extend(known.iter().map(|&pid| Candidate {
                    pid,
                    parent: None,
                    is_zombie: false,
                    has_marker: false,
                }));
            }
            let job = members(&all, &known);
            let must_kill = clock::now() >= kill_at;
            let mut is_running = false;
            for process in &job {
                // Processes that start after the SIGTERM are doing the cleanup, and may finish within the grace period.
                let signalled = match (must_kill, is_first) {
                    (true, _) => kill_process(process.pid, Signal::KILL),
                    // A suspended process handles no signal.
                    (false, true) => {
                        kill_process(process.pid, Signal::TERM).and(kill_process(process.pid, Signal::CONT))
                    }
                    (false, false) => rustix::process::test_kill_process(process.pid),
                };
                is_running |= signalled.is_ok() && !process.is_zombie;
            }
            // Listing processes is not atomic: it misses a child whose parent exits meanwhile.
            if !is_running && was_empty {
                return;
            }
            was_empty = !is_running;
            is_first = false;
            known = job.iter().map(|process| process.pid).collect();
            let next = clock::now() + POLL_INTERVAL;
            tokio::time::sleep_until(if must_kill { next } else { next.min(kill_at) }).await;
        }
    }
}

/// A process of the machine.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    pid: Pid,
    parent: Option<Pid>,
    is_zombie: bool,
    has_marker: bool,
}

/// All processes, from `/proc` or else from the `ps` of macOS.
fn list(marker: &str) -> Vec<Candidate> {
    if Process::current().is_none() {
        let listing = Command::new("/bin/ps").args(["-AEww", "-o", "pid=,ppid=,state=,command="]).output();
        return parse_ps(&String::from_utf8_lossy(&listing.map(|output| output.stdout).unwrap_or_default()), marker);
    }
    let candidate = |process: Process| Candidate {
        pid: process.pid,
        parent: Pid::from_raw(process.parent),
        is_zombie: process.is_zombie,
        has_marker: process.has_variable(marker),
    };
    processes::all().map(candidate).collect()
}

/// Parses lines of a pid, its parent, its state, and its arguments with its environment.
fn parse_ps(listing: &str, marker: &str) -> Vec<Candidate> {
    let parse = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let mut pid = || words.next()?.parse::<i32>().ok().filter(|pid| *pid >= 0).map(Pid::from_raw);
        Some(Candidate {
            pid: pid()??,
            parent: pid()?,
            is_zombie: words.next()?.starts_with('Z'),
            has_marker: words.any(|word| word == marker),
        })
    };
    listing.lines().filter_map(parse).collect()
}

/// The processes that are `known` or marked, and their descendants. Parents come first, so that a shell script gets a
/// signal before its child exits, and does not run its next line.
fn members(all: &[Candidate], known: &HashSet<Pid>) -> Vec<Candidate> {
    let is_member = |process: &&Candidate| process.has_marker || known.contains(&process.pid);
    let pids: HashSet<Pid> = all.iter().filter(is_member).map(|process| process.pid).collect();
    let is_root = |process: &&Candidate| process.parent.is_none_or(|parent| !pids.contains(&parent));
    let mut found: Vec<Candidate> = all.iter().filter(is_member).filter(is_root).copied().collect();
    let mut seen: HashSet<Pid> = found.iter().map(|process| process.pid).collect();
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid) {
        found.extend(all.iter().filter(|process| process.parent == Some(parent) && seen.insert(process.pid)));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_its_command_its_marked_orphans_and_their_descendants() {
        let listing = "    1     0 Ss   /sbin/launchd\n\
                          12    20 Z    (step)\n\
                          20     1 S    sh job.sh\n\
                          30     1 S    daemon HOME=/ JOB=7\n\
                          31    30 R+   worker\n\
                          40     1 S    other JOB=77\n\
                       a line of an argument JOB=7\n";
        let job = members(&parse_ps(listing, "JOB=7"), &Pid::from_raw(20).into_iter().collect());
        let job: Vec<_> = job.iter().map(|process| (process.pid.as_raw_pid(), process.is_zombie)).collect();
        assert_eq!(job, [(20, false), (30, false), (12, true), (31, false)]);
    }
}
