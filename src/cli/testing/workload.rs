//! `workload`: runs mixed operations against a cluster, and records a history for `check-history`.
//!
//! After a signal the file is still complete. An existing file is never overwritten, and a write error ends the run. An
//! invalid response or a wrong watch event is exit code 4.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{interval, sleep};

use crate::cli::support::connect::{Global, ensure_file_limit};
use crate::cli::support::progress::time_bar;
use crate::cli::{Failure, terminal};
use crate::config::{Size, Span, wait};
use crate::process::signals::signal;
use crate::workload::history::{Operation, Writer};
use crate::workload::{Mix, NOTES_MAX, Recording, RecordingConfig, RecordingProtocol, Summary, WatchReport};

/// The longest pause of a client after failures.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How often progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Run a mixed workload, and record its history for 'check-history'
///
/// Clients put, delete, read at every consistency level and run transactions, on keys that only this run uses. They
/// continue after failures. An operation that is rejected or has an unknown outcome is recorded as such, and is never
/// retried. At the end, or on SIGTERM or Ctrl-C, every key is read once more from every node. A second signal skips
/// these final reads.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate workload --duration 60s --history run.history && quorate check-history run.history"
)]
pub(in crate::cli) struct WorkloadCommand {
    /// History file to write; must not exist yet. '-' is standard output
    #[arg(long, value_name = "FILE")]
    history: PathBuf,
    /// Number of concurrent clients; each runs one operation at a time
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    clients: usize,
    /// Duration of the run, without the final reads
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = wait)]
    duration: Span,
    /// Number of keys in use at a time; each is replaced after a few hundred operations
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    keys: u64,
    /// Mix of operations
    #[arg(long, value_name = "MIX", value_enum, default_value_t = MixName::Default)]
    mix: MixName,
    /// Protocol of the clients; 'etcd' and 'mixed' also run one watcher per node, and check its events
    #[arg(long, value_name = "PROTOCOL", value_enum, default_value_t = ProtocolName::Http)]
    protocol: ProtocolName,
    /// Total operations per second of all clients [default: each client pauses 2 ms between operations]
    #[arg(long, value_name = "RATE")]
    rate: Option<u64>,
    /// Random seed for the operations
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Timeout for each operation
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = wait)]
    deadline: Span,
    /// Minimum size of each value
    #[arg(long, value_name = "SIZE", default_value = "0")]
    value_size: Size,
    /// Prefix of all keys; the name of the run is appended
    #[arg(long, value_name = "TEXT", default_value = "history/")]
    key_prefix: String,
    /// Timeout for the final reads
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = wait)]
    final_timeout: Span,
}

/// The mix of operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum MixName {
    /// All kinds of operations
    Default,
    /// Only puts and linearizable gets
    Registers,
}

/// The protocol that clients speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ProtocolName {
    /// Quorate's HTTP API
    Http,
    /// etcd's gRPC API
    Etcd,
    /// Either one, chosen at random for each operation
    Mixed,
}

impl WorkloadCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if self.duration.0.is_zero() {
            return Err(Failure::usage("--duration is 0s; it must be greater than zero"));
        }
        ensure_file_limit(self.clients)?;
        let config = self.config(global.endpoints()?);
        let signals = signal()?;
        let (sink, operations) = mpsc::channel(NOTES_MAX);
        let protocol = match self.protocol {
            ProtocolName::Http => RecordingProtocol::Http,
            ProtocolName::Etcd => RecordingProtocol::Etcd,
            ProtocolName::Mixed => RecordingProtocol::Mixed,
        };
        let recording = Recording::start(protocol, global.access()?, &config, sink)?;
        let head = recording.head();
        // The clients are already running. The bounded channel makes them wait for the file, and they stop if it can't
        // be created.
        let writer = Writer::new(create(&self.history)?, &head).map_err(|error| unwritable(&self.history, &error))?;
        let writing = write(writer, operations)?;
        let line = time_bar(self.duration.0);
        load(&recording, self.duration.0, signals, &line, &writing).await;
        terminal::set_status(&line, "reading all keys");
        let (summary, watches) = recording.finish(signal()?).await;
        line.finish_and_clear();
        let written =
            writing.join().map_err(|_| Failure::unavailable("the thread that writes the history panicked"))?;
        written.map_err(|error| unwritable(&self.history, &error))?;
        self.print(global, &summary, &watches)
    }

    fn config(&self, endpoints: &[String]) -> RecordingConfig {
        RecordingConfig {
            endpoints: endpoints.to_vec(),
            clients: self.clients,
            keys: self.keys,
            mix: match self.mix {
                MixName::Default => Mix::Default,
                MixName::Registers => Mix::Registers,
            },
            rate: self.rate,
            seed: self.seed,
            deadline: self.deadline.0,
            value_size: usize::try_from(self.value_size.0).unwrap_or(usize::MAX),
            key_prefix: self.key_prefix.clone(),
            final_timeout: self.final_timeout.0,
            rest_max: BACKOFF_MAX,
        }
    }

    fn print(&self, global: &Global, summary: &Summary, watches: &WatchReport) -> Result<(), Failure> {
        let name = self.history.display().to_string();
        // Print no summary if standard output carries the history.
        if !is_standard_output(&self.history) {
            let mut report = json!(summary);
            report["history"] = json!(name);
            if watches.watchers > 0 {
                report["watches"] = json!(watches);
            }
            global.print_with(&report, |out| out.text(&text_of(&name, summary, watches)))?;
        }
        if summary.malformed > 0 {
            return Err(Failure::integrity(format!(
                "{} responses were invalid: a value that was never written, or a missing field; 'quorate check-history \
                 {name}' lists them",
                summary.malformed
            )));
        }
        if !watches.violations.is_empty() {
            return Err(Failure::integrity(format!("the watch check failed: {}", watches.violations.join("; "))));
        }
        if summary.done == 0 {
            return Err(Failure::unavailable("no operation was answered; are the endpoints right, and the nodes up?"));
        }
        if summary.keys_without_final_read > 0 {
            return Err(Failure::unavailable(format!(
                "{} of {} keys could not be read from any node at the end; {name} is complete, but does not show their \
                 final values",
                summary.keys_without_final_read, summary.keys
            )));
        }
        if watches.lagging > 0 {
            return Err(Failure::unavailable(format!(
                "{} of {} watchers had not received the last acknowledged write at the end",
                watches.lagging, watches.watchers
            )));
        }
        Ok(())
    }
}

/// Shows progress until the duration is over, a signal arrives, or writing the history fails.
async fn load(
    recording: &Recording,
    duration: Duration,
    signals: impl Future<Output = ()>,
    line: &ProgressBar,
    writing: &JoinHandle<io::Result<()>>,
) {
    let mut ticks = interval(PROGRESS_INTERVAL);
    let shown = async {
        while !writing.is_finished() {
            ticks.tick().await;
            let summary = recording.summary();
            line.set_position((summary.elapsed_seconds * 1000.0) as u64);
            terminal::set_status(
                line,
                format!(
                    "{} done, {} refused, {} unknown, longest gap {} ms",
                    summary.done, summary.refused, summary.unknown, summary.longest_gap_ms
                ),
            );
        }
    };
    tokio::select! {
        () = sleep(duration) => {}
        () = signals => {}
        () = shown => {}
    }
}

/// Writes operations to the history on a separate thread, and completes the file when the channel closes.
fn write(
    mut writer: Writer<Box<dyn Write + Send>>,
    mut operations: mpsc::Receiver<Operation>,
) -> Result<JoinHandle<io::Result<()>>, Failure> {
    let work = move || {
        while let Some(operation) = operations.blocking_recv() {
            writer.push(&operation)?;
        }
        writer.finish().map(drop)
    };
    let spawned = std::thread::Builder::new().name("history".to_owned()).spawn(work);
    spawned.map_err(|error| Failure::unavailable(format!("can't start a thread: {error}")))
}

fn is_standard_output(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn create(path: &Path) -> Result<Box<dyn Write + Send>, Failure> {
    if is_standard_output(path) {
        return Ok(Box::new(terminal::standard_output()));
    }
    match File::create_new(path) {
        Ok(file) => Ok(Box::new(BufWriter::new(file))),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(Failure::usage(format!("{} already exists; choose another file name", path.display())))
        }
        Err(error) => Err(unwritable(path, &error)),
    }
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't write {}: {error}", path.display()))
}

fn text_of(name: &str, summary: &Summary, watches: &WatchReport) -> String {
    let mut text = format!(
        "{name}: {} operations in {:.1} s: {} done, {} refused, {} of unknown outcome\n",
        summary.operations, summary.elapsed_seconds, summary.done, summary.refused, summary.unknown
    );
    for (kind, count) in &summary.by_kind {
        text += &format!("  {kind:<18} {count}\n");
    }
    for (code, count) in &summary.by_code {
        text += &format!("  not done           {count} {code}\n");
    }
    text += &format!(
        "  longest time without an acknowledged write {} ms; {} keys, {} of them not read at the end\n",
        summary.longest_gap_ms, summary.keys, summary.keys_without_final_read
    );
    if watches.watchers > 0 {
        text += &format!(
            "  {} watchers checked {} events and {} progress notifications on {} streams\n",
            watches.watchers, watches.events, watches.progress_notifications, watches.streams
        );
        text +=
            &format!("  {} short watches checked {} more events\n", watches.short_watches, watches.short_watch_events);
    }
    text
}
