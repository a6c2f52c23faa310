//! Load through the `etcd-client` crate, which costs a server what an ordinary application does.
//!
//! Prints the line "started" once it is connected, and its results as one line of JSON. A request that is rejected for
//! overload, or that times out, is sent again, and its latency includes all attempts. Any other error, and any wrong
//! response, ends the program with exit code 1. It has no TLS or authentication.

mod arrivals;
mod objects;
mod tally;
mod watch;
mod worker;

use std::cell::{Cell, RefCell};
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use etcd_client::Client;
use objects::Revisions;
use tally::Tally;
use tokio::task::{JoinSet, LocalSet};
use watch::Watchers;
use worker::Worker;

/// Load through the etcd-client crate.
#[derive(Parser)]
struct Options {
    /// The kind of load.
    kind: Kind,
    /// Members, `host:port`; connections are spread over them.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoint: Vec<String>,
    /// Clients, each with one request in flight.
    #[arg(long, default_value = "64")]
    clients: NonZeroUsize,
    /// Connections that the clients share.
    #[arg(long, default_value = "16")]
    connections: NonZeroUsize,
    /// Stop after this time. Without it, stop at the end of standard input, and for each line of input print the
    /// results since the previous line.
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The number of keys, chosen uniformly at random.
    #[arg(long, default_value = "20000")]
    keys: NonZeroUsize,
    /// The prefix of all keys.
    #[arg(long, default_value = "/registry/pods/")]
    prefix: String,
    /// Bytes in a value.
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// The percentage of a value that is zeros. The rest is random, and new for each write.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=100))]
    compressible: u8,
    /// Keys that `fill` writes in one transaction.
    #[arg(long, default_value = "50")]
    batch: NonZeroUsize,
    /// The lease of the keys that `fill` writes.
    #[arg(long, default_value_t = 0)]
    lease: i64,
    /// A file that keeps the keys' mod revisions between runs. Without it, the first `cas` of a key takes two requests.
    #[arg(long)]
    revisions: Option<PathBuf>,
    /// Compact at this interval, up to the revision of one interval ago, as Kubernetes does.
    #[arg(long, value_parser = parse_duration)]
    compact_every: Option<Duration>,
    /// Requests per second of all clients together; unlimited by default.
    #[arg(long)]
    rate: Option<NonZeroU32>,
    /// Open loop: requests per second that arrive at random (Poisson) times. Latency counts from the intended arrival.
    /// Replaces the clients. For `put`, `get` and `mixed`.
    #[arg(long, conflicts_with = "rate")]
    arrivals: Option<NonZeroU32>,
    /// Watchers of the `watch` load, each with its own stream.
    #[arg(long, default_value = "1000")]
    watchers: NonZeroUsize,
    /// Each client of the `list` load stops after one whole list.
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Writes every key once, in scattered key order, and stops.
    Fill,
    /// Writes.
    Put,
    /// Linearizable reads.
    Get,
    /// One write to nine linearizable reads.
    Mixed,
    /// Kubernetes' update: a put if the key has the expected mod revision, and otherwise a read and another attempt.
    Cas,
    /// Lists of all keys in pages of 500. A request is one page.
    List,
    /// Puts under a watched prefix. A request ends when every watcher has received its event.
    Watch,
}

/// The state that all clients share.
struct Load {
    options: Options,
    revisions: Revisions,
    watchers: Watchers,
    tally: RefCell<Tally>,
    /// The first key that no client of `fill` has taken.
    next_to_fill: Cell<usize>,
    is_stopped: Cell<bool>,
}

async fn connect(options: &Options) -> Result<Vec<Client>> {
    let mut connections = Vec::new();
    for endpoint in options.endpoint.iter().cycle().take(options.connections.get()) {
        let mut client = Client::connect([endpoint], None).await?;
        // The first request opens the connection.
        client.status().await.with_context(|| format!("cannot connect to {endpoint}"))?;
        connections.push(client);
    }
    Ok(connections)
}

/// Stops the load after its duration, or at the end of standard input.
async fn control(load: Rc<Load>) -> Result<()> {
    if let Some(duration) = load.options.duration {
        tokio::time::sleep(duration).await;
    } else {
        let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
        std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| sender.send(line)));
        while lines.recv().await.transpose()?.is_some() {
            println!("{}", load.tally.replace(Tally::new(load.options.endpoint.len())?).to_json());
        }
    }
    load.is_stopped.set(true);
    Ok(())
}

async fn compact(load: Rc<Load>, mut client: Client, interval: Duration) -> Result<()> {
    loop {
        let revision = load.revisions.newest();
        tokio::time::sleep(interval).await;
        match client.compact(revision, None).await.map_err(anyhow::Error::from) {
            Ok(_) => load.tally.borrow_mut().compactions += 1,
            Err(error) if worker::is_transient(&error) || error.to_string().contains("has been compacted") => {}
            Err(error) => return Err(error.context(format!("cannot compact up to revision {revision}"))),
        }
    }
}

async fn run(options: Options) -> Result<()> {
    ensure!(options.kind != Kind::Cas || options.keys >= options.clients, "cas needs at least one key per client");
    let is_stateless = matches!(options.kind, Kind::Put | Kind::Get | Kind::Mixed);
    ensure!(options.arrivals.is_none() || is_stateless, "--arrivals needs the load put, get or mixed");
    let connections = connect(&options).await?;
    let mut streams = Vec::new();
    if options.kind == Kind::Watch {
        for connection in connections.iter().cycle().take(options.watchers.get()) {
            streams.push(watch::open(connection).await?);
        }
    }
    let load = Rc::new(Load {
        revisions: Revisions::read(options.revisions.as_deref(), options.keys.get())?,
        watchers: Watchers::new(streams.len(), options.clients.get()),
        tally: RefCell::new(Tally::new(options.endpoint.len())?),
        next_to_fill: Cell::new(0),
        is_stopped: Cell::new(false),
        options,
    });
    let (mut workers, mut background) = (JoinSet::new(), JoinSet::new());
    for stream in streams {
        let load = Rc::clone(&load);
        background.spawn_local(async move { load.watchers.receive(stream).await });
    }
    if let Some(interval) = load.options.compact_every {
        background.spawn_local(compact(Rc::clone(&load), connections[0].clone(), interval));
    }
    background.spawn_local(control(Rc::clone(&load)));
    if let Some(rate) = load.options.arrivals {
        workers.spawn_local(arrivals::run(Rc::clone(&load), connections, rate));
    } else {
        for (number, connection) in connections.iter().cycle().take(load.options.clients.get()).enumerate() {
            workers.spawn_local(Worker::new(Rc::clone(&load), number, connection).run());
        }
    }
    println!("started");
    while !workers.is_empty() {
        tokio::select! {
            Some(result) = workers.join_next() => result??,
            Some(result) = background.join_next() => result??,
        }
    }
    println!("{}", load.tally.borrow().to_json());
    load.options.revisions.as_deref().map_or(Ok(()), |file| load.revisions.write(file))
}

fn parse_duration(text: &str) -> Result<Duration, jiff::Error> {
    jiff::fmt::friendly::SpanParser::new().parse_unsigned_duration(text)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    LocalSet::new().run_until(run(Options::parse())).await
}
