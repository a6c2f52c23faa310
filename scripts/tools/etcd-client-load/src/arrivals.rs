//! Open-loop load: requests arrive at random times, however many are in flight.

use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use etcd_client::Client;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Load;
use crate::worker::Worker;

/// Delivers each time of a Poisson process when it is due. Uses a thread, because tokio's timers round up to 1 ms.
fn schedule(rate: NonZeroU32) -> mpsc::UnboundedReceiver<Instant> {
    let (sender, arrivals) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        // With a fixed seed, the servers in a comparison get the same bursts.
        let (mut random, mut due) = (SmallRng::seed_from_u64(0), Instant::now());
        while sender.send(due).is_ok() {
            due += Duration::from_secs_f64(-(1.0 - random.random::<f64>()).ln() / f64::from(rate.get()));
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    });
    arrivals
}

pub(crate) async fn run(load: Rc<Load>, connections: Vec<Client>, rate: NonZeroU32) -> Result<()> {
    let (mut arrivals, mut requests) = (schedule(rate), JoinSet::new());
    // Each member gets the same share of the requests.
    let members = load.options.endpoint.len().min(connections.len());
    for number in (0..connections.len() / members * members).cycle() {
        let Some(due) = arrivals.recv().await.filter(|_| !load.is_stopped.get()) else { break };
        requests.spawn_local(Worker::new(Rc::clone(&load), number, &connections[number]).run_once(due));
        while let Some(result) = requests.try_join_next() {
            result??;
        }
    }
    requests.join_all().await.into_iter().collect()
}
