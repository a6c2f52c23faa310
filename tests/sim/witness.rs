//! Runs with two sites and a witness: their plans, and the operator's requests.
//!
//! Even machines are in one site, and odd machines in the other.

use std::time::Duration;

use quorate::internals::node::{Change, ChangeOptions, MemberRef, NewMember, Node};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::sim::episodes::Schedule;
use crate::sim::geography::Geography;
use crate::sim::machine::Settings;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Action, Fault, Kind, LEADER, MACHINES, Plan, random_for};
use crate::sim::store::StoreBehaviour;
use crate::sim::world::World;

const NAME: &str = "(witness)";
const URL: &str = "s3://witness";

/// The step at which the witness is added, and by which all members know it.
pub(crate) const ADDED: u64 = 2_450;
pub(crate) const ARMED: u64 = 4_200;

/// The witness is used only after seconds, so a run is longer than others, and their faults are spread over it.
const STEPS: u64 = 32_000;
const STRETCH: u64 = 4;

pub(crate) fn site(first: MachineIndex, machines: usize) -> Vec<MachineIndex> {
    (first..machines).step_by(2).collect()
}

pub(crate) fn site_loss(at: u64, first: MachineIndex, voters: usize, back_after: u64) -> Schedule {
    site(first, voters).into_iter().map(|place| (at, Fault::PowerCut { place, kept: 0, back_after })).collect()
}

/// From 1,000 on, every tenth seed has a witness, besides the faults that it would have anyway.
pub(crate) fn plan(seed: u64) -> Option<Plan> {
    if seed < 1_000 || seed % 10 != 7 {
        return None;
    }
    let (mut plan, mut random, steps) = (Plan::draw(seed, STEPS / STRETCH), random_for(seed, 30), STEPS);
    let (founders, delay_max) = (*[2, 4].choose(&mut random)?, if plan.settings.timers.far() { 20 } else { 3 });
    let geography = Geography::two_sites(|| random.random_range(0..delay_max)).with_drift(&mut random);
    let (read_leases, local_reads) = (random.random_bool(0.6), std::array::from_fn(|_| random.random_bool(0.5)));
    // While the witness is engaged, one disk may have the only copy.
    plan.actions.retain(|action| !matches!(action.fault, Fault::Damage { .. }));
    plan.actions.iter_mut().for_each(|action| action.at = (action.at * STRETCH).max(ARMED));
    let mut at = ARMED;
    while at < steps {
        plan.actions.extend(episode(&mut random, at, founders).into_iter().map(|(at, fault)| Action { at, fault }));
        at += random.random_range(1..6_000);
    }
    plan.actions.push(Action { at: ADDED, fault: Fault::SetWitness(true) });
    plan.actions.sort_by_key(|action| action.at);
    plan.kinds.push(Kind::Members);
    let settings = Settings { founders, geography, read_leases, local_reads, ..plan.settings };
    Some(Plan { steps, settings, clients: 1, writers: vec![0, 1], readers: (0..founders).collect(), ..plan })
}

fn episode(random: &mut SmallRng, at: u64, voters: usize) -> Schedule {
    let (first, place, steps) =
        (random.random_range(0..2), random.random_range(0..voters), random.random_range(2_000..9_000));
    let cut = (at, Fault::Partition { side: site(first, MACHINES), steps });
    let behaviour = StoreBehaviour { delay: (1, random.random_range(2..1_200)), refused: 100, unanswered: 200 };
    let (delay, during) = (random.random_range(1..8_000), at + random.random_range(2_000..6_000));
    match random.random_range(0..12) {
        0 | 1 => site_loss(at, first, voters, steps),
        2 => vec![cut],
        3 => vec![cut, (at, Fault::StoreCut { place: LEADER, steps })],
        4 => vec![cut, (at, Fault::Store { behaviour, steps })],
        5 => vec![cut, (during - 2_000, Fault::LateWrites { place, delay, steps })],
        6 => vec![cut, (during, Fault::PowerCut { place, kept: 0, back_after: delay / 4 })],
        7 => vec![cut, (during, Fault::Pause { place, steps: delay })],
        8 => vec![cut, (during, Fault::Join { place: voters }), (during + 2_000, Fault::Remove { place })],
        9 => vec![cut, (during, Fault::Transfer { to: place })],
        10 => vec![(at, Fault::Restart { place, back_after: delay })],
        _ => vec![(at, Fault::SetWitness(random.random_bool(0.7))), (at + 1_000, Fault::SetWitness(true))],
    }
}

impl World {
    /// Adds or replaces the witness, or removes it.
    pub(crate) fn set_witness(&self, is_wanted: bool) {
        let current = self.checks.members().and_then(|members| {
            members.voter_ids().find(|id| members.get_node(id).is_some_and(|member| member.name == NAME))
        });
        let new = NewMember {
            name: NAME.into(),
            peer_addr: URL.into(),
            client_url: Some(format!(r#"{{"name":"witness","url":"{URL}"}}"#)),
            replaces: current.map(MemberRef::Id),
            ..NewMember::default()
        };
        let change = if is_wanted { Some(Change::Add(new)) } else { current.map(Change::Remove) };
        let Some((change, machine)) = change.zip(self.machines.iter().find(|machine| machine.runs())) else { return };
        machine.within(|node, runtime| {
            let (node, deadline) = (node.clone(), Node::deadline_in(Duration::from_secs(10)));
            runtime.spawn(async move { drop(node.change_members(&change, ChangeOptions::default(), deadline).await) });
        });
    }
}
