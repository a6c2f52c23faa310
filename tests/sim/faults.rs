//! Injects the faults of a plan (`plan`), and ends them.
//!
//! Every fault ends, at the latest with the safety phase.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::internals::node::{Change, ChangeOptions, MemberPatch, Node, Role};
use quorate::internals::state::{Principal, Txn};
use quorate::types::Revision;

use crate::sim::invariants::Violation;
use crate::sim::machine::{Crash, DiskBehaviour, Machine};
use crate::sim::network::{LinkConditions, MachineIndex};
use crate::sim::plan::{Fault, LEADER, MACHINES, PREFIXES};
use crate::sim::store::StoreBehaviour;
use crate::sim::world::World;

/// The timeout of an admin request.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A fault in progress, with its end time.
pub(crate) struct ActiveFault {
    until: u64,
    what: FaultEffect,
}

enum FaultEffect {
    Cuts(Vec<(MachineIndex, MachineIndex)>),
    Reset(MachineIndex, MachineIndex),
    BlockCalls(MachineIndex, MachineIndex),
    SlowLink(MachineIndex, MachineIndex, u64),
    Storm(LinkConditions),
    SlowDisk(MachineIndex, DiskBehaviour),
    Store(StoreBehaviour),
    StoreCut(MachineIndex),
    LateWrites(MachineIndex),
}

impl World {
    /// Injects a fault.
    pub(crate) fn inject(&mut self, fault: &Fault) -> Result<(), Violation> {
        let fault = &self.resolve(fault);
        let strikes = self.takes_effect(fault);
        self.struck.0 += u64::from(strikes);
        self.struck.1 += 1;
        let idle = if strikes { "" } else { ", without effect" };
        self.trace.log(self.now, format!("{fault:?}{idle}"));
        match fault {
            Fault::Kill { place, back_after } => self.crash(*place, Crash::Kill, Some(self.now + back_after))?,
            Fault::Restart { place, back_after } => {
                self.machines[*place].stop();
                self.back_after[*place] = *back_after;
            }
            Fault::PowerCut { place, kept, back_after } => {
                self.crash(*place, Crash::PowerCut(*kept), Some(self.now + back_after))?;
            }
            Fault::Blackout { kept, back_after } => {
                for place in 0..MACHINES {
                    let back_at = self.now + back_after + 37 * place as u64;
                    self.crash(place, Crash::PowerCut(*kept), Some(back_at))?;
                }
            }
            Fault::Pause { place, steps } | Fault::Suspend { place, steps } => {
                let machine = &mut self.machines[*place];
                if machine.runs() {
                    machine.paused_until = self.now + steps;
                    machine.is_suspended = matches!(fault, Fault::Suspend { .. });
                    machine.suspended += if machine.is_suspended { *steps } else { 0 };
                }
            }
            Fault::HangServing { place, steps } => self.machines[*place].hung_until = self.now + steps,
            Fault::DiskFailure { place, .. } => self.machines[*place].fail_disk(),
            Fault::Damage { place, what, back_after } if strikes => self.damage(*place, *what, *back_after)?,
            Fault::Damage { .. } => {}
            Fault::Corrupt { place } => self.corrupt(*place)?,
            Fault::Clock { place, by_ms } => self.machines[*place].skew = *by_ms,
            Fault::Transfer { .. }
            | Fault::Snapshot { .. }
            | Fault::Remove { .. }
            | Fault::Vote { .. }
            | Fault::ForceDemotion { .. } => {
                self.send_admin_request(fault);
            }
            Fault::Compact { place, kept } => self.request_compaction(*place, *kept),
            Fault::FirstRevision { place } => self.take_first_revision(*place),
            Fault::Quota { place, prefix, limit, force } => self.limit(*place, PREFIXES[*prefix], *limit, *force),
            Fault::Join { place } => {
                if !self.machines[*place].runs() && !self.members[*place] {
                    self.boot(*place)?;
                }
            }
            Fault::SetWitness(is_wanted) => self.set_witness(*is_wanted),
            Fault::DeleteWitnessObjects(numbers) => self.store.delete_witness_objects(numbers),
            Fault::Hold(hold) => self.wire.holds.add(*hold),
            Fault::ModelTcp { round_trip } => self.wire.model_tcp(*round_trip),
            Fault::ResetOldConnections => self.wire.reset_old_connections(),
            Fault::Partition { .. }
            | Fault::BlockCalls { .. }
            | Fault::OneWay { .. }
            | Fault::Reset { .. }
            | Fault::SlowLink { .. }
            | Fault::Storm { .. }
            | Fault::SlowDisk { .. }
            | Fault::Store { .. }
            | Fault::LateWrites { .. }
            | Fault::StoreCut { .. } => {
                self.begin(fault);
            }
        }
        Ok(())
    }

    /// Whether a fault has a target, such as a running process.
    fn takes_effect(&self, fault: &Fault) -> bool {
        let runs = |place: &MachineIndex| self.machines[*place].runs();
        match fault {
            Fault::Join { place } => !runs(place) && !self.members[*place],
            Fault::Damage { place, .. } => self.may_lose(*place),
            Fault::Partition { side, .. } => {
                side.iter().any(runs) && (0..MACHINES).any(|place| !side.contains(&place) && runs(&place))
            }
            Fault::Clock { .. } => true,
            others => others.clone().places().into_iter().all(|place| runs(place)),
        }
    }

    /// The fault with [`LEADER`] replaced by the current leader's machine.
    fn resolve(&self, fault: &Fault) -> Fault {
        let leads = |machine: &&Machine| {
            machine.within(|node, _| node.status().role == Role::Leader).is_some_and(|leads| leads)
        };
        let leader = self.machines.iter().find(leads).map_or(0, |machine| machine.place);
        let mut fault = fault.clone();
        fault.places().into_iter().filter(|place| **place == LEADER).for_each(|place| *place = leader);
        match &mut fault {
            Fault::OneWay { from, to, .. } if from == to => *to = (*to + 1) % self.plan.settings.founders,
            // These faults need a running process, so use the next machine that has one.
            Fault::Kill { place, .. }
            | Fault::Restart { place, .. }
            | Fault::PowerCut { place, .. }
            | Fault::Pause { place, .. }
            | Fault::SlowDisk { place, .. }
            | Fault::DiskFailure { place, .. }
            | Fault::Compact { place, .. }
            | Fault::Quota { place, .. } => {
                let named = *place;
                let mut others = (0..MACHINES).map(|offset| (named + offset) % MACHINES);
                *place = others.find(|other| self.machines[*other].runs()).unwrap_or(named);
            }
            _ => {}
        }
        fault
    }

    /// Starts a fault that lasts for a number of steps.
    fn begin(&mut self, fault: &Fault) {
        let (steps, what) = match fault {
            Fault::Partition { side, steps } => {
                let others = (0..MACHINES).filter(|place| !side.contains(place));
                let cuts: Vec<_> =
                    others.flat_map(|other| side.iter().flat_map(move |one| [(*one, other), (other, *one)])).collect();
                (*steps, FaultEffect::Cuts(cuts))
            }
            Fault::OneWay { from, to, steps } => (*steps, FaultEffect::Cuts(vec![(*from, *to)])),
            Fault::Reset { from, to, steps } => {
                self.wire.begin_reset(*from, *to);
                (*steps, FaultEffect::Reset(*from, *to))
            }
            Fault::BlockCalls { from, to, steps } => {
                self.wire.block_calls(*from, *to, true);
                (*steps, FaultEffect::BlockCalls(*from, *to))
            }
            Fault::SlowLink { from, to, delay, steps } => {
                self.wire.delays[*from][*to] += delay;
                (*steps, FaultEffect::SlowLink(*from, *to, *delay))
            }
            Fault::Storm { link_conditions, steps } => {
                self.wire.set_link_conditions(*link_conditions);
                (*steps, FaultEffect::Storm(*link_conditions))
            }
            Fault::SlowDisk { place, behaviour, steps } => {
                self.machines[*place].behaviour = *behaviour;
                (*steps, FaultEffect::SlowDisk(*place, *behaviour))
            }
            Fault::Store { behaviour, steps } => {
                self.store.set_behaviour(*behaviour);
                (*steps, FaultEffect::Store(*behaviour))
            }
            Fault::LateWrites { place, delay, steps } => {
                self.store.delay_writes(*place, Some(*delay));
                (*steps, FaultEffect::LateWrites(*place))
            }
            Fault::StoreCut { place, steps } => {
                self.store.cut(*place, true);
                (*steps, FaultEffect::StoreCut(*place))
            }
            _ => return,
        };
        if let FaultEffect::Cuts(cuts) = &what {
            for (from, to) in cuts {
                self.wire.cut(*from, *to, true);
            }
        }
        self.active_faults.push(ActiveFault { until: self.now + steps, what });
    }

    /// Ends the faults that have expired.
    pub(crate) fn end_faults(&mut self) {
        let now = self.now;
        let (over, lasting) =
            std::mem::take(&mut self.active_faults).into_iter().partition(|active: &ActiveFault| active.until <= now);
        self.active_faults = lasting;
        over.into_iter().for_each(|active| self.end(active.what));
    }

    fn end(&mut self, what: FaultEffect) {
        match what {
            FaultEffect::Cuts(cuts) => cuts.into_iter().for_each(|(from, to)| self.wire.cut(from, to, false)),
            FaultEffect::Reset(from, to) => self.wire.end_reset(from, to),
            FaultEffect::BlockCalls(from, to) => self.wire.block_calls(from, to, false),
            FaultEffect::SlowLink(from, to, delay) => self.wire.delays[from][to] -= delay,
            // If several overlap, the newest remaining one applies.
            FaultEffect::Storm(_) => {
                let storm = |active: &ActiveFault| match active.what {
                    FaultEffect::Storm(link_conditions) => Some(link_conditions),
                    _ => None,
                };
                self.wire.set_link_conditions(
                    self.active_faults.iter().rev().find_map(storm).unwrap_or(self.plan.link_conditions),
                );
            }
            FaultEffect::SlowDisk(place, _) => {
                let slow = |active: &ActiveFault| match active.what {
                    FaultEffect::SlowDisk(other, behaviour) if other == place => Some(behaviour),
                    _ => None,
                };
                self.machines[place].behaviour =
                    self.active_faults.iter().rev().find_map(slow).unwrap_or(self.plan.behaviour);
            }
            FaultEffect::Store(_) => {
                let away = |active: &ActiveFault| match active.what {
                    FaultEffect::Store(behaviour) => Some(behaviour),
                    _ => None,
                };
                self.store.set_behaviour(self.active_faults.iter().rev().find_map(away).unwrap_or(self.plan.store));
            }
            FaultEffect::LateWrites(place) => self.store.delay_writes(place, None),
            FaultEffect::StoreCut(place) => self.store.cut(place, false),
        }
    }

    /// Ends all faults and restarts the members that are down.
    pub(crate) fn heal_all(&mut self) -> Result<(), Violation> {
        self.trace.log(self.now, "all faults have ended".into());
        for active in std::mem::take(&mut self.active_faults) {
            self.end(active.what);
        }
        self.store.set_behaviour(StoreBehaviour { refused: 0, unanswered: 0, ..self.plan.store });
        self.wire.set_link_conditions(LinkConditions { lost: 0, doubled: 0, late: 0, ..self.plan.link_conditions });
        for place in 0..MACHINES {
            let machine = &mut self.machines[place];
            machine.cancel_disk_failure();
            machine.paused_until = machine.paused_until.min(self.now + 1);
            if !machine.runs() && self.members[place] {
                self.boot(place)?;
            }
        }
        Ok(())
    }

    /// Requests a compaction that keeps `kept` revisions before the newest one that any client has seen.
    fn request_compaction(&mut self, place: MachineIndex, kept: u64) {
        let revision = Revision::new(self.checks.floor().get().saturating_sub(kept));
        self.checks.compaction_ordered(revision);
        let answers = Arc::clone(&self.compactions);
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let answer = node.compact(revision, Node::deadline_in(ADMIN_TIMEOUT)).await;
                answers.lock().push((revision, answer));
            });
        });
    }

    /// Proposes what the service proposes for the first request of an etcd client.
    fn take_first_revision(&self, place: MachineIndex) {
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let deadline = Node::deadline_in(ADMIN_TIMEOUT);
                let _ = node.write(Txn::default(), Principal::System, None, deadline).await;
            });
        });
    }

    /// Sets or removes a quota. The invariants see the outcome in the log.
    fn limit(&self, place: MachineIndex, prefix: &'static str, limit: Option<u64>, force: bool) {
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let (prefix, deadline) = (Bytes::from_static(prefix.as_bytes()), Node::deadline_in(ADMIN_TIMEOUT));
                match limit {
                    Some(limit) => drop(node.set_quota(prefix, limit, force, deadline).await),
                    None => drop(node.remove_quota(prefix, deadline).await),
                }
            });
        });
    }

    /// Sends an admin request: a snapshot, a leadership transfer or a membership change.
    fn send_admin_request(&mut self, fault: &Fault) {
        let id_of = |place: MachineIndex| {
            let id = self.machines[place].within(|node, _| node.status().id)?;
            (id.get() != 0).then_some(id)
        };
        let (place, change) = match fault {
            Fault::Snapshot { place } => {
                self.machines[*place].within(|node, runtime| {
                    let node = node.clone();
                    runtime.spawn(async move { drop(node.snapshot(Node::deadline_in(ADMIN_TIMEOUT)).await) });
                });
                return;
            }
            Fault::Transfer { to } => (*to, None),
            Fault::Remove { place } => (*place, id_of(*place).map(Change::Remove)),
            Fault::Vote { place, .. } | Fault::ForceDemotion { place } => {
                let votes = matches!(fault, Fault::Vote { votes: true, .. });
                let patch = MemberPatch { votes: Some(votes), ..MemberPatch::default() };
                (*place, id_of(*place).map(|id| Change::Update(id, patch)))
            }
            _ => return,
        };
        let Some(id) = id_of(place) else { return };
        let from = (0..MACHINES).map(|offset| (place + 1 + offset) % MACHINES).find(|at| self.machines[*at].runs());
        let Some(from) = from else { return };
        let options = ChangeOptions { force: matches!(fault, Fault::ForceDemotion { .. }), ..ChangeOptions::default() };
        self.machines[from].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let deadline = Node::deadline_in(ADMIN_TIMEOUT);
                // The invariants see the outcome in the log.
                match change {
                    Some(change) => drop(node.change_members(&change, options, deadline).await),
                    None => drop(node.transfer_leadership(id, deadline).await),
                }
            });
        });
    }
}
