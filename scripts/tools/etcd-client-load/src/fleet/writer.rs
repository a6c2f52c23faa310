//! Another client, which starts puts at a fixed rate and repeats none. It has a thread, so the agents don't delay it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use tokio::task::LocalSet;

use crate::connection::{Connection, Login};

const INTERVAL: Duration = Duration::from_millis(20);
/// The default of `etcdctl`.
const PUT_TIME_MAX: Duration = Duration::from_secs(5);

struct Outcomes {
    succeeded: usize,
    failed: usize,
    last_success: Instant,
    longest_gap: Duration,
    /// The starts of the puts in flight.
    pending: BTreeSet<Instant>,
    /// The latest start of a put that has succeeded.
    newest_success_start: Option<Instant>,
}

impl Outcomes {
    fn new() -> Self {
        Self {
            succeeded: 0,
            failed: 0,
            last_success: Instant::now(),
            longest_gap: Duration::ZERO,
            pending: BTreeSet::new(),
            newest_success_start: None,
        }
    }

    fn gap_so_far(&self) -> Duration {
        self.longest_gap.max(self.last_success.elapsed())
    }
}

#[derive(Clone)]
pub(crate) struct Writer(Arc<Mutex<Outcomes>>);

impl Writer {
    pub(crate) fn start(login: Arc<Login>, member: String) -> Result<Self> {
        let writer = Self(Arc::new(Mutex::new(Outcomes::new())));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let puts = writer.clone();
        std::thread::spawn(move || LocalSet::new().block_on(&runtime, puts.run(login, member)));
        Ok(writer)
    }

    fn outcomes(&self) -> MutexGuard<'_, Outcomes> {
        self.0.lock().expect("no thread panics with this lock")
    }

    async fn run(self, login: Arc<Login>, member: String) {
        let connection = Rc::new(Connection::new(&login, vec![member]));
        let mut ticks = tokio::time::interval(INTERVAL);
        loop {
            ticks.tick().await;
            tokio::task::spawn_local(self.clone().put(Rc::clone(&connection)));
        }
    }

    async fn put(self, connection: Rc<Connection>) {
        let started = Instant::now();
        self.outcomes().pending.insert(started);
        let result = connection.put("fleet/writer", 0, PUT_TIME_MAX).await;
        let mut outcomes = self.outcomes();
        outcomes.pending.remove(&started);
        if result.is_ok() {
            outcomes.newest_success_start = outcomes.newest_success_start.max(Some(started));
            outcomes.succeeded += 1;
            outcomes.longest_gap = outcomes.gap_so_far();
            outcomes.last_success = Instant::now();
        } else {
            outcomes.failed += 1;
        }
    }

    pub(crate) fn has_succeeded_since(&self, time: Instant) -> bool {
        self.outcomes().newest_success_start > Some(time)
    }

    /// The figures since the last lap. Waits for the puts in flight, so that a timeout counts for the lap that caused it.
    pub(crate) async fn lap(&self) -> Value {
        let end = Instant::now();
        while self.outcomes().pending.first().is_some_and(|&started| started < end) {
            tokio::time::sleep(INTERVAL).await;
        }
        let outcomes = std::mem::replace(&mut *self.outcomes(), Outcomes::new());
        json!({
            "writes": outcomes.succeeded + outcomes.failed,
            "failed_writes": outcomes.failed,
            "write_gap_ms": outcomes.gap_so_far().as_secs_f64() * 1e3,
        })
    }
}
