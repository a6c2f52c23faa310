//! Simulated watchers. Each watches some keys, on one machine after another.
//!
//! A watcher resumes after the last revision that it received, whatever happened to the previous machine. Short watches
//! come and go beside it, on keys, prefixes and ranges that overlap. Progress notifications and the closing of watches
//! belong to `service`, and are not simulated.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate::internals::node::{KeyChange, Node, WatchError, WatchSpec};
use quorate::internals::state::{Record, VersionedRecord};
use quorate::types::{KeyRange, Revision, Selector};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::sim::clients::{PLAIN, key};
use crate::sim::invariants::Violation;
use crate::sim::machine::Machine;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{MACHINES, random_for};
use crate::sim::world::World;

/// The maximum steps for which a watcher stays at one machine.
const STAY: u64 = 3_000;

/// The steps until a watcher retries after a failed watch.
const RETRY_AFTER: u64 = 40;

/// The most short watches beside one watcher.
const SHORT_WATCHES_MAX: usize = 3;

/// The mean number of steps between two short watches. Each lasts at most `SHORT_STAY` steps.
const SHORT_INTERVAL: u32 = 100;
const SHORT_STAY: u64 = 400;

/// A short watch replays at most this many revisions.
const SHORT_REPLAY: u64 = 12;

/// Identifies the separate random generator of the short watches.
const SHORT_RANDOM: u64 = 0x5707;

/// A change, and the key's previous record.
pub(crate) type Seen = (VersionedRecord, Option<Record>);

/// An event that a watcher receives.
#[derive(Debug, Clone)]
pub(crate) enum WatchEvent {
    /// All matching changes up to this revision.
    Changes(Vec<Seen>, Revision),
    /// History was compacted up to this revision.
    Compacted(Revision),
    /// The watch failed with this error.
    Failed(String),
}

/// A watch on one machine. Dropping it closes the watch.
#[derive(Default)]
struct OpenWatch {
    events: Arc<Mutex<Vec<WatchEvent>>>,
    _open: Option<DropGuard>,
}

impl OpenWatch {
    /// Nothing arrives if no process runs on the machine.
    fn new(machine: &Machine, wanted: WatchSpec) -> Self {
        let (events, closed) = (Arc::<Mutex<Vec<WatchEvent>>>::default(), CancellationToken::new());
        machine.within(|node, runtime| {
            runtime.spawn(closed.clone().run_until_cancelled_owned(receive(node.clone(), wanted, Arc::clone(&events))));
        });
        Self { events, _open: Some(closed.drop_guard()) }
    }

    fn take_events(&self) -> Vec<WatchEvent> {
        std::mem::take(&mut *self.events.lock())
    }
}

async fn receive(node: Node, wanted: WatchSpec, events: Arc<Mutex<Vec<WatchEvent>>>) {
    let mut watcher = match node.watch(wanted) {
        Ok(watcher) => watcher,
        Err(error) => return events.lock().push(WatchEvent::Failed(error.to_string())),
    };
    let seen = |(change, previous): (&KeyChange, Option<&Record>)| (change.record.clone(), previous.cloned());
    let last = loop {
        match watcher.next().await {
            Ok(batch) => events.lock().push(WatchEvent::Changes(batch.iter().map(seen).collect(), watcher.delivered())),
            Err(WatchError::Compacted { oldest }) => break WatchEvent::Compacted(oldest),
            Err(WatchError::Failed(error)) => break WatchEvent::Failed(error.to_string()),
        }
    };
    events.lock().push(last);
}

/// A watch that does not resume.
struct ShortWatch {
    wanted: WatchSpec,
    until: u64,
    watch: OpenWatch,
}

/// A key, a prefix or a range of the keys that clients write most.
fn draw_selector(random: &mut SmallRng) -> Selector {
    let first = random.random_range(0..4);
    match random.random_range(0..3) {
        0 => Selector::Key(key(first)),
        1 => Selector::Range(KeyRange::prefix(*["", "k", "k00", "g", PLAIN].choose(random).unwrap()).unwrap()),
        _ => {
            let end = key(first + random.random_range(1..6)).into_bytes();
            Selector::Range(KeyRange::new(key(first).into_bytes(), Some(end)).unwrap())
        }
    }
}

pub(crate) struct Watcher {
    /// The watched keys, and the last revision that the watcher has received.
    pub(crate) wanted: WatchSpec,
    /// The machine that serves the watch, and the number of its process.
    at: Option<(MachineIndex, u64)>,
    until: u64,
    watch: OpenWatch,
    short: Vec<ShortWatch>,
    /// The random generator for the short watches.
    random: Option<SmallRng>,
}

impl Watcher {
    fn new(selector: Selector, previous: bool) -> Self {
        let wanted = WatchSpec { selector, behind: Revision::ZERO, previous, deletes: None };
        Self { wanted, at: None, until: 0, watch: OpenWatch::default(), short: Vec::new(), random: None }
    }

    /// One watcher of all keys with previous values, and one of a single key.
    pub(crate) fn all() -> Vec<Self> {
        vec![Self::new(Selector::Range(KeyRange::all()), true), Self::new(Selector::Key(key(0)), false)]
    }
}

impl World {
    /// Checks the watchers' new events, and moves watchers to other machines now and then.
    pub(crate) fn watch(&mut self) -> Result<(), Violation> {
        for number in 0..self.watchers.len() {
            let watcher = &mut self.watchers[number];
            let is_there = watcher
                .at
                .is_some_and(|(place, life)| self.machines[place].runs() && self.machines[place].lives == life);
            for event in watcher.watch.take_events() {
                watcher.wanted.behind = self.checks.watched(&watcher.wanted, &event)?;
                let behind = watcher.wanted.behind.get();
                let mut why: &[u8] = b"watched";
                if let WatchEvent::Failed(error) = &event {
                    watcher.until = watcher.until.min(self.now + RETRY_AFTER);
                    why = error.as_bytes();
                }
                self.trace.note(&[self.now, number as u64, behind], why);
            }
            if !is_there || watcher.until <= self.now {
                let place = self.random.random_range(0..MACHINES);
                self.move_watcher(number, place);
            }
            self.churn_short_watches(number)?;
        }
        Ok(())
    }

    /// Opens a watcher's watch on a machine, if a process runs there.
    fn move_watcher(&mut self, number: usize, place: MachineIndex) {
        let (watcher, machine) = (&mut self.watchers[number], &self.machines[place]);
        watcher.at = machine.runs().then_some((place, machine.lives));
        watcher.until = self.now + self.random.random_range(1..STAY);
        watcher.watch = OpenWatch::new(machine, watcher.wanted.clone());
    }

    /// Checks and closes the short watches beside a watcher, and now and then opens one on its machine.
    fn churn_short_watches(&mut self, number: usize) -> Result<(), Violation> {
        let newest = self.watchers.iter().map(|watcher| watcher.wanted.behind.get()).max().unwrap_or(0);
        let watcher = &mut self.watchers[number];
        for short in &mut watcher.short {
            for event in short.watch.take_events() {
                short.wanted.behind = self.checks.watched(&short.wanted, &event)?;
                self.trace.note(&[self.now, number as u64, short.wanted.behind.get()], b"short watch");
            }
        }
        watcher.short.retain(|short| short.until > self.now);
        let random = watcher.random.get_or_insert_with(|| random_for(self.plan.seed, SHORT_RANDOM + number as u64));
        if let Some((place, _)) = watcher.at
            && watcher.short.len() < SHORT_WATCHES_MAX
            && random.random_ratio(1, SHORT_INTERVAL)
        {
            let wanted = WatchSpec {
                selector: draw_selector(random),
                behind: Revision::new(newest.saturating_sub(random.random_range(0..=SHORT_REPLAY))),
                previous: random.random_bool(0.8),
                deletes: random.random_bool(0.25).then(|| random.random()),
            };
            let watch = OpenWatch::new(&self.machines[place], wanted.clone());
            watcher.short.push(ShortWatch { wanted, until: self.now + random.random_range(1..SHORT_STAY), watch });
        }
        Ok(())
    }
}
