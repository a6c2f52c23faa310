//! A fleet of agents, for `scripts/bench`. Each has a lease, a key attached to it, and two watches.
//!
//! Reads one step per line of standard input (see `steps.rs`), and prints its figures as one line of JSON. A refusal or
//! a timeout is a figure, not an error. The first error of each kind goes to standard error.

mod agents;
mod connection;
mod join;
mod leases;
mod messages;
mod steps;
mod watches;
mod writer;

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use tokio::task::LocalSet;

/// A fleet of agents with leases and watches.
#[derive(Parser)]
struct Options {
    /// Members, `host:port`. All agents start at the first, and spread over the others when it is gone.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoint: Vec<String>,
    /// The member at which other clients write and read. It must keep running.
    #[arg(long)]
    writer_endpoint: String,
    /// The number of agents.
    #[arg(long)]
    agents: NonZeroUsize,
    /// Agents that share a connection, with its one stream of watches and one of keepalives.
    #[arg(long, default_value = "100")]
    agents_per_connection: NonZeroUsize,
    /// The TTL of the leases. Each is renewed after a third of it.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    ttl: Duration,
    /// A user with the permission to read and write `fleet/`.
    #[arg(long)]
    user: String,
    /// The user's password.
    #[arg(long)]
    password: String,
}

async fn run(options: Options) -> Result<()> {
    ensure!(options.ttl.as_secs() > 0, "--ttl must be at least 1s");
    let mut steps = steps::Steps::start(options).await?;
    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| sender.send(line)));
    while let Some(line) = lines.recv().await.transpose()? {
        println!("{}", steps.run(&line).await?);
    }
    Ok(())
}

fn parse_duration(text: &str) -> Result<Duration, jiff::Error> {
    jiff::fmt::friendly::SpanParser::new().parse_unsigned_duration(text)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    LocalSet::new().run_until(run(Options::parse())).await
}
