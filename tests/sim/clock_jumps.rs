//! Wall clocks jump years ahead and come back. No schedule may wait for a time that they have left behind.

use quorate::internals::node::Node;
use quorate::types::{Revision, WallTime};
use rand::RngExt as _;

use crate::sim::invariants::Violation;
use crate::sim::machine::{Archiving, Crash, Settings, WALL_BEGIN};
use crate::sim::plan::{BUCKET, Plan};
use crate::sim::run_through;
use crate::sim::storage::{MEMBERS, put, scripted};
use crate::sim::world::World;

const DAY_MS: u64 = 24 * 3_600_000;

/// A plan for every fiftieth seed from 1000 on, and `None` for other seeds.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    (seed >= 1_000 && seed % 50 == 48).then(|| jumping_clocks(seed))
}

fn jumping_clocks(seed: u64) -> Plan {
    let plan = scripted(seed, script);
    let archive = Some(Archiving { flush: 200, flush_bytes: 1 << 20, full: "0 3 * * *", url: BUCKET });
    Plan { settings: Settings { archive, ..plan.settings }, ..plan }
}

fn set_clocks(world: &mut World, days_ahead: u64) {
    (0..MEMBERS).for_each(|place| world.machines[place].skew = (days_ahead * DAY_MS).cast_signed());
}

/// Commits a write on all members, and returns its revision.
fn write(world: &mut World) -> Result<Revision, Violation> {
    world.commit(0, &put(0, &world.now.to_string().into()))?;
    let leader = world.settle()?;
    Ok(world.status_of(leader).revision)
}

/// Waits for a full snapshot that has a write, and was made at least so many days ahead.
fn await_full_snapshot(
    world: &mut World,
    written: Revision,
    days_ahead: u64,
    invariant: &'static str,
) -> Result<(), Violation> {
    let begin = WALL_BEGIN + days_ahead * DAY_MS;
    let is_wanted = |(revision, at): (Revision, WallTime)| revision >= written && at.get() >= begin;
    world.until(invariant, |world| {
        let newest =
            |node: Node| async move { node.backups().await.ok()?.pop()?.full.map(|full| (full.revision, full.at)) };
        Ok(world.run_on(0, newest)?.is_some_and(is_wanted))
    })
}

fn script(world: &mut World) -> Result<(), Violation> {
    let has_snapshot =
        |node: Node| async move { node.backups().await.is_ok_and(|all| all.iter().any(|one| one.full.is_some())) };
    world.until("an archive begins", |world| world.run_on(0, has_snapshot))?;
    for day in 1..=2 {
        let far_ahead = world.random.random_range(400..20_000);
        // Timestamps follow the members' clocks only after the next probe.
        set_clocks(world, far_ahead);
        world.pass(3_000)?;
        let written = write(world)?;
        set_clocks(world, far_ahead + 1);
        await_full_snapshot(world, written, far_ahead, "a clock that is ahead makes a snapshot due")?;
        let written = write(world)?;
        // The wrong time is first remembered in memory, and then only in the archive.
        if day == 2 {
            (0..MEMBERS).try_for_each(|place| world.crash(place, Crash::Kill, None))?;
        }
        set_clocks(world, day);
        if day == 2 {
            (0..MEMBERS).try_for_each(|place| world.boot(place))?;
        }
        await_full_snapshot(world, written, 0, "a time in the future postpones no schedule")?;
    }
    Ok(())
}

#[apply(concurrent_test!)]
fn full_snapshots_go_on_after_the_clocks_were_years_ahead() {
    run_through(&jumping_clocks(1));
}
