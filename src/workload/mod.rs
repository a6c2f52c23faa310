//! The load generator: closed-loop clients, or an open loop at a fixed rate, with one connection per client. Also the
//! history recorder ([`Recording`]) and the linearizability checker ([`history::check_history`]).
//!
//! Errors are counted by kind and do not stop a run. A write counts as acknowledged only if the cluster confirmed it;
//! unknown outcomes are counted separately. At a fixed rate, waiting for a slow response adds to the latency of the
//! requests that were due meanwhile (no coordinated omission). A load run does not check the values it reads.

mod connection;
pub mod history;
mod plan;
mod recording;
mod requests;
mod stats;
mod worker;

use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

pub use recording::{
    DEADLINE_MAX, LastAcknowledged, Mix, NOTES_MAX, RECORDED_KEYS_MAX, RECORDED_VALUE_BYTES_MAX, Recording,
    RecordingConfig, RecordingProtocol, Summary, WatchReport,
};
pub use stats::{Latency, Progress, Report};

use plan::Plan;
use stats::{StatsReader, ThreadStats};

use crate::clock;
use crate::tls::ClientTls;

/// The most clients of one run: each holds a connection.
pub const CLIENTS_MAX: usize = 10_000;

/// The most keys of one run.
pub const KEYS_MAX: u64 = 100_000_000;

/// The highest target rate, in requests per second.
pub const RATE_MAX: u64 = 10_000_000;

/// The interval between progress reports.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for writing all keys before a run that reads.
const PRELOAD_TIMEOUT: Duration = Duration::from_mins(2);

/// The workload of a load run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Writes a value.
    Put,
    /// Reads a value, linearizably.
    Get,
    /// Reads a value from the node's local state.
    Stale,
    /// Linearizable reads with a write now and then.
    Mixed {
        /// Reads for each write, on average.
        reads_per_write: u32,
    },
    /// A comparison, a write and a read in one transaction; counted as a write.
    Txn,
    /// Puts with watchers. Each delivered event counts as a read, with the time since its put started as its latency.
    Watch {
        /// The number of watchers. Each watches all keys.
        watchers: usize,
    },
}

impl Kind {
    /// The name on the command line and in reports.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Stale => "stale",
            Self::Mixed { .. } => "mixed",
            Self::Txn => "txn",
            Self::Watch { .. } => "watch",
        }
    }

    /// Whether the workload reads keys that must be written first.
    fn reads(self) -> bool {
        matches!(self, Self::Get | Self::Stale | Self::Mixed { .. })
    }
}

/// The settings of a load run.
#[derive(Debug, Clone)]
pub struct LoadConfig {
    /// Nodes as `http://host:port`; clients are spread evenly over them.
    pub endpoints: Vec<String>,
    /// The workload.
    pub kind: Kind,
    /// Clients, each with one request at a time: 1 to [`CLIENTS_MAX`].
    pub clients: usize,
    /// The duration of the run.
    pub duration: Duration,
    /// Different keys, chosen uniformly: 1 to [`KEYS_MAX`].
    pub keys: u64,
    /// Bytes of each value.
    pub value_size: usize,
    /// The total rate of an open loop, in requests per second; `None` for a closed loop.
    pub rate: Option<u64>,
    /// The prefix of all keys.
    pub key_prefix: String,
    /// Determines keys and values.
    pub seed: u64,
    /// Whether a rejected client waits for the time in `Retry-After`.
    pub heed_retry_after: bool,
    /// How long one request may take.
    pub timeout: Duration,
    /// Write all keys before reads are measured.
    pub preload: bool,
}

/// Why a run could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The settings are invalid.
    #[error("{0}")]
    Usage(String),
    /// The keys to read could not be written first.
    #[error("the keys to read could not be written: {0}")]
    Preload(String),
    /// A thread, a runtime or a socket could not be created.
    #[error("can't {doing}: {error}")]
    Local {
        /// What was attempted.
        doing: &'static str,
        /// The operating system's error.
        error: std::io::Error,
    },
}

/// The TLS settings and the token for a secured cluster.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The CAs to trust at `https://` endpoints, and the client certificate. `None` uses the system's CAs and no
    /// certificate.
    pub tls: Option<ClientTls>,
    /// The bearer token.
    pub token: Option<String>,
}

/// Omits the token.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("tls", &self.tls).finish_non_exhaustive()
    }
}

/// Runs the load on threads of its own and blocks until it is done; `progress` is called every [`PROGRESS_INTERVAL`].
///
/// # Errors
/// [`Error`]. Failing requests are no error: they are in the report.
pub fn run(access: &Credentials, config: &LoadConfig, progress: &mut dyn FnMut(&Progress)) -> Result<Report, Error> {
    let plan = Arc::new(Plan::new(config, access)?);
    if config.preload && config.kind.reads() {
        let plan = plan.clone();
        let preload = std::thread::spawn(move || -> Result<(), Error> {
            let written = async { tokio::time::timeout(PRELOAD_TIMEOUT, worker::preload(plan)).await };
            let written = runtime()?.block_on(written);
            written.map_err(|_| Error::Preload(format!("not done after {} s", PRELOAD_TIMEOUT.as_secs())))?
        });
        preload.join().map_err(|_| Error::Preload("the thread that writes them panicked".to_owned()))??;
    }
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get).min(config.clients);
    let thread_stats: Vec<_> = (0..threads).map(|_| Arc::new(ThreadStats::new())).collect();
    let started = clock::now();
    // Nothing is ever sent. The channel closes when the last thread is done.
    let (running, done) = mpsc::sync_channel::<()>(1);
    let mut handles = Vec::new();
    for (thread, stats) in thread_stats.iter().enumerate() {
        let plan = plan.clone();
        let stats = stats.clone();
        let running = running.clone();
        let share = |of: usize| (thread..of).step_by(threads).collect::<Vec<usize>>();
        let watchers = if let Kind::Watch { watchers } = config.kind { share(watchers) } else { Vec::new() };
        let clients = share(config.clients);
        let work = move || -> Result<(), Error> {
            runtime()?.block_on(worker::run(plan, stats, (clients, watchers), started));
            drop(running);
            Ok(())
        };
        let name = format!("load-{thread}");
        let spawned = std::thread::Builder::new().name(name).spawn(work);
        handles.push(spawned.map_err(|error| Error::Local { doing: "start a thread", error })?);
    }
    drop(running);
    let mut meter = StatsReader::new(thread_stats, started);
    while done.recv_timeout(PROGRESS_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
        progress(&meter.progress());
    }
    for handle in handles {
        handle.join().map_err(|_| Error::Usage("a load thread panicked; this is a bug".to_owned()))??;
    }
    Ok(meter.report(config))
}

/// A single-threaded runtime, so that clients never move between threads or contend for locks.
fn runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Error::Local { doing: "start a runtime", error })
}

#[cfg(test)]
mod tests;
