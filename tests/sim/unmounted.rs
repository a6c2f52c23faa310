//! The archive is a directory, which members lose and mount again. The store reports any object without the mount.

use quorate::internals::node::{Node, WriteError};
use quorate::internals::state::Principal;
use rand::RngExt as _;

use crate::sim::invariants::Violation;
use crate::sim::machine::{Archiving, Crash, Settings};
use crate::sim::network::MachineIndex;
use crate::sim::plan::{DIRECTORY, Plan};
use crate::sim::run_through;
use crate::sim::script::TIMEOUT;
use crate::sim::storage::{MEMBERS, put, require, scripted};
use crate::sim::world::World;

/// A plan for every fiftieth seed from 1000 on, and `None` for other seeds.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    (seed >= 1_000 && seed % 50 == 2).then(|| lost_mounts(seed))
}

fn lost_mounts(seed: u64) -> Plan {
    let plan = scripted(seed, script);
    let archive = Some(Archiving { flush: 200, flush_bytes: 1 << 20, full: "0 3 * * *", url: DIRECTORY });
    Plan { settings: Settings { archive, ..plan.settings }, ..plan }
}

/// The member that lacks the mount at the bootstrap.
pub(crate) fn never_mounted(seed: u64) -> MachineIndex {
    (seed / 50) as usize % MEMBERS
}

/// Commits a write, and returns whether it gets off-site.
fn gets_offsite(world: &mut World, place: MachineIndex) -> Result<bool, Violation> {
    let write = |node: Node| async move {
        let deadline = Node::deadline_in(TIMEOUT);
        let reply = node.write(put(0, &"v".into()), Principal::System, None, deadline).await?;
        node.await_offsite(&reply, deadline).await
    };
    let outcome: Result<(), WriteError> = world.run_on(place, write)?;
    Ok(outcome.is_ok())
}

fn script(world: &mut World) -> Result<(), Violation> {
    world.until("a new directory is used", |world| gets_offsite(world, 0))?;
    let first = never_mounted(world.plan.seed);
    world.until("a member that never had the mount raises an alarm", |world| {
        Ok(world.has_alarm(first, "backup_failing"))
    })?;
    let places = (0..MEMBERS).map(|nth| (first + nth) % MEMBERS);
    for (nth, place) in places.enumerate() {
        // A member reboots without the mount, or loses it while it runs.
        let reboots = world.random.random_bool(0.5) || nth == 0;
        if reboots {
            world.crash(place, Crash::Kill, None)?;
        }
        world.store.set_mounted(place, false);
        if reboots {
            world.boot(place)?;
        }
        world.settle()?;
        world.until("a missing mount raises an alarm", |world| Ok(world.has_alarm(place, "backup_failing")))?;
        if nth + 1 < MEMBERS {
            world.until("a member with the mount archives", |world| gets_offsite(world, place))?;
        }
    }
    require(!gets_offsite(world, first)?, "an unmounted directory is not off-site", first)?;
    (0..MEMBERS).for_each(|place| world.store.set_mounted(place, true));
    world.until("archiving resumes with the mount", |world| gets_offsite(world, first))?;
    let has_alarm = |world: &World, name| (0..MEMBERS).any(|place| world.has_alarm(place, name));
    world.until("the alarm clears", |world| Ok(!has_alarm(world, "backup_failing")))?;
    require(!has_alarm(world, "backup_lost"), "a missing mount is no loss", first)
}

#[apply(concurrent_test!)]
fn an_unmounted_directory_is_not_written_and_is_not_off_site() {
    run_through(&lost_mounts(1));
}
