//! Runs in which a stored value is corrupted without failing any checksum, on any members, while others are down.
//!
//! A transaction keeps comparing that value, so a corrupt replica soon has another state hash too. Both of its branches
//! make one revision, and the clients use other keys, so every response to them must still be right. The checks at the
//! end of each run then show that all replicas serve the true state, that the archive restores it, and
//! that a standby has it.

use std::collections::BTreeMap;
use std::ops::Bound::Unbounded;
use std::time::Duration;

use bytes::Bytes;
use quorate::internals::node::{Node, ReplicaState};
use quorate::internals::state::{Compare, CompareOperator, CompareTarget, Principal, Txn, TxnOp};
use quorate::internals::storage::{Engine as _, Order, Scan, Write};
use quorate::types::{Key, LeaseId};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::scale::short_or_long;
use crate::sim::invariants::Violation;
use crate::sim::machine::{Crash, Settings};
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Action, Fault, Plan, archiving, random_for};
use crate::sim::world::World;
use crate::sim::{run_through, staged};
use crate::storage::MemoryEngine;

const RIGHT: &str = "the right value";
const WRONG: &str = "the wrong value";

/// A transaction runs every `TXN_INTERVAL` steps. It writes the value until this step, and compares it afterwards.
const WRITTEN_BY: u64 = 2_200;
const TXN_INTERVAL: u64 = 50;

/// The steps in which faults begin.
const FAULTS: std::ops::Range<u64> = 3_000..4_500;
const STEPS: u64 = 11_000;

/// A corrupt replica that runs stops serving within this many steps, whichever members are down.
const QUARANTINED_WITHIN: u64 = 4_500;

/// Early commits are sampled at the start of a quarantine, and for one round trip between zones after it.
const QUARANTINE_SAMPLES: usize = 51;

/// The corruption of one run.
#[derive(Default)]
pub(crate) struct Corruption {
    /// How many replicas the plan corrupts.
    pub(crate) planned: usize,
    pub(crate) first: Option<MachineIndex>,
    /// An intact replica that a script has quarantined.
    pub(crate) quarantined: Option<MachineIndex>,
    /// For each unrepaired replica: the number of its current process, and the step since which it has been serving.
    unrepaired: BTreeMap<MachineIndex, (u64, u64)>,
}

impl Corruption {
    pub(crate) fn of(plan: &Plan) -> Self {
        let corrupted = |action: &Action| if let Fault::Corrupt { place } = action.fault { Some(place) } else { None };
        let places: Vec<MachineIndex> = plan.actions.iter().filter_map(corrupted).collect();
        Self { planned: places.len(), first: places.first().copied(), ..Self::default() }
    }
}

/// A corruption plan for every tenth seed from 1000 on, and `None` for other seeds.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    if seed < 1_000 || seed % 10 != 9 {
        return None;
    }
    let mut random = random_for(seed, 11);
    let founders = *[1, 2, 3, 3, 3, 3, 5].choose(&mut random)?;
    let mut places: Vec<MachineIndex> = (0..founders).collect();
    places.shuffle(&mut random);
    let (corrupt, intact) = places.split_at(if random.random_bool(0.6) { 1 } else { founders / 2 + 1 });
    let mut faults = vec![(1_200, Fault::FirstRevision { place: 0 })];
    // A snapshot starts the checkpoint that stores the value.
    faults.extend(places.iter().map(|place| (WRITTEN_BY + 200, Fault::Snapshot { place: *place })));
    let at = random.random_range(FAULTS);
    faults.extend(corrupt.iter().map(|place| (at, Fault::Corrupt { place: *place })));
    for place in intact.iter().copied().take(random.random_range(0..=founders / 2)) {
        faults.push((random.random_range(FAULTS), Fault::Kill { place, back_after: random.random_range(500..9_000) }));
    }
    for _ in 0..4 {
        let place = *places.choose(&mut random)?;
        let others = [
            Fault::Transfer { to: place },
            Fault::Snapshot { place },
            Fault::Compact { place, kept: 20 },
            Fault::Kill { place, back_after: 100 },
            Fault::StoreCut { place, steps: 2_000 },
            Fault::Partition { side: vec![place], steps: 800 },
        ];
        faults.push((at + random.random_range(1..1_500), others.choose(&mut random)?.clone()));
    }
    let base = staged(STEPS, faults);
    let settings = Settings { founders, archive: Some(archiving(&mut random)), ..base.settings };
    Some(Plan { seed, settings, clients: 0, writers: vec![corrupt[0]], readers: vec![0], access: None, ..base })
}

/// The rows that end with `value`, with that suffix stripped.
fn rows_with(engine: &MemoryEngine, value: &str) -> Vec<(Bytes, Vec<u8>)> {
    let all =
        Scan { start: Unbounded, end: Unbounded, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX };
    let rows = engine.scan(all).expect("memory does not fail").into_iter();
    rows.filter_map(|(key, row)| Some((key, row.strip_suffix(value.as_bytes())?.to_vec()))).collect()
}

impl World {
    /// Kills a process, changes the value in its state store, and starts it again.
    pub(crate) fn corrupt(&mut self, place: MachineIndex) -> Result<(), Violation> {
        self.crash(place, Crash::Kill, Some(self.now + 1))?;
        for engine in self.machines[place].engines.all() {
            let wrong = |(key, head): (Bytes, Vec<u8>)| Write::Put(key, [&head[..], WRONG.as_bytes()].concat().into());
            engine.commit(rows_with(&engine, RIGHT).into_iter().map(wrong).collect()).expect("memory does not fail");
            engine.flush().expect("memory does not fail");
        }
        self.corruption.unrepaired.insert(place, (0, 0));
        Ok(())
    }

    /// Writes or compares the value, through each machine in turn.
    pub(crate) fn use_corruptible_value(&self) {
        if self.corruption.planned == 0 || !self.now.is_multiple_of(TXN_INTERVAL) || self.now >= self.plan.steps {
            return;
        }
        let key = |name: &str| Key::new(name.to_owned()).expect("a key");
        let outcome = format!("~outcome/{}", self.now);
        let put = |name: &str, value: &'static str| {
            vec![TxnOp::Put { key: key(name), value: value.into(), lease: LeaseId::ZERO }]
        };
        let txn = if self.now < WRITTEN_BY {
            Txn { success: put("~value", RIGHT), ..Txn::default() }
        } else {
            let (target, operator) = (CompareTarget::Value(RIGHT.into()), CompareOperator::Equal);
            let compares = vec![Compare { key: key("~value"), target, operator }];
            Txn { compares, success: put(&outcome, "equal"), failure: put(&outcome, "other") }
        };
        self.machines[(self.now / TXN_INTERVAL) as usize % self.plan.settings.founders].within(|node, runtime| {
            let (node, deadline) = (node.clone(), Node::deadline_in(Duration::from_millis(200)));
            runtime.spawn(async move { drop(node.write(txn, Principal::System, None, deadline).await) });
        });
    }

    /// Lets the standby run. In every other plan, it keeps verifying itself while replicas are corrupt.
    pub(crate) fn step_standby(&mut self) -> Result<(), Violation> {
        let Some(standby) = &mut self.standby else { return Ok(()) };
        standby.step(self.now, &self.machines);
        if self.now.is_multiple_of(300) && self.plan.seed % 20 < 10 && !self.corruption.unrepaired.is_empty() {
            standby.verify();
        }
        let key = Key::new("~value").expect("a key");
        let record = standby.view().and_then(|view| view.get(&key).expect("memory does not fail"));
        // Check only runs with one corrupt replica: a corrupt majority would confirm the wrong value to the standby.
        match record.filter(|record| record.value == WRONG && self.corruption.planned == 1) {
            Some(record) => Err(Violation::new("a standby never takes a corrupt value", format!("{record:?}"))),
            None => Ok(()),
        }
    }

    /// Records the early commits of the first corrupt replica while it is quarantined.
    pub(crate) fn sample_quarantine(&mut self) {
        let samples = &mut self.measures.early_commits_in_quarantine;
        let Some(place) = self.corruption.first.filter(|_| samples.len() < QUARANTINE_SAMPLES) else { return };
        let machine = &self.machines[place];
        let replica = machine.node().and_then(Node::local_verification);
        if replica.is_some_and(|replica| replica.state == ReplicaState::Quarantined) {
            samples.push((self.now, machine.fast_paths().early_commits));
        }
    }

    /// Whether a machine's replica may still be corrupt. Fails if it has served corrupt data for too long.
    pub(crate) fn is_corrupt(&mut self, place: MachineIndex) -> Result<bool, Violation> {
        let machine = &self.machines[place];
        let Some((life, since)) = self.corruption.unrepaired.get_mut(&place) else { return Ok(false) };
        let replica = machine.node().and_then(Node::local_verification).expect("it has started");
        if std::mem::replace(life, machine.lives) != machine.lives || replica.state == ReplicaState::Quarantined {
            *since = self.now;
        } else if machine.engines.all().iter().all(|engine| rows_with(engine, WRONG).is_empty()) {
            self.measures.repairs += u64::from(replica.report.is_some_and(|report| report.repaired_at.is_some()));
            self.corruption.unrepaired.remove(&place);
            return Ok(false);
        } else if self.now > *since + QUARANTINED_WITHIN {
            let what = format!("machine {place} serves since step {since}: {replica:?}");
            return Err(Violation::new("a corrupt replica stops serving", what));
        }
        Ok(true)
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn corruption_does_not_spread_to_other_replicas_the_archive_or_a_standby() {
    let reports: Vec<_> =
        (1_000..short_or_long(1_020, 1_040)).filter_map(plan).map(|plan| run_through(&plan)).collect();
    assert!(reports.iter().all(|report| report.coverage.archived.2 > 0), "every archive is restored");
    assert!(reports.iter().map(|report| report.measures.repairs).sum::<u64>() >= reports.len() as u64);
}

/// In this plan, the standby reads a corrupt value. The only member repairs itself before the standby's scrub ends.
#[apply(concurrent_test!)]
fn a_standby_discards_what_it_read_before_its_source_was_repaired() {
    assert_eq!(run_through(&plan(94_949).unwrap()).measures.repairs, 1);
}
