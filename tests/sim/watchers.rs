//! Simulated watchers. Each watches some keys, on one machine after another.
//!
//! A watcher resumes after the last revision that it received, whatever happened to the previous machine. Progress
//! notifications and the closing of watches belong to `service`, and are not simulated.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate::node::{Lost, Wanted};
use quorate::state::{Record, VersionedRecord};
use quorate::types::{KeyRange, Revision, Selector};
use rand::Rng;

use crate::clients::key;
use crate::invariants::Violation;
use crate::network::MachineIndex;
use crate::plan::MACHINES;
use crate::world::World;

/// A watcher stays at a machine for so many steps at most.
const STAY: u64 = 3_000;

/// It asks again after so many steps where a node does not serve yet.
const ASK_AGAIN: u64 = 40;

/// A change, and what the key was before.
pub(crate) type Seen = (VersionedRecord, Option<Record>);

/// An event that a watcher receives.
#[derive(Debug, Clone)]
pub(crate) enum WatchEvent {
    /// These, which are all up to a revision.
    Changes(Vec<Seen>, Revision),
    /// What follows is given up, up to this revision.
    Compacted(Revision),
    /// Nothing more.
    Nothing(String),
}

pub(crate) struct Watcher {
    /// What it wants, behind what it has heard.
    pub(crate) wanted: Wanted,
    /// The machine, and which of its processes.
    at: Option<(MachineIndex, u64)>,
    until: u64,
    news: Arc<Mutex<Vec<WatchEvent>>>,
}

impl Watcher {
    fn new(selector: Selector, previous: bool) -> Self {
        let wanted = Wanted { selector, behind: Revision::ZERO, previous, deletes: None };
        Self { wanted, at: None, until: 0, news: Arc::default() }
    }

    /// One of everything, with what was there before, and one of a single key.
    pub(crate) fn all() -> Vec<Self> {
        vec![Self::new(Selector::Range(KeyRange::all()), true), Self::new(Selector::Key(key(0)), false)]
    }
}

impl World {
    /// Watchers hear what they were told, and go elsewhere now and then.
    pub(crate) fn watch(&mut self) -> Result<(), Violation> {
        for number in 0..self.watchers.len() {
            let watcher = &mut self.watchers[number];
            let is_there = watcher
                .at
                .is_some_and(|(place, life)| self.machines[place].runs() && self.machines[place].lives == life);
            for news in std::mem::take(&mut *watcher.news.lock()) {
                watcher.wanted.behind = self.checks.watched(&watcher.wanted, &news)?;
                let behind = watcher.wanted.behind.get();
                let mut why: &[u8] = b"watched";
                if let WatchEvent::Nothing(error) = &news {
                    watcher.until = watcher.until.min(self.now + ASK_AGAIN);
                    why = error.as_bytes();
                }
                self.trace.note(&[self.now, number as u64, behind], why);
            }
            if !is_there || watcher.until <= self.now {
                let place = self.random.random_range(0..MACHINES);
                self.follow(number, place);
            }
        }
        Ok(())
    }

    /// A watcher goes to a machine, if a process runs there.
    fn follow(&mut self, number: usize, place: MachineIndex) {
        let (watcher, machine) = (&mut self.watchers[number], &self.machines[place]);
        // Whatever the machine before still says is not heard.
        watcher.news = Arc::default();
        watcher.at = machine.runs().then_some((place, machine.lives));
        watcher.until = self.now + self.random.random_range(1..STAY);
        let (wanted, news) = (watcher.wanted.clone(), Arc::clone(&watcher.news));
        machine.within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let mut follower = match node.follow(wanted) {
                    Ok(follower) => follower,
                    Err(error) => return news.lock().push(WatchEvent::Nothing(error.to_string())),
                };
                // Until nobody hears it any more.
                while Arc::strong_count(&news) > 1 {
                    let told = match follower.next().await {
                        Ok(found) => {
                            let seen = |(change, previous): (&quorate::node::KeyChange, Option<&Record>)| {
                                (change.record.clone(), previous.cloned())
                            };
                            WatchEvent::Changes(found.iter().map(seen).collect(), follower.given())
                        }
                        Err(Lost::Compacted { oldest }) => WatchEvent::Compacted(oldest),
                        Err(Lost::Failed(error)) => WatchEvent::Nothing(error.to_string()),
                    };
                    let is_last = !matches!(told, WatchEvent::Changes(..));
                    news.lock().push(told);
                    if is_last {
                        return;
                    }
                }
            });
        });
    }
}
