//! Runs on the storage that ships, with the two rules of docs/operate/disk.md as their invariants.
//!
//! - Whatever a cluster accepts, a member with the same disk can catch up on, restart with and delete.
//! - A corrupt value is repaired from any member that has it. If none has, only what needs that value fails.
//!
//! As in all runs, no process may exit and no replica may quarantine itself.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate::internals::host::SimulatedDisk as _;
use quorate::internals::node::{Node, Role, WriteError};
use quorate::internals::raft::Timers;
use quorate::internals::state::{Compare, CompareOperator, CompareTarget, Txn, TxnOp};
use quorate::types::{Key, LeaseId, Selector};
use rand::seq::SliceRandom as _;
use rand::{Rng as _, RngExt};

use crate::sim::disk::{DISK_BYTES, Disk};
use crate::sim::invariants::Violation;
use crate::sim::machine::{Crash, Settings};
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Fault, Plan};
use crate::sim::script::{Script, TIMEOUT};
use crate::sim::survivor::SurvivorCopy;
use crate::sim::world::World;
use crate::sim::{run_through, staged};

const VALUE_BYTES: usize = 12_000;
const HEADER_BYTES: i64 = 24;
pub(crate) const MEMBERS: usize = 3;

/// A disk is full once it has rejected writes for this many steps.
const FULL_AFTER: u64 = 3_000;

/// A plan for every tenth seed from 1000 on, and `None` for other seeds.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    let scripts: [Script; 6] =
        [full_disks, garbage_on_full_disks, corrupt_values, lost_value, lagging_quarantine, no_space_for_the_state];
    (seed >= 1_000 && seed % 10 == 3).then(|| scripted(seed, scripts[(seed / 10) as usize % scripts.len()]))
}

pub(crate) fn scripted(seed: u64, script: Script) -> Plan {
    let base = staged(2_000, [(1_200, Fault::FirstRevision { place: 0 })]);
    let (timers, script) = (Timers::default(), Some(script));
    let settings = Settings {
        timers,
        snapshot_log_bytes: 128 << 10,
        overlay_bytes: 128 << 10,
        archive: None,
        script,
        ..base.settings
    };
    Plan { seed, settings, clients: 0, access: None, ..base }
}

fn key(number: usize) -> Key {
    Key::new(format!("~{number:04}")).unwrap()
}

pub(crate) fn put(number: usize, value: &Bytes) -> Txn {
    Txn { success: vec![TxnOp::Put { key: key(number), value: value.clone(), lease: LeaseId::ZERO }], ..Txn::default() }
}

fn delete(number: usize) -> TxnOp {
    TxnOp::Delete { selector: Selector::Key(key(number)) }
}

/// Goes through the log, and changes nothing.
fn compare(number: usize, value: &Bytes) -> Txn {
    let compare =
        Compare { key: key(number), target: CompareTarget::Value(value.clone()), operator: CompareOperator::Equal };
    Txn { compares: vec![compare], success: vec![delete(9_999)], ..Txn::default() }
}

pub(crate) fn require(holds: bool, invariant: &'static str, what: impl std::fmt::Debug) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(invariant, format!("{what:?}"))) }
}

type Values = BTreeMap<usize, Bytes>;

impl World {
    pub(crate) fn disk(&self, place: MachineIndex) -> &Disk {
        self.machines[place].disk.as_ref().unwrap()
    }

    fn random_value(&mut self) -> Bytes {
        let mut value = vec![0; VALUE_BYTES];
        self.random.fill_bytes(&mut value);
        value.into()
    }

    fn put_all(&mut self, numbers: impl Iterator<Item = usize>) -> Result<Values, Violation> {
        let values: Values = numbers.map(|number| (number, self.random_value())).collect();
        values.iter().try_for_each(|(number, value)| self.commit(0, &put(*number, value)))?;
        Ok(values)
    }

    /// Adds keys until the disks are full.
    fn fill_from(&mut self, first: usize) -> Result<Values, Violation> {
        let (mut values, mut accepted_at) = (Values::new(), self.now);
        while self.now < accepted_at + FULL_AFTER {
            let value = self.random_value();
            if self.try_txn(0, put(first + values.len(), &value))?.is_ok() {
                values.insert(first + values.len(), value);
                accepted_at = self.now;
            } else {
                self.pass(100)?;
            }
        }
        Ok(values)
    }

    /// Makes the log grow until the running members have purged all that it has now.
    fn purge(&mut self) -> Result<(), Violation> {
        let (leader, filler) = (self.settle()?, compare(9_999, &self.random_value()));
        let last = self.status_of(leader).last_log_index;
        self.until("the log is purged", |world| {
            world.commit(leader, &filler)?;
            Ok(world.running().iter().all(|(_, status)| status.purged_index > last))
        })
    }

    fn compact_all(&mut self) -> Result<(), Violation> {
        let place = self.settle()?;
        self.compact_at(place)
    }

    pub(crate) fn compact_at(&mut self, place: MachineIndex) -> Result<(), Violation> {
        let revision = self.status_of(place).revision;
        self.checks.compaction_ordered(revision);
        let compact = |node: Node| async move { node.compact(revision, Node::deadline_in(TIMEOUT)).await };
        assert_eq!(self.run_on(place, compact)?.unwrap(), revision);
        self.pass(300)
    }

    fn restart_now(&mut self, place: MachineIndex) -> Result<(), Violation> {
        let how = if self.random.random_bool(0.5) {
            Crash::Kill
        } else {
            Crash::PowerCut(self.random.random_range(0..1_000))
        };
        self.crash(place, how, None)?;
        self.boot(place)
    }

    fn all_serve(&mut self, values: &Values) -> Result<(), Violation> {
        (0..MEMBERS).try_for_each(|place| {
            self.until("every value that a member has is served by all", |world| {
                let Some(view) = world.view(place)? else { return Ok(false) };
                for (number, value) in values {
                    let Ok(record) = view.get(&key(*number)) else { return Ok(false) };
                    require(record.is_some_and(|record| record.value == value), "a read is right or fails", number)?;
                }
                Ok(true)
            })
        })
    }

    /// Damages a value or its header.
    fn damage_value(&mut self, place: MachineIndex, value: &Bytes, is_unreadable: bool) -> bool {
        let distance = match self.random.random_bool(0.3) {
            true => self.random.random_range(-HEADER_BYTES..0),
            false => self.random.random_range(16..VALUE_BYTES as i64),
        };
        self.disk(place).damage(&value[..16], distance, is_unreadable)
    }
}

fn full_disks(world: &mut World) -> Result<(), Violation> {
    let mut values = world.fill_from(0)?;
    let count = values.len();
    require((count * VALUE_BYTES) as u64 > DISK_BYTES / 5, "a store may take a fifth of the disk", count)?;
    // The next leader keeps no log for a member that it has never heard.
    let away = world.settle()?;
    world.crash(away, Crash::Kill, None)?;
    world.purge()?;
    // Other files leave space for the snapshot, but not for a second state.
    let taken = world.disk(away).space().free.saturating_sub((count * VALUE_BYTES) as u64 * 5 / 4);
    world.disk(away).foreign.store(taken, Ordering::Relaxed);
    world.boot(away)?;
    world.until("a member without space raises an alarm", |world| {
        Ok(world.status_of(away).alarms.iter().any(|alarm| alarm.detail.contains("does not fit")))
    })?;
    world.disk(away).foreign.store(0, Ordering::Relaxed);
    world.restart_now(away)?;
    world.settle()?;
    let before = world.machines[away].snapshots();
    world.restart_now(away)?;

    let deleted: Vec<_> = (0..count).filter(|number| number % 5 < 2).collect();
    world.commit(0, &Txn { success: deleted.iter().copied().map(delete).collect(), ..Txn::default() })?;
    values.retain(|number, _| !deleted.contains(number));
    world.compact_all()?;
    values.extend(world.put_all(count..count + deleted.len() / 2)?);
    world.purge()?;
    world.purge()?;
    world.until("old snapshots are removed", |_| Ok(before.iter().all(|file| !file.exists())))?;
    world.all_serve(&values)
}

/// Other files leave so little space that only collecting the garbage of deletes lets writes resume.
fn garbage_on_full_disks(world: &mut World) -> Result<(), Violation> {
    let values = world.put_all(0..100)?;
    world.purge()?;
    (0..MEMBERS).for_each(|place| world.disk(place).foreign.store(DISK_BYTES * 5 / 8, Ordering::Relaxed));
    world.pass(FULL_AFTER)?;
    let added = world.fill_from(values.len())?.len();
    require(added > 0, "a store that is too large for a catch-up keeps accepting writes", added)?;
    let count = values.len() + added;
    world.commit(
        0,
        &Txn { success: (0..count).filter(|number| number % 5 < 2).map(delete).collect(), ..Txn::default() },
    )?;
    world.compact_all()?;
    world.put_all(count..count + count / 6).map(drop)
}

/// A quarantined member returns when it lacks more log than fits beside its refill.
fn lagging_quarantine(world: &mut World) -> Result<(), Violation> {
    let values = world.put_all(0..(DISK_BYTES / 6) as usize / VALUE_BYTES)?;
    world.purge()?;
    let leader = world.settle()?;
    let away = (leader + 1) % MEMBERS;
    world.crash(away, Crash::Kill, None)?;
    // An unreadable marker counts as a quarantine.
    std::fs::write(world.machines[away].folder.join("quarantined.json"), "").unwrap();
    world.corruption.quarantined = Some(away);
    let filler = compare(9_999, &vec![0; 10 * VALUE_BYTES].into());
    for _ in 0..world.random.random_range(values.len() * 15..values.len() * 19) / 100 {
        world.commit(leader, &filler)?;
    }
    world.boot(away)?;
    world.until("a quarantined member is refilled", |world| {
        let log_bytes = world.disk(away).log_bytes();
        require(log_bytes < DISK_BYTES / 5, "the log leaves the space for a refill", log_bytes)?;
        Ok(world.has_alarm(away, "replica_repaired"))
    })?;
    world.all_serve(&values)
}

/// Other files leave a member that must rebuild its state only the space for its vote.
fn no_space_for_the_state(world: &mut World) -> Result<(), Violation> {
    let mut values = world.put_all(0..48)?;
    world.purge()?;
    let leader = world.settle()?;
    let full = (leader + 1) % MEMBERS;
    world.crash(full, Crash::Kill, None)?;
    world.disk(full).remove_state();
    let free = world.random.random_range(20_000..120_000);
    world.disk(full).free_max.store(free, Ordering::Relaxed);
    world.boot(full)?;
    world.until("a member without space raises an alarm", |world| {
        Ok(world.status_of(full).alarms.iter().any(|alarm| alarm.detail.contains("the state does not fit")))
    })?;
    world.restart_now(full)?;
    let (other, term) = (MEMBERS - leader - full, world.status_of(leader).term);
    world.crash(leader, Crash::Kill, None)?;
    world.until("a member without space votes", |world| {
        let status = world.status_of(other);
        Ok(status.role == Role::Leader && status.term > term)
    })?;
    require(world.view(full)?.is_none(), "a member without its state serves nothing", full)?;
    world.boot(leader)?;
    values.extend([(48, world.random_value())]);
    world.commit(other, &put(48, &values[&48]))?;
    world.disk(full).free_max.store(DISK_BYTES, Ordering::Relaxed);
    world.all_serve(&values)
}

fn corrupt_values(world: &mut World) -> Result<(), Violation> {
    let mut values = world.put_all(0..48)?;
    let garbage: Vec<_> = values.values().step_by(8).cloned().collect();
    values.extend(world.put_all((0..48).step_by(8))?);
    world.compact_all()?;
    world.purge()?;
    // A bad sector also damages a neighbour, so these are not next to each other.
    let mut victims: Vec<_> = (2..48).step_by(4).collect();
    victims.shuffle(&mut world.random);
    for (round, victims) in victims.chunks(MEMBERS).enumerate() {
        for (place, number) in victims.iter().enumerate() {
            let is_unreadable = (round + place) % 2 == 0;
            assert!(world.damage_value(place, &values[number], is_unreadable));
            world.damage_value(place, &garbage[(round + place) % garbage.len()], !is_unreadable);
        }
        let place = world.random.random_range(0..MEMBERS);
        match round {
            0 => {
                let compares = victims.iter().flat_map(|number| compare(*number, &values[number]).compares).collect();
                world.commit(place, &Txn { compares, ..put(100, &"equal".into()) })?;
                values.insert(100, "equal".into());
            }
            1 => (0..MEMBERS).try_for_each(|place| world.restart_now(place))?,
            2 => (0..MEMBERS).try_for_each(|place| {
                world.crash(place, Crash::Kill, None)?;
                world.disk(place).remove_state();
                world.boot(place)
            })?,
            _ => {
                // Garbage collection has to move the corrupt values.
                let others: Vec<_> = (0..48).filter(|number| number % 4 != 2).collect();
                world
                    .commit(place, &Txn { success: others.iter().copied().map(delete).collect(), ..Txn::default() })?;
                values.retain(|number, _| !others.contains(number));
                world.compact_all()?;
            }
        }
        world.all_serve(&values)?;
    }
    world.purge()
}

fn lost_value(world: &mut World) -> Result<(), Violation> {
    let mut values = world.put_all(0..24)?;
    world.purge()?;
    world.purge()?;
    let number = world.random.random_range(0..values.len());
    let value = values.remove(&number).unwrap();
    assert!((0..MEMBERS).all(|place| world.damage_value(place, &value, false)));
    let alarms = |world: &World| (0..MEMBERS).filter(|place| world.has_alarm(*place, "value_lost")).count();
    for restarted in 0..2 {
        world.until("a lost value raises an alarm", |world| Ok(alarms(world) == MEMBERS))?;
        world.all_serve(&values)?;
        for place in 0..MEMBERS {
            let outcome = world.try_txn(place, compare(number, &value))?;
            require(
                matches!(outcome, Err(WriteError::NotReady(_))),
                "a write that needs a lost value is refused",
                outcome,
            )?;
        }
        world.purge()?;
        world.restart_now(restarted)?;
    }
    values.extend(world.put_all([number, 24].into_iter())?);
    world.compact_all()?;
    world.until("overwriting a lost value ends its alarm", |world| Ok(alarms(world) == 0))?;
    world.all_serve(&values)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_member_catches_up_on_restarts_with_and_deletes_whatever_the_cluster_has_accepted() {
    run_through(&scripted(1, full_disks));
}

/// With this seed, a power cut right after the catch-up makes the member rebuild its state.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_rebuild_that_does_not_fit_beside_the_old_state_replaces_it() {
    run_through(&scripted(1_083, full_disks));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn deletes_free_the_disks_of_a_store_that_is_too_large_for_a_catch_up() {
    run_through(&scripted(1, garbage_on_full_disks));
}

#[apply(concurrent_test!)]
fn a_quarantined_member_is_refilled_although_the_log_that_it_lacks_does_not_fit() {
    run_through(&scripted(1, lagging_quarantine));
}

#[apply(concurrent_test!)]
fn a_member_without_space_for_its_state_votes_and_loads_it_later() {
    run_through(&scripted(1, no_space_for_the_state));
}

/// Only the load shows how large the state is, because these values compress well.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_load_of_a_received_snapshot_stops_before_it_fills_the_disk() {
    run_through(&scripted(1, |world| {
        let away = world.settle()?;
        world.crash(away, Crash::Kill, None)?;
        let leader = world.settle()?;
        let values: Values = (0..100).map(|number| (number, vec![number as u8; VALUE_BYTES].into())).collect();
        values.iter().try_for_each(|(number, value)| world.commit(leader, &put(*number, value)))?;
        world.purge()?;
        let taken = world.disk(away).space().free - (values.len() * VALUE_BYTES) as u64 / 2;
        world.disk(away).foreign.store(taken, Ordering::Relaxed);
        world.boot(away)?;
        world.until("a member without space raises an alarm", |world| {
            Ok(world.status_of(away).alarms.iter().any(|alarm| alarm.detail.contains("does not fit")))
        })?;
        world.disk(away).foreign.store(0, Ordering::Relaxed);
        world.all_serve(&values)
    }));
}

#[apply(concurrent_test!)]
fn members_with_different_corrupt_values_repair_each_other() {
    run_through(&scripted(1, corrupt_values));
}

#[apply(concurrent_test!)]
fn a_value_that_no_member_has_fails_alone_until_it_is_overwritten() {
    run_through(&scripted(1, lost_value));
}

#[apply(concurrent_test!)]
fn the_last_survivor_is_recovered_whole_if_it_has_one_intact_copy_of_each_current_value() {
    run_through(&scripted(1, |world| {
        let mut values = world.put_all(0..24)?;
        let superseded = values[&0].clone();
        world.purge()?;
        values.extend(world.put_all([0, 24, 25].into_iter())?);
        world.settle()?;
        world.inject(&Fault::Snapshot { place: 0 })?;
        world.pass(1_000)?;
        values.extend(world.put_all(26..27)?);
        world.settle()?;
        world.crash(0, Crash::Kill, None)?;
        let (covered_entry, only_in_log) = (("log", &values[&24]), ("snapshots", &values[&25]));
        for flips in [vec![("snapshots", &superseded)], vec![covered_entry], vec![covered_entry, only_in_log]] {
            let copy = SurvivorCopy::of(&world.machines[0]);
            flips.into_iter().for_each(|(folder, value)| copy.flip(folder, value));
            let is_whole = copy
                .recover()
                .map(|found| values.iter().all(|(number, value)| found.get(&key(*number)) == Some(value)));
            require(matches!(is_whole, Ok(true)), "corruption in bytes that nothing needs has no effect", is_whole)?;
        }
        world.boot(0)
    }));
}

#[apply(concurrent_test!)]
fn a_restart_keeps_the_debt_of_compaction_until_it_is_repaid() {
    run_through(&scripted(1, |world| {
        let debt = |world: &World| world.machines[0].gauge("quorate_store_compaction_debt_bytes");
        world.put_all(0..16)?;
        // Compaction waits for this view, and then for disk space.
        let view = world.view(0)?.unwrap();
        world.put_all(0..16)?;
        world.compact_all()?;
        world.put_all(0..16)?;
        world.pass(2_000)?;
        let before = debt(world);
        require(before > Some(0.0), "writes that outrun compaction are its debt", before)?;
        world.crash(0, Crash::Kill, None)?;
        drop(view);
        world.disk(0).foreign.store(world.disk(0).space().free - 20_000, Ordering::Relaxed);
        world.boot(0)?;
        world.until("a member restarts on a full disk", |world| Ok(debt(world).is_some()))?;
        require(debt(world) > Some(0.0), "a restart keeps the debt of compaction", before)?;
        world.disk(0).foreign.store(0, Ordering::Relaxed);
        world.until("compaction repays its debt", |world| Ok(debt(world) == Some(0.0)))
    }));
}

#[apply(concurrent_test!)]
fn a_view_keeps_its_versions_during_a_compaction() {
    run_through(&scripted(1, |world| {
        let (values, view) = (world.put_all(0..4)?, world.view(0)?.unwrap());
        world.put_all(0..5)?;
        world.compact_all()?;
        world.pass(1_000)?;
        values.iter().try_for_each(|(number, value)| {
            let is_same = view.get(&key(*number)).map(|record| record.is_some_and(|record| record.value == value));
            require(matches!(is_same, Ok(true)), "a view does not change", is_same)
        })
    }));
}

#[apply(concurrent_test!)]
fn an_old_leader_drops_its_uncommitted_entries_after_a_crash_during_a_catch_up() {
    run_through(&scripted(1, |world| {
        let old = world.settle()?;
        world.inject(&Fault::Partition { side: vec![old], steps: 4_500 })?;
        world.try_txn(old, put(0, &"never committed".into()))?.unwrap_err();
        let tail = world.status_of(old).last_log_index;
        world.crash(old, Crash::Kill, None)?;
        let new = world.settle()?;
        let status = world.status_of(new);
        assert!(status.role == Role::Leader && status.last_log_index <= tail, "{tail:?}: {status:?}");
        let before = world.machines[new].snapshots();
        world.inject(&Fault::Snapshot { place: new })?;
        world.until("a snapshot is taken", |world| Ok(world.machines[new].snapshots() != before))?;
        // The crash comes after the received file has its name, and before the log is truncated.
        let file = world.machines[new].snapshots().pop().unwrap();
        std::fs::copy(&file, world.machines[old].folder.join("snapshots").join(file.file_name().unwrap())).unwrap();
        world.boot(old)?;
        let values = world.put_all(0..2)?;
        world.all_serve(&values)
    }));
}
