//! Runs the command of `lock`. If the command is interrupted, all processes that it started are ended and waited for.
//!
//! A command that finishes normally may leave processes in the background, such as a server that it has started.
//!
//! The command stays in the process group of `lock`. So the terminal, Ctrl-C, Ctrl-Z, pipelines and a signal to the
//! whole group work as they do without `lock`. That group may also contain the caller and the rest of a pipeline, so
//! the command's processes are found by ancestry instead. As a child subreaper, `lock` inherits the orphans among them.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::lease::Deadlines;
use super::processes::{Process, descendants};
use super::signals::{self, GroupProbe, Signals, WakeUpTimer};
use super::watchdog::Watchdog;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::clock::{self, Instant};
use crate::latest_value::Receiver;

/// How often remaining processes are listed. Only the exit of a direct child is signalled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The exit codes with which a shell reports that a signal has killed its child.
const SIGNAL_EXIT_CODES: RangeInclusive<i32> = 129..=159;

/// How a job ended.
pub(super) enum Outcome {
    /// The command's exit code.
    Exited(i32),
    /// The job was stopped because the lease was about to expire, or the lock was lost.
    Stopped,
}

/// A running command with its descendants.
struct Job {
    command: Child,
    exit_code: Option<i32>,
    current: Option<Process>,
    /// Children that this process had before the command, such as bash's `>(tee log)`, and the watchdog.
    unrelated: Vec<Pid>,
    probe: Option<GroupProbe>,
    timer: Option<WakeUpTimer>,
    watchdog: Option<Watchdog>,
    /// The processes that have been sent SIGTERM.
    terminated: HashSet<Pid>,
    /// Whether the job was told to stop, or a signal has ended the command.
    is_interrupted: bool,
}

/// The exit code that shells report for a process that a signal has ended.
pub(super) fn exit_code_of(signal: i32) -> i32 {
    128 + signal
}

/// Runs a command within `deadlines`. Processes that outlive an interrupted command get SIGTERM, and SIGKILL after
/// `grace`.
pub(super) async fn run(
    command: Command,
    grace: Duration,
    mut deadlines: Receiver<Deadlines>,
    signals: &mut Signals,
) -> Result<Outcome, Failure> {
    let mut child_exits = signals::listen(Signal::CHILD)?;
    let mut resumes = signals::listen(Signal::CONT)?;
    // Printing that the lock is held may have blocked, or this process may have been suspended.
    if clock::now() >= deadlines.borrow().terminate_at {
        return Ok(Outcome::Stopped);
    }
    let mut job = Job::spawn(command, *deadlines.borrow())?;
    let mut exited_at = None;
    let mut armed_for = None;
    let mut is_stopped = false;
    loop {
        let lease = *deadlines.borrow_and_update();
        let now = clock::now();
        if armed_for.replace(lease) != Some(lease) {
            job.arm_timer(lease, now);
        }
        if job.has_exited()? {
            exited_at.get_or_insert(now);
        } else {
            is_stopped |= now >= lease.terminate_at;
        }
        job.is_interrupted |= now >= lease.terminate_at;
        job.update_watchdog(lease, now);
        let due = exited_at.map_or(lease, |at| lease.min(Deadlines { terminate_at: at, kill_at: at + grace }));
        let mut next = due.terminate_at;
        if now >= due.terminate_at {
            let must_kill = now >= due.kill_at;
            if !(job.is_interrupted && job.end_remaining(must_kill)) {
                job.watchdog.take().into_iter().for_each(Watchdog::dismiss);
                return Ok(job.exit_code.filter(|_| !is_stopped).map_or(Outcome::Stopped, Outcome::Exited));
            }
            next = if must_kill { now + POLL_INTERVAL } else { due.kill_at.min(now + POLL_INTERVAL) };
        }
        tokio::select! {
            signal = signals.next() => job.forward(signal),
            _ = child_exits.recv() => job.reap_orphans(),
            _ = resumes.recv() => {}
            Ok(()) = deadlines.changed() => {}
            () = tokio::time::sleep_until(next) => {}
        }
    }
}

impl Job {
    fn spawn(mut command: Command, lease: Deadlines) -> Result<Self, Failure> {
        let grace = lease.grace_at(clock::now());
        let mut watchdog = Watchdog::spawn(&mut command, grace)
            .inspect_err(|error| {
                note(&format!("if this process is killed, the command keeps running: /bin/sh: {error}"));
            })
            .ok();
        let unrelated = descendants(|_| false).iter().map(|process| process.pid).collect();
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::set_child_subreaper(Some(rustix::process::getpid())) {
            note(&format!("processes that outlive their parent can't be tracked: {error}"));
        }
        let program = command.get_program().to_string_lossy().into_owned();
        let command = command.spawn().map_err(|error| Failure::usage(format!("can't run '{program}': {error}")))?;
        watchdog.iter_mut().for_each(|watchdog| watchdog.update(grace, Some(Pid::from_child(&command))));
        Ok(Self {
            command,
            exit_code: None,
            current: Process::current(),
            unrelated,
            // Spawned after the command, so that any signal that reaches the probe has also reached the command.
            probe: GroupProbe::spawn(),
            timer: None,
            watchdog,
            terminated: HashSet::new(),
            is_interrupted: false,
        })
    }

    fn arm_timer(&mut self, lease: Deadlines, now: Instant) {
        // Wake up at both deadlines: a command that uses the terminal during shutdown suspends the process group again.
        let first = lease.terminate_at.max(now);
        self.timer = WakeUpTimer::spawn([first - now, lease.kill_at.saturating_duration_since(first)]);
    }

    fn update_watchdog(&mut self, lease: Deadlines, now: Instant) {
        let command = self.running_command();
        self.watchdog.iter_mut().for_each(|watchdog| watchdog.update(lease.grace_at(now), command));
    }

    fn has_exited(&mut self) -> Result<bool, Failure> {
        let failed = |error| Failure::unavailable(format!("can't wait for the command: {error}"));
        if let Some(status) = self.command.try_wait().map_err(failed)? {
            let code = status.code().or(status.signal().map(exit_code_of)).unwrap_or(1);
            self.is_interrupted |= status.signal().is_some() || SIGNAL_EXIT_CODES.contains(&code);
            self.exit_code = Some(code);
        }
        Ok(self.exit_code.is_some())
    }

    /// The processes of the job other than the command itself, parents first.
    fn others(&self) -> Vec<Process> {
        let helpers = [self.probe.as_ref().map(GroupProbe::pid), self.timer.as_ref().map(WakeUpTimer::pid)];
        let mut found =
            descendants(|process| helpers.contains(&Some(process.pid)) || self.unrelated.contains(&process.pid));
        found.retain(|process| Some(process.pid) != self.running_command());
        found
    }

    fn running_command(&self) -> Option<Pid> {
        self.exit_code.is_none().then(|| Pid::from_child(&self.command))
    }

    /// The pids of the command and of `others`. The command is first, so that a shell script gets the signal before its
    /// child exits, and does not run its next line.
    fn with_command(&self, others: &[Process]) -> Vec<Pid> {
        self.running_command().into_iter().chain(others.iter().map(|process| process.pid)).collect()
    }

    fn is_in_this_session(&self, process: &Process) -> bool {
        self.current.is_some_and(|current| current.session == process.session)
    }

    /// Collects the inherited processes that have exited, so that they do not stay as zombies.
    fn reap_orphans(&mut self) {
        for process in self.others() {
            let _ = waitpid(Some(process.pid), WaitOptions::NOHANG);
        }
        if let Some(probe) = &mut self.probe {
            probe.check_exit(clock::now());
        }
    }

    /// Forwards a signal to the processes that it is meant for, unless they have received it already.
    fn forward(&mut self, signal: Signal) {
        let reached_group = self.probe.take().is_some_and(|probe| probe.was_signalled(clock::now()));
        self.probe = GroupProbe::spawn();
        let mut others = self.others();
        others.retain(|process| match signal {
            Signal::TERM => true,
            Signal::INT | Signal::HUP | Signal::QUIT => self.is_in_this_session(process),
            _ => false,
        });
        let this_group = rustix::process::getpgrp();
        for pid in self.with_command(&others) {
            if !(reached_group && rustix::process::getpgid(Some(pid)) == Ok(this_group)) {
                let _ = kill_process(pid, signal);
            }
            if signal == Signal::TERM {
                self.terminated.insert(pid);
            }
        }
        self.is_interrupted |= matches!(signal, Signal::TERM | Signal::INT | Signal::HUP | Signal::QUIT);
    }

    /// Sends SIGTERM or SIGKILL to the remaining processes. Returns whether there were any.
    fn end_remaining(&mut self, must_kill: bool) -> bool {
        // Listing processes is not atomic: it misses a child whose parent exits meanwhile. The second listing finds
        // that child.
        let others = Some(self.others()).filter(|found| !found.is_empty()).unwrap_or_else(|| self.others());
        // Children that a process starts after its SIGTERM are doing its cleanup, and may finish.
        let mut spared = self.terminated.clone();
        for process in &others {
            if Pid::from_raw(process.parent).is_some_and(|parent| spared.contains(&parent)) {
                spared.insert(process.pid);
            }
        }
        let remaining = self.with_command(&others);
        for &pid in &remaining {
            if must_kill {
                let _ = kill_process(pid, Signal::KILL);
            } else if !spared.contains(&pid) {
                let _ = kill_process(pid, Signal::TERM);
                // A suspended process handles no signal.
                let _ = kill_process(pid, Signal::CONT);
                self.terminated.insert(pid);
            }
        }
        !remaining.is_empty()
    }
}
