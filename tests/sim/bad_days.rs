//! Ordinary bad days, through which etcd keeps serving: trouble with names, slow disks, other programs' files and
//! outages of the archive.
//!
//! Their invariant is that a connected majority with space accepts writes ([`World::accepts`]).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate::internals::host::SimulatedDisk as _;
use quorate::internals::state::Txn;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _};

use crate::sim::disk::DISK_BYTES;
use crate::sim::invariants::Violation;
use crate::sim::machine::{Archiving, Crash, DiskBehaviour, Settings};
use crate::sim::network::MachineIndex;
use crate::sim::network::names::NameServer;
use crate::sim::plan::{AWAY, BUCKET, Fault, Plan};
use crate::sim::run_through;
use crate::sim::script::Script;
use crate::sim::storage::{MEMBERS, put, require, scripted};
use crate::sim::world::World;

/// The steps within which a write is accepted while nothing has to recover.
const AT_ONCE: u64 = 2_000;

/// The steps that a failover may take on healthy disks.
const FAILOVER: u64 = 6_000;

/// A plan for every tenth seed from 1000 on, and `None` for other seeds.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    let scripts: [Script; 7] = [
        silent_name_server,
        swapped_names,
        names_with_useless_addresses,
        slow_disks,
        hanging_state_disk,
        foreign_files,
        small_values,
    ];
    let script = scripts.get((seed / 10) as usize % (scripts.len() + 1));
    (seed >= 1_000 && seed % 10 == 1)
        .then(|| script.map_or_else(|| archive_outage(seed), |script| scripted(seed, *script)))
}

impl World {
    fn random_put(&mut self, number: usize, bytes: usize) -> Txn {
        let mut value = vec![0; bytes];
        self.random.fill_bytes(&mut value);
        put(number, &Bytes::from(value))
    }

    fn all_accept(&mut self, places: impl IntoIterator<Item = MachineIndex>, steps: u64) -> Result<(), Violation> {
        let deadline = self.now + steps;
        places.into_iter().try_for_each(|place| {
            let write = self.random_put(9_000, 8);
            self.accepts(place, &write, deadline.saturating_sub(self.now).max(1))
        })
    }

    /// Writes `keys` values once, in transactions of about 12 KB, and compacts after every eighth of them.
    fn update_all(&mut self, place: MachineIndex, keys: usize, bytes: usize, steps: u64) -> Result<(), Violation> {
        let numbers: Vec<_> = (0..keys).collect();
        for part in numbers.chunks(keys.div_ceil(8)) {
            for numbers in part.chunks(12_000 / bytes) {
                let success = numbers.iter().flat_map(|number| self.random_put(*number, bytes).success).collect();
                self.accepts(place, &Txn { success, ..Txn::default() }, steps)?;
            }
            self.compact_at(place)?;
        }
        Ok(())
    }

    fn use_names(&mut self, server: NameServer) {
        self.wire.model_tcp(2);
        self.wire.set_name_server(server);
        self.wire.reset_old_connections();
    }
}

fn others(place: MachineIndex) -> [MachineIndex; 2] {
    [(place + 1) % MEMBERS, (place + 2) % MEMBERS]
}

/// Each lookup waits for a silent server, and later no server responds. All connections have expired each time.
fn silent_name_server(world: &mut World) -> Result<(), Violation> {
    world.use_names(NameServer::default());
    world.all_accept(0..MEMBERS, FAILOVER)?;
    world.pass(AT_ONCE)?;
    for (delay, is_down) in [(5_000, false), (10_000, true), (0, true)] {
        world.use_names(NameServer { delay, is_down, ..NameServer::default() });
        world.all_accept(0..MEMBERS, FAILOVER)?;
        for place in 0..MEMBERS {
            world.until("reads need no name server", |world| Ok(world.view(place)?.is_some()))?;
        }
    }
    // A new process knows no address.
    world.use_names(NameServer { delay: 5_000, ..NameServer::default() });
    let leader = world.settle()?;
    world.crash(leader, Crash::Kill, None)?;
    world.all_accept(others(leader), FAILOVER)?;
    world.boot(leader)?;
    world.all_accept([leader], 5_000 + FAILOVER)
}

/// All members restart, and for ten seconds their names lead to each other.
fn swapped_names(world: &mut World) -> Result<(), Violation> {
    let places = *[[1, 2, 0], [2, 0, 1], [1, 0, 2], [0, 2, 1]].choose(&mut world.random).unwrap();
    let records = places.into_iter().map(|place| vec![place]).enumerate().collect();
    world.use_names(NameServer { records, ..NameServer::default() });
    (0..MEMBERS).try_for_each(|place| world.crash(place, Crash::Kill, None))?;
    (0..MEMBERS).try_for_each(|place| world.boot(place))?;
    world.pass(10_000)?;
    world.wire.set_name_server(NameServer::default());
    world.all_accept(0..MEMBERS, FAILOVER)?;
    // Each pair of members must be able to serve alone.
    for place in 0..MEMBERS {
        world.settle()?;
        world.crash(place, Crash::Kill, None)?;
        world.all_accept(others(place), FAILOVER)?;
        world.boot(place)?;
    }
    Ok(())
}

/// Each name also has an address that drops packets, and one of another member.
fn names_with_useless_addresses(world: &mut World) -> Result<(), Violation> {
    let silent = MEMBERS;
    (0..MEMBERS).for_each(|place| world.wire.cut(place, silent, true));
    let records: BTreeMap<_, _> = (0..MEMBERS).map(|place| (place, vec![silent, others(place)[0], place])).collect();
    world.use_names(NameServer { records, ..NameServer::default() });
    world.all_accept(0..MEMBERS, FAILOVER)
}

fn slow_disks(world: &mut World) -> Result<(), Violation> {
    let sync = *[600, 1_500, 3_000].choose(&mut world.random).unwrap();
    failovers_with_fsyncs_of(world, sync)
}

/// The leader crashes while one follower's disk is slow, and restarts while all are.
fn failovers_with_fsyncs_of(world: &mut World, sync: u64) -> Result<(), Violation> {
    let slow = DiskBehaviour { sync: (sync, sync), ..world.plan.behaviour };
    let limit = FAILOVER + 10 * sync;
    let leader = world.settle()?;
    let first_term = world.status_of(leader).term.get();
    world.machines[others(leader)[0]].behaviour = slow;
    world.crash(leader, Crash::Kill, None)?;
    world.all_accept(others(leader), limit)?;
    world.boot(leader)?;
    let leader = world.settle()?;
    world.machines.iter_mut().for_each(|machine| machine.behaviour = slow);
    world.all_accept(0..MEMBERS, limit)?;
    world.inject(&Fault::Restart { place: leader, back_after: 1_000 })?;
    world.pass(limit)?;
    world.all_accept(0..MEMBERS, limit)?;
    let leader = world.settle()?;
    world.crash(leader, Crash::Kill, None)?;
    world.all_accept(others(leader), limit)?;
    let terms = world.status_of(others(leader)[0]).term.get() - first_term;
    world.machines.iter_mut().for_each(|machine| machine.behaviour = world.plan.behaviour);
    world.boot(leader)?;
    require(terms <= 15, "slow votes do not multiply elections", terms)
}

fn hanging_state_disk(world: &mut World) -> Result<(), Violation> {
    let leader = world.settle()?;
    world.disk(leader).is_state_hanging.store(true, Ordering::Relaxed);
    // Several times what the leader's memory holds.
    for number in 0..48 {
        let write = world.random_put(number, 12_000);
        world.accepts(others(leader)[number % 2], &write, FAILOVER + AT_ONCE)?;
    }
    world.until("a hanging state disk raises an alarm", |world| Ok(world.has_alarm(leader, "disk_stalled")))?;
    world.disk(leader).is_state_hanging.store(false, Ordering::Relaxed);
    world.all_accept(0..MEMBERS, FAILOVER)
}

/// Another program's file leaves a follower, and then the leader, less than its reserve.
fn foreign_files(world: &mut World) -> Result<(), Violation> {
    let keys = DISK_BYTES as usize / 6 / 12_000;
    world.update_all(0, keys, 12_000, AT_ONCE)?;
    for (is_leader, steps) in [(false, AT_ONCE), (true, FAILOVER)] {
        let leader = world.settle()?;
        let full = if is_leader { leader } else { others(leader)[0] };
        let left = world.random.random_range(DISK_BYTES / 20..DISK_BYTES / 6);
        world.disk(full).foreign.store(world.disk(full).space().free - left, Ordering::Relaxed);
        world.pass(AT_ONCE)?;
        world.update_all(others(full)[0], keys, 12_000, steps)?;
        world.disk(full).foreign.store(0, Ordering::Relaxed);
    }
    Ok(())
}

fn small_values(world: &mut World) -> Result<(), Violation> {
    let bytes = *[200, 500, 1_500].choose(&mut world.random).unwrap();
    (0..4).try_for_each(|_| world.update_all(0, DISK_BYTES as usize / 8 / (bytes + 100), bytes, AT_ONCE))
}

/// The log since the outage began outgrows a disk that has seven times the data.
fn archive_outage(seed: u64) -> Plan {
    let plan = scripted(seed, |world| {
        world.inject(&Fault::Store { behaviour: AWAY, steps: u64::MAX / 2 })?;
        (0..9).try_for_each(|_| world.update_all(0, DISK_BYTES as usize / 7 / 12_000, 12_000, AT_ONCE))
    });
    let archive = Some(Archiving { flush: 200, flush_bytes: 1 << 20, full: "0 3 * * *", url: BUCKET });
    Plan { settings: Settings { archive, ..plan.settings }, ..plan }
}

#[apply(concurrent_test!)]
fn a_silent_or_failed_name_server_stops_no_write_and_no_read() {
    run_through(&scripted(1, silent_name_server));
}

#[apply(concurrent_test!)]
fn members_whose_names_were_swapped_serve_once_the_names_are_right() {
    run_through(&scripted(1, swapped_names));
}

#[apply(concurrent_test!)]
fn a_name_works_if_one_of_its_addresses_does() {
    run_through(&scripted(1, names_with_useless_addresses));
}

#[apply(concurrent_test!)]
fn a_leader_is_elected_although_an_fsync_outlasts_the_election_timeout() {
    run_through(&scripted(1, |world| failovers_with_fsyncs_of(world, 600)));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_leader_is_elected_with_fsyncs_of_seconds() {
    run_through(&scripted(1, |world| failovers_with_fsyncs_of(world, 1_500)));
    run_through(&scripted(1, |world| failovers_with_fsyncs_of(world, 3_000)));
}

#[apply(concurrent_test!)]
fn a_leader_whose_state_disk_hangs_is_replaced_and_raises_an_alarm() {
    run_through(&scripted(1, hanging_state_disk));
}

#[apply(concurrent_test!)]
fn other_files_on_one_members_disk_stop_no_write() {
    run_through(&scripted(1, foreign_files));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn updates_of_small_values_are_accepted_on_a_mostly_empty_disk() {
    run_through(&scripted(1, small_values));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_long_outage_of_the_archive_stops_no_write() {
    run_through(&archive_outage(1));
}
