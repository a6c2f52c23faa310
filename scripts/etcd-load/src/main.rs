//! Closed-loop load through etcd's gRPC API: each client sends its next request when the last one was answered.
//!
//! scripts/bench-grpc runs it against etcd and Quorate. For scripts/bench-etcd it is the counterpart of `quorate bench`,
//! with the same values, mix, spread over endpoints, percentiles and output. Every response is decoded, and a wrong or
//! missing value counts as an error. It has no TLS, authentication or retries.

mod client;
mod messages;
mod rpc;
mod socket;
mod watch;

use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use client::Client;
use hdrhistogram::Histogram;
use rpc::Connection;
use serde_json::json;
use tokio::task::LocalSet;
use watch::Watchers;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The histogram's upper bound, in microseconds.
const LATENCY_MICROS_MAX: u64 = 60_000_000;
/// How long requests in flight at the end are waited for.
const DRAIN: Duration = Duration::from_secs(10);

/// Closed-loop load through etcd's gRPC API.
#[derive(Parser, Clone)]
struct Options {
    /// The kind of load.
    kind: Kind,
    /// Members, `host:port`; clients are spread over them.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoint: Vec<String>,
    /// Clients, each with one request in flight.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Connections all clients share; 0 is one for each client.
    #[arg(long, default_value_t = 0)]
    connections: usize,
    /// Threads of this program.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// How long the measurement lasts.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// How long the load runs before the measurement starts.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    warmup: Duration,
    /// The number of keys, chosen uniformly at random.
    #[arg(long, default_value_t = 20_000)]
    keys: u32,
    /// Bytes in a value.
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// How often `fill` writes every key.
    #[arg(long, default_value_t = 1)]
    passes: u32,
    /// Keys that `fill` writes in one transaction; etcd's default limit is 128.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    batch: u32,
    /// Requests per second of all clients together; unlimited by default.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Watchers of the `watch` load.
    #[arg(long, default_value = "1000")]
    watchers: NonZeroUsize,
    /// Watchers that share one gRPC stream.
    #[arg(long, default_value = "1")]
    watchers_per_stream: NonZeroUsize,
    /// Print the line "started" once connections and watchers are set up and the load starts.
    #[arg(long)]
    announce: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Writes every key, so that reads find something.
    Fill,
    /// Writes.
    Put,
    /// Linearizable reads.
    Get,
    /// Serializable reads, which may be stale.
    Stale,
    /// One write to nine linearizable reads.
    Mixed,
    /// Kubernetes' update: a put if the key has the expected mod revision, and a read otherwise.
    Cas,
    /// Lists of all keys in pages of 500. A request is one page.
    List,
    /// Puts under a watched prefix. A request ends when every watcher has received its event. Uses one thread.
    Watch,
}

/// What one thread measured.
struct Tally {
    latencies: Histogram<u64>,
    /// Objects listed or events delivered; for other loads, requests.
    items: u64,
    errors: u64,
    first_error: Option<String>,
}

impl Tally {
    fn record(&mut self, latency: Duration, items: u64) {
        self.latencies.saturating_record((latency.as_micros() as u64).clamp(1, LATENCY_MICROS_MAX));
        self.items += items;
    }

    fn record_error(&mut self, error: &anyhow::Error) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| format!("{error:#}"));
    }
}

/// Runs the clients of one thread.
async fn run_thread(options: Options, thread: usize) -> Result<Tally> {
    let latencies = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3)?;
    let tally = Rc::new(RefCell::new(Tally { latencies, items: 0, errors: 0, first_error: None }));
    let own: Vec<usize> = (thread..options.clients).step_by(options.threads).collect();
    let connections = if options.connections == 0 { own.len() } else { options.connections.div_ceil(options.threads) };
    let mut open = Vec::new();
    for number in 0..connections {
        let endpoint = (thread + number * options.threads) % options.endpoint.len();
        open.push(Connection::open(&options.endpoint[endpoint]).await?);
    }
    let (watchers, per_stream) = (options.watchers.get(), options.watchers_per_stream.get());
    let watchers = match options.kind {
        Kind::Watch => Some(Watchers::start(&open, watchers, per_stream, options.clients).await?),
        _ => None,
    };
    let preparing = own.into_iter().zip(open.iter().cycle()).map(|(number, connection)| {
        let mut client = Client::new(options.clone(), number, connection.clone(), watchers.clone());
        tokio::task::spawn_local(async move { client.prepare().await.map(|()| client) })
    });
    let mut clients = Vec::new();
    for client in preparing.collect::<Vec<_>>() {
        clients.push(client.await.context("a client panicked")??);
    }
    if thread == 0 && options.announce {
        println!("started");
    }
    let begin = Instant::now() + options.warmup;
    let end = begin + options.duration;
    let run = |client: Client| tokio::task::spawn_local(client.run(begin, end, Rc::clone(&tally)));
    let tasks: Vec<_> = clients.into_iter().map(run).collect();
    let all = async {
        for task in tasks {
            task.await.context("a client panicked")?;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout_at((end + DRAIN).into(), all)
        .await
        .context("requests are still in flight after the end")??;
    let tally = Rc::try_unwrap(tally).ok().context("a client is still running")?;
    Ok(tally.into_inner())
}

fn main() -> Result<()> {
    let mut options = Options::parse();
    options.threads = if options.kind == Kind::Watch { 1 } else { options.threads.min(options.clients).max(1) };
    let threads: Vec<_> = (0..options.threads)
        .map(|thread| {
            let options = options.clone();
            thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                LocalSet::new().block_on(&runtime, run_thread(options, thread))
            })
        })
        .collect();
    let mut latencies = Histogram::<u64>::new_with_bounds(1, LATENCY_MICROS_MAX, 3)?;
    let (mut items, mut errors, mut first_error) = (0, 0, None);
    for thread in threads {
        let tally = thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        latencies.add(&tally.latencies)?;
        items += tally.items;
        errors += tally.errors;
        first_error = first_error.or(tally.first_error);
    }
    if let Some(error) = first_error {
        eprintln!("{errors} errors; the first: {error}");
    }
    let millis = |micros: u64| micros as f64 / 1e3;
    let seconds = options.duration.as_secs_f64();
    let kind = options.kind.to_possible_value().map(|kind| kind.get_name().to_owned());
    println!(
        "{}",
        json!({
            "kind": kind, "clients": options.clients, "seconds": seconds, "ops": latencies.len(), "errors": errors,
            "rate": latencies.len() as f64 / seconds, "p50_ms": millis(latencies.value_at_quantile(0.5)),
            "p99_ms": millis(latencies.value_at_quantile(0.99)), "max_ms": millis(latencies.max()), "items": items,
        })
    );
    Ok(())
}
