//! `lock` and `elect`: run a command only while this process holds a lock.
//!
//! The lock is released when the command exits. If its lease can't be kept alive, the command is stopped before another
//! client can acquire the lock. A signal to this process stops the command first.

use std::ffi::OsString;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::SignalKind;

use super::Failure;
use super::connect::{Global, key};
use super::failure::note;
use super::lease::whole_seconds;
use super::output::Format;
use super::run_server::Signals;
use crate::client::{Client, Error, ReadOptions};
use crate::clock::{self, Instant};
use crate::config::{Span, wait};
use crate::types::{Key, LeaseId};
use crate::wire::{Code, LockReply};

/// One request waits for the lock for so long, in seconds.
const ASK_SECONDS: u64 = 5;

/// So many times the lease is kept alive while it lasts.
const KEPT_PARTS: u32 = 3;

/// What is left of the lease when the command is asked to end, as a part; at its end it is killed.
const GRACE_PART: u32 = 6;

/// Where the lock is lost already, the command has so long to end before it is killed.
const LOST_GRACE: Duration = Duration::from_secs(5);

/// Acquire a lock, and run a command while holding it
///
/// It waits for the lock indefinitely, or for --wait. Without a command, it holds the lock until Ctrl-C.
///
/// The command gets the fencing token in QUORATE_LOCK_TOKEN, and the lease id in QUORATE_LOCK_LEASE. Its exit code is
/// passed on. SIGTERM is forwarded to it, and the lock is held until it exits. If the lock is lost, the command is
/// stopped, and the exit code is 3.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate lock nightly -- ./backup.sh\n  quorate lock nightly --wait 0s -- ./backup.sh"
)]
pub(super) struct Lock {
    /// The name of the lock
    name: OsString,
    #[command(flatten)]
    claim: LockArgs,
    /// Command to run while the lock is held
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Campaign in an election, and lead until Ctrl-C or until a command exits
///
/// While this candidate leads, observers of the election see VALUE. Everything else works as in 'quorate lock'.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate elect scheduler 10.0.0.7:80\n  quorate elect scheduler 10.0.0.7:80 -- ./scheduler"
)]
pub(super) struct Elect {
    /// The name of the election
    name: OsString,
    /// Value to publish while leading
    value: String,
    #[command(flatten)]
    claim: LockArgs,
    /// Command to run while leading
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
struct LockArgs {
    /// TTL of the lock's lease: how long the lock is kept if this process dies
    #[arg(long, value_name = "TTL", default_value = "30s", value_parser = wait)]
    ttl: Span,
    /// Fail if the lock is not acquired within this time [default: wait indefinitely]
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    wait: Option<Span>,
}

/// A lease that is kept alive until a moment at least.
struct HeldLease {
    client: Client,
    lease: LeaseId,
    ttl: Duration,
    until: Instant,
    /// The lock that it holds: its key, and the revision that made it.
    held: Option<(Key, u64)>,
}

impl HeldLease {
    async fn grant(client: Client, seconds: u64) -> Result<Self, Failure> {
        let (asked, ttl) = (clock::now(), Duration::from_secs(seconds));
        let lease = LeaseId::new(client.grant_lease(seconds).await?.value.id);
        Ok(Self { client, lease, ttl, until: asked + ttl, held: None })
    }

    /// Keeps it alive; returns why it is lost, in time for what depends on it to end. Can be dropped and begun again.
    async fn keep(&mut self) -> Failure {
        loop {
            let alarm = self.until - self.ttl / GRACE_PART;
            let next = (self.until - self.ttl + self.ttl / KEPT_PARTS).min(alarm);
            tokio::time::sleep_until(next).await;
            let asked = clock::now();
            if asked >= alarm {
                return Failure::unavailable("the lease of the lock could not be kept alive in time");
            }
            let why = match self.client.keep_lease(self.lease, Some(alarm - asked)).await {
                Ok(_) => {
                    self.until = asked + self.ttl;
                    match self.is_held().await {
                        true => continue,
                        false => "another client released it".to_owned(),
                    }
                }
                Err(Error::Refused(problem)) => problem.detail,
                Err(_) => {
                    tokio::time::sleep((self.ttl / 20).min(Duration::from_secs(1))).await;
                    continue;
                }
            };
            self.until = self.until.min(clock::now() + LOST_GRACE);
            return Failure::unavailable(format!("the lock is lost: {why}"));
        }
    }

    /// Whether the lock is still there, as far as that can be found out.
    async fn is_held(&self) -> bool {
        let Some((key, token)) = &self.held else { return true };
        let options = ReadOptions { timeout: Some(self.ttl / KEPT_PARTS), ..ReadOptions::default() };
        match self.client.get(key, options).await {
            Ok(found) => found.value.is_some_and(|record| record.create_revision == *token),
            Err(_) => true,
        }
    }
}

impl Lock {
    pub(super) async fn run(self, global: &Global) -> Result<Option<i32>, Failure> {
        let name = key(self.name)?;
        hold(global, &name, None, self.claim, self.command).await
    }
}

impl Elect {
    pub(super) async fn run(self, global: &Global) -> Result<Option<i32>, Failure> {
        let name = key(self.name)?;
        hold(global, &name, Some(self.value), self.claim, self.command).await
    }
}

/// Takes the lock, holds it, and gives the exit code of the command, if there is one.
async fn hold(
    global: &Global,
    name: &Key,
    value: Option<String>,
    claim: LockArgs,
    command: Vec<OsString>,
) -> Result<Option<i32>, Failure> {
    let seconds = whole_seconds(claim.ttl)?;
    let deadline = claim.wait.map(|wait| clock::now() + wait.0);
    let client = global.client()?;
    let mut signals = Signals::listen()?;
    let mut kept = HeldLease::grant(client.clone(), seconds).await?;
    let lease = kept.lease;
    let done = async {
        let held = tokio::select! {
            held = take(&client, name, value, lease, deadline) => held?,
            lost = kept.keep() => return Err(lost),
            signal = signals.next() => return Ok(Some(by_signal(signal.as_raw_value()))),
        };
        kept.held = Some((held_key(&held)?, held.fencing_token));
        print(global, &held)?;
        if !command.is_empty() {
            return run(&command, &held, &mut kept, &mut signals).await.map(Some);
        }
        tokio::select! {
            lost = kept.keep() => Err(lost),
            _ = signals.next() => Ok(None),
        }
    }
    .await;
    // What fails here ends with the lease.
    if let Err(error) = client.revoke_lease(lease).await {
        note(&format!("can't release the lock, which expires within {seconds} s: {error}"));
    }
    done
}

async fn take(
    client: &Client,
    name: &Key,
    value: Option<String>,
    lease: LeaseId,
    deadline: Option<Instant>,
) -> Result<LockReply, Failure> {
    loop {
        let left = deadline.map_or(ASK_SECONDS, |deadline| {
            deadline.saturating_duration_since(clock::now()).as_secs_f64().ceil() as u64
        });
        let wait = left.min(ASK_SECONDS);
        let asked = match &value {
            Some(value) => client.campaign(name, value.clone(), lease, wait).await,
            None => client.lock(name, lease, wait).await,
        };
        match asked {
            Ok(held) => return Ok(held.value),
            Err(Error::Refused(problem)) if problem.code == Code::LockHeld && left > wait => {}
            Err(Error::Refused(problem)) if problem.code == Code::LockHeld && deadline.is_none() => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn print(global: &Global, held: &LockReply) -> Result<(), Failure> {
    match global.output {
        Format::Json => {
            let mut out = global.out();
            out.json(held)?;
            out.finish()
        }
        // Standard output belongs to the command.
        Format::Text => {
            note(&format!("the lock is held, with fencing token {}", held.fencing_token));
            Ok(())
        }
    }
}

fn held_key(held: &LockReply) -> Result<Key, Failure> {
    Key::new(held.key.clone())
        .map_err(|error| Failure::integrity(format!("the response has an invalid lock key: {error}")))
}

/// Runs the command, and ends it where the lock is lost.
async fn run(
    command: &[OsString],
    held: &LockReply,
    kept: &mut HeldLease,
    signals: &mut Signals,
) -> Result<i32, Failure> {
    let [program, arguments @ ..] = command else { return Ok(0) };
    let mut command = Command::new(program);
    command.args(arguments);
    command.env("QUORATE_LOCK_TOKEN", held.fencing_token.to_string());
    command.env("QUORATE_LOCK_LEASE", held.lease.to_string());
    let program = program.to_string_lossy().into_owned();
    let child = command.spawn().map_err(|error| Failure::usage(format!("can't run '{program}': {error}")))?;
    let pid = Pid::from_child(&child);
    let mut ended = tokio::task::spawn_blocking(move || wait_for(child));
    let lost = loop {
        tokio::select! {
            code = &mut ended => return code.map_err(|error| Failure::unavailable(error.to_string()))?,
            lost = kept.keep() => break lost,
            // With Ctrl-C the terminal tells the command itself.
            signal = signals.next() => if signal == SignalKind::terminate() {
                let _ = kill_process(pid, Signal::TERM);
            },
        }
    };
    // It may have ended just now.
    let _ = kill_process(pid, Signal::TERM);
    if tokio::time::timeout_at(kept.until, &mut ended).await.is_err() {
        let _ = kill_process(pid, Signal::KILL);
        let _ = ended.await;
    }
    Err(lost)
}

fn wait_for(mut child: Child) -> Result<i32, Failure> {
    let status = child.wait().map_err(|error| Failure::unavailable(format!("can't wait for the command: {error}")))?;
    Ok(status.code().unwrap_or_else(|| std::os::unix::process::ExitStatusExt::signal(&status).map_or(1, by_signal)))
}

/// The exit code of what a signal has ended, as shells have it.
fn by_signal(signal: i32) -> i32 {
    128 + signal
}
