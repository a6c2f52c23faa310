//! `lock` and `elect`: run a command only while this process holds a lock.
//!
//! The lock is released after the command has exited (`job`). If the lease can't be renewed, the command and its
//! processes are stopped before the lease can expire (`lease`). That also holds if this process is killed (`watchdog`).

mod job;
mod lease;
mod processes;
mod signals;
mod watchdog;

use std::ffi::OsString;
use std::pin::pin;
use std::process::Command;

use self::job::Outcome;
use self::lease::LockLease;
use self::signals::Signals;
pub(super) use self::watchdog::EndJob;
use super::lease::whole_seconds;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::{Global, key};
use crate::client::{Client, Error};
use crate::clock::{self, Instant};
use crate::config::{Span, wait};
use crate::types::{Key, LeaseId};
use crate::wire::{Code, LockReply};

/// How long one request waits for the lock, in seconds.
const REQUEST_WAIT_SECONDS: u64 = 5;

/// Acquire a lock, and run a command while holding it
///
/// It waits for the lock indefinitely, or for --wait. Without a command, it holds the lock until Ctrl-C.
///
/// The command gets the fencing token in QUORATE_LOCK_TOKEN, and the lease id in QUORATE_LOCK_LEASE. Its exit code is
/// passed on. Signals are forwarded to it, and the lock is held until it exits. If the lock is lost, the command and
/// all processes that it started are stopped, and the exit code is 3. They are also stopped if this process is killed.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate lock nightly -- ./backup.sh\n  quorate lock nightly --wait 0s -- ./backup.sh"
)]
pub(in crate::cli) struct Lock {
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
pub(in crate::cli) struct Elect {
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

impl Lock {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<Option<i32>, Failure> {
        hold(global, &key(self.name)?, None, self.claim, self.command).await
    }
}

impl Elect {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<Option<i32>, Failure> {
        hold(global, &key(self.name)?, Some(self.value), self.claim, self.command).await
    }
}

/// Acquires the lock, holds it, and returns the exit code of the command, if there is one.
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
    let lease = LockLease::grant(client.clone(), seconds).await?;
    let result = Box::pin(async {
        let mut keep_alive = pin!(lease.keep_alive());
        let lock = tokio::select! {
            biased;
            lost = &mut keep_alive => return Err(lost),
            signal = signals.next() => return Ok(Some(job::exit_code_of(signal.as_raw()))),
            lock = acquire(&client, name, value, lease.id, deadline) => lock?,
        };
        lease.monitor(name, lock.fencing_token);
        // Standard output belongs to the command.
        global.print_with(&lock, |_| {
            note(&format!("the lock is held, with fencing token {}", lock.fencing_token));
            Ok(())
        })?;
        let Some((program, arguments)) = command.split_first() else {
            return tokio::select! {
                lost = keep_alive => Err(lost),
                _ = signals.next() => Ok(None),
            };
        };
        let mut command = Command::new(program);
        command.args(arguments);
        command.env("QUORATE_LOCK_TOKEN", lock.fencing_token.to_string());
        command.env("QUORATE_LOCK_LEASE", lock.lease.to_string());
        let mut job = pin!(job::run(command, lease.ttl, lease.deadlines(), &mut signals));
        let (outcome, lost) = tokio::select! {
            outcome = &mut job => (outcome, LockLease::expired()),
            lost = keep_alive => (job.await, lost),
        };
        match outcome? {
            Outcome::Exited(code) => Ok(Some(code)),
            Outcome::Stopped => Err(lost),
        }
    })
    .await;
    if let Err(error) = lease.revoke().await {
        note(&format!("can't release the lock, which expires within {seconds} s: {error}"));
    }
    result
}

/// Waits for the lock. A repeated request keeps its position in the queue.
async fn acquire(
    client: &Client,
    name: &Key,
    value: Option<String>,
    lease: LeaseId,
    deadline: Option<Instant>,
) -> Result<LockReply, Failure> {
    loop {
        let left = deadline
            .map_or(u64::MAX, |deadline| deadline.saturating_duration_since(clock::now()).as_secs_f64().ceil() as u64);
        let wait = left.min(REQUEST_WAIT_SECONDS);
        let response = match &value {
            Some(value) => client.campaign(name, value.clone(), lease, wait).await,
            None => client.lock(name, lease, wait).await,
        };
        match response {
            Ok(lock) => return Ok(lock.value),
            Err(Error::Refused(problem)) if problem.code == Code::LockHeld && left > wait => {}
            Err(error) => return Err(error.into()),
        }
    }
}
