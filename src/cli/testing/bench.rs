//! `bench`: runs a benchmark, with progress on standard error and a report on standard output.
//!
//! The report is printed even if requests failed. The exit code is 3 if no request succeeded.

use std::io::IsTerminal as _;

use indicatif::ProgressBar;

use crate::cli::Failure;
use crate::cli::help;
use crate::cli::output::Format;
use crate::cli::support::connect::{Global, ensure_file_limit};
use crate::cli::support::progress::time_bar;
use crate::cli::terminal;
use crate::config::{Size, Span, wait};
use crate::workload::{self, Kind, Latency, LoadConfig, Progress, Report};

/// Benchmark throughput and latency
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate bench put --clients 64 --duration 10s")]
pub(in crate::cli) enum BenchCommand {
    /// Benchmark writes
    #[command(after_help = "Example:\n  quorate bench put --clients 64 --duration 10s --value-size 256")]
    Put(Load),
    /// Benchmark linearizable reads
    #[command(after_help = "Example:\n  quorate bench get --clients 64 --duration 10s --keys 20000")]
    Get(Load),
    /// Benchmark stale reads, which each node serves from its local state
    #[command(after_help = "Example:\n  quorate bench stale --clients 64 --duration 10s --output json")]
    Stale(Load),
    /// Benchmark a mix of linearizable reads and writes
    #[command(after_help = "Example:\n  quorate bench mixed --reads-per-write 9 --rate 5000")]
    Mixed {
        /// Average number of reads per write
        #[arg(long, value_name = "COUNT", default_value_t = 9)]
        reads_per_write: u32,
        #[command(flatten)]
        load: Load,
    },
    /// Benchmark transactions with one comparison, one write and one read
    #[command(after_help = "Example:\n  quorate bench txn --clients 16 --duration 10s")]
    Txn(Load),
    /// Benchmark the delivery of writes to watchers
    ///
    /// Each event that a watcher receives counts as a read. Its latency is measured from the start of the write.
    #[command(after_help = "Example:\n  quorate bench watch --watchers 1000 --clients 8 --rate 100")]
    Watch {
        /// Number of watchers; each has its own connection and watches all keys
        #[arg(long, value_name = "COUNT", default_value_t = 100)]
        watchers: usize,
        #[command(flatten)]
        load: Load,
    },
}

// The options that all benchmarks share.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Load {
    /// Number of concurrent clients; each sends one request at a time
    #[arg(long, value_name = "COUNT", default_value_t = 64)]
    clients: usize,
    /// Duration of the benchmark
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = wait)]
    duration: Span,
    /// Number of distinct keys
    #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
    keys: u64,
    /// Size of each value
    #[arg(long, value_name = "SIZE", default_value = "256")]
    value_size: Size,
    /// Total requests per second of all clients [default: unlimited]
    #[arg(long, value_name = "RATE")]
    rate: Option<u64>,
    /// Prefix of all keys
    #[arg(long, value_name = "TEXT", default_value = "bench/")]
    key_prefix: String,
    /// Random seed for keys and values
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Retry immediately, ignoring the Retry-After header
    #[arg(long)]
    ignore_retry_after: bool,
    /// Do not write the keys before reading them
    #[arg(long)]
    no_preload: bool,
}

impl BenchCommand {
    pub(in crate::cli) fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Put(load) => load.run(Kind::Put, global),
            Self::Get(load) => load.run(Kind::Get, global),
            Self::Stale(load) => load.run(Kind::Stale, global),
            Self::Mixed { reads_per_write, load } => load.run(Kind::Mixed { reads_per_write }, global),
            Self::Txn(load) => load.run(Kind::Txn, global),
            Self::Watch { watchers, load } => {
                ensure_file_limit(watchers + load.clients)?;
                load.run(Kind::Watch { watchers }, global)
            }
        }
    }
}

impl Load {
    fn run(self, kind: Kind, global: &Global) -> Result<(), Failure> {
        ensure_file_limit(self.clients)?;
        let config = LoadConfig {
            endpoints: global.endpoints()?.to_vec(),
            kind,
            clients: self.clients,
            duration: self.duration.0,
            keys: self.keys,
            value_size: usize::try_from(self.value_size.0).unwrap_or(usize::MAX),
            rate: self.rate,
            key_prefix: self.key_prefix,
            seed: self.seed,
            heed_retry_after: !self.ignore_retry_after,
            timeout: global.connection()?.timeout,
            preload: !self.no_preload,
        };
        let line = time_bar(config.duration);
        let report = workload::run(&global.access()?, &config, &mut |progress| show(&line, progress));
        line.finish_and_clear();
        let report = report?;
        // A script may parse both streams as the JSON report.
        if report.operations > 0 && (global.output == Format::Text || std::io::stderr().is_terminal()) {
            help::warn_if_unoptimized();
        }
        global.print_with(&report, |out| out.text(&text_of(&report)))?;
        if report.operations == 0 {
            return Err(Failure::unavailable("no request succeeded"));
        }
        Ok(())
    }
}

fn show(line: &ProgressBar, progress: &Progress) {
    line.set_position(u64::try_from(progress.elapsed.as_millis()).unwrap_or(u64::MAX));
    terminal::set_status(
        line,
        format!(
            "{:.0}/s  p50 {}  p99 {}  errors {}",
            progress.rate_per_second,
            milliseconds(progress.p50_us),
            milliseconds(progress.p99_us),
            progress.errors
        ),
    );
}

fn text_of(report: &Report) -> String {
    let mut text = format!(
        "{}: {} clients, {} keys, {}-byte values, {:.1} s\n",
        report.kind, report.clients, report.keys, report.value_size, report.elapsed_seconds
    );
    text += &format!(
        "  rate     {:.0}/s, {} done ({} reads, {} acknowledged writes)\n",
        report.rate_per_second, report.operations, report.reads, report.writes_acknowledged
    );
    if report.reads > 0 && report.writes_acknowledged > 0 {
        text += &latency_line("reads", report.read_latency_us);
        text += &latency_line("writes", report.write_latency_us);
    } else {
        text += &latency_line("latency", report.latency_us);
    }
    text += &format!(
        "  failed   {} refused, {} unavailable, {} unknown\n",
        report.refused, report.unavailable, report.unknown
    );
    text += &latency_line("refusals", report.refusal_latency_us);
    for (kind, count) in &report.errors {
        text += &format!("           {kind} {count}\n");
    }
    text
}

fn latency_line(name: &str, latency: Option<Latency>) -> String {
    let Some(latency) = latency else { return String::new() };
    format!(
        "  {name:<8} p50 {}, p90 {}, p99 {}, p99.9 {}, max {}\n",
        milliseconds(latency.p50),
        milliseconds(latency.p90),
        milliseconds(latency.p99),
        milliseconds(latency.p999),
        milliseconds(latency.max)
    )
}

fn milliseconds(microseconds: u64) -> String {
    format!("{}.{:02} ms", microseconds / 1000, microseconds % 1000 / 10)
}
