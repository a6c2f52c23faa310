//! The signals that `lock` forwards, and the two `sh` helpers that let it share a process group with its command.
//!
//! Without `sh` a signal to the whole group reaches the command twice, and a suspended job is not woken.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpgid};
use tokio::signal::unix::{self, SignalKind};

use super::processes::Process;
use crate::cli::Failure;
use crate::clock::Instant;

const FORWARDED: [Signal; 7] =
    [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// Exits with 0 at the end of its input, unless one of [`FORWARDED`] arrived first.
const PROBE_SCRIPT: &str = "trap 'exit 1' TERM INT HUP QUIT USR1 USR2 ALRM; read -r line; :; exit 0";

/// A probe that exited more than this long before a signal arrived was killed separately, for example by `killall sh`.
const SAME_SIGNAL_WITHIN: Duration = Duration::from_secs(1);

/// Sends SIGCONT to the process `$0` after each of the given pauses.
const WAKE_UP_SCRIPT: &str = "for pause; do sleep \"$pause\" && kill -CONT \"$0\" || exit; done";

/// Listens for the forwarded signals, so that none of them ends this process.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Must be called inside a runtime.
    pub(super) fn listen() -> Result<Self, Failure> {
        let current = Process::current();
        // The command inherits an ignored signal only if no handler is installed here. `nohup` depends on that.
        let stays_ignored = |signal: Signal| {
            ![Signal::TERM, Signal::INT].contains(&signal) && current.is_some_and(|current| current.ignores(signal))
        };
        let wanted = FORWARDED.into_iter().filter(|signal| !stays_ignored(*signal));
        wanted.map(|signal| Ok((signal, listen(signal)?))).collect::<Result<_, _>>().map(Self)
    }

    /// The next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let mut listeners = self.0.iter_mut();
            let ready =
                listeners.find_map(|(signal, listener)| listener.poll_recv(context).is_ready().then_some(*signal));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

pub(super) fn listen(signal: Signal) -> Result<unix::Signal, Failure> {
    unix::signal(SignalKind::from_raw(signal.as_raw()))
        .map_err(|error| Failure::unavailable(format!("can't listen for signals: {error}")))
}

pub(super) fn shell(script: &str) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    shell
}

/// An idle process in this process group. It shows whether a signal was sent to the whole group, as by Ctrl-C.
///
/// The command has then received the signal already. Many programs abort without cleanup on a second one.
pub(super) struct GroupProbe {
    shell: Child,
    exited_at: Option<Instant>,
}

impl GroupProbe {
    pub(super) fn spawn() -> Option<Self> {
        shell(PROBE_SCRIPT).stdin(Stdio::piped()).spawn().ok().map(|shell| Self { shell, exited_at: None })
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.shell)
    }

    /// Notes the time if the probe has exited.
    pub(super) fn check_exit(&mut self, now: Instant) {
        if matches!(self.shell.try_wait(), Ok(Some(_))) {
            self.exited_at.get_or_insert(now);
        }
    }

    /// Ends the probe, and returns whether it has just received a signal.
    pub(super) fn was_signalled(mut self, now: Instant) -> bool {
        if let Some(exited_at) = self.exited_at {
            return now < exited_at + SAME_SIGNAL_WITHIN;
        }
        let _ = kill_process(self.pid(), Signal::CONT);
        // `wait` first closes the probe's standard input, so a probe that got no signal exits with 0.
        self.shell.wait().is_ok_and(|status| !status.success())
    }
}

impl Drop for GroupProbe {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

/// A timer outside this process group that resumes this process, in case it is suspended, as by Ctrl-Z.
///
/// A suspended process can't renew its lease. Without the timer, `fg` would resume a command whose lock has expired.
pub(super) struct WakeUpTimer(Child);

impl WakeUpTimer {
    /// Starts a shell that sends SIGCONT to this process after `pauses[0]`, and again `pauses[1]` later.
    pub(super) fn spawn(pauses: [Duration; 2]) -> Option<Self> {
        let pauses = pauses.map(|pause| format!("{:.3}", pause.as_secs_f64()));
        shell(WAKE_UP_SCRIPT).arg(getpid().to_string()).args(pauses).process_group(0).spawn().ok().map(Self)
    }

    /// The timer's pid, which is also the id of its process group.
    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }
}

impl Drop for WakeUpTimer {
    fn drop(&mut self) {
        let _ = kill_process_group(self.pid(), Signal::KILL);
        let _ = self.0.wait();
        // Reap the timer's orphaned `sleep`, which this process has inherited. A container may have no init to do so.
        while waitpgid(self.pid(), WaitOptions::empty()).is_ok() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_exit_of_the_probe_means_that_the_process_group_was_signalled() {
        for (delay, expected) in [(Duration::ZERO, true), (SAME_SIGNAL_WITHIN, false)] {
            let mut probe = GroupProbe::spawn().unwrap();
            let now = crate::clock::now();
            probe.shell.kill().unwrap();
            probe.shell.wait().unwrap();
            probe.check_exit(now);
            assert_eq!(probe.was_signalled(now + delay), expected);
        }
    }
}
