//! Injects the faults of a plan (`plan`), and ends them.
//!
//! Every fault ends, at the latest with the safety phase.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::node::{Change, ChangeOptions, MemberPatch, Node, Role};
use quorate::state::{Level, Principal, Txn};
use quorate::types::Revision;

use crate::invariants::Violation;
use crate::machine::{Crash, DiskBehaviour, Machine};
use crate::network::{LinkConditions, MachineIndex};
use crate::plan::{Fault, LEADER, MACHINES, PREFIXES};
use crate::store::StoreBehaviour;
use crate::world::World;

/// How long an operator's order may take.
const ORDER: Duration = Duration::from_secs(10);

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
}

impl World {
    /// A fault begins.
    pub(crate) fn strike(&mut self, fault: &Fault) -> Result<(), Violation> {
        let fault = &self.resolve(fault);
        let strikes = self.takes_effect(fault);
        self.struck.0 += u64::from(strikes);
        self.struck.1 += 1;
        let idle = if strikes { "" } else { ", in vain" };
        self.trace.tell(self.now, format!("{fault:?}{idle}"));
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
            Fault::DiskFailure { place, .. } => self.machines[*place].fail_disk(),
            Fault::Damage { place, what, back_after } if strikes => self.damage(*place, *what, *back_after)?,
            Fault::Damage { .. } => {}
            Fault::Corrupt { place } => self.corrupt(*place)?,
            Fault::Clock { place, by_ms } => self.machines[*place].skew = *by_ms,
            Fault::Transfer { .. } | Fault::Snapshot { .. } | Fault::Remove { .. } | Fault::Vote { .. } => {
                self.order(fault);
            }
            Fault::Compact { place, kept } => self.give_up_history(*place, *kept),
            Fault::FirstRevision { place } => self.take_first_revision(*place),
            Fault::Quota { place, prefix, limit, force } => self.limit(*place, PREFIXES[*prefix], *limit, *force),
            Fault::Join { place } => {
                if !self.machines[*place].runs() && !self.members[*place] {
                    self.boot(*place)?;
                }
            }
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
            | Fault::StoreCut { .. } => {
                self.begin(fault);
            }
        }
        Ok(())
    }

    /// Whether there is anything for a fault to strike.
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

    /// The same fault, with the machine that leads in the place of [`LEADER`].
    fn resolve(&self, fault: &Fault) -> Fault {
        let leads = |machine: &&Machine| {
            machine.within(|node, _| node.status().role == Role::Leader).is_some_and(|leads| leads)
        };
        let leader = self.machines.iter().find(leads).map_or(0, |machine| machine.place);
        let mut fault = fault.clone();
        fault.places().into_iter().filter(|place| **place == LEADER).for_each(|place| *place = leader);
        match &mut fault {
            Fault::OneWay { from, to, .. } if from == to => *to = (*to + 1) % self.plan.settings.founders,
            // On a machine without a process these do nothing: the next one that has one takes its place.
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

    /// A fault that ends by itself begins.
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
            Fault::Storm { weather, steps } => {
                self.wire.set_weather(*weather);
                (*steps, FaultEffect::Storm(*weather))
            }
            Fault::SlowDisk { place, mood, steps } => {
                self.machines[*place].mood = *mood;
                (*steps, FaultEffect::SlowDisk(*place, *mood))
            }
            Fault::Store { mood, steps } => {
                self.store.set_mood(*mood);
                (*steps, FaultEffect::Store(*mood))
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
        self.under.push(ActiveFault { until: self.now + steps, what });
    }

    /// Faults whose time is over end.
    pub(crate) fn end_faults(&mut self) {
        let now = self.now;
        let (over, lasting) =
            std::mem::take(&mut self.under).into_iter().partition(|under: &ActiveFault| under.until <= now);
        self.under = lasting;
        over.into_iter().for_each(|under| self.end(under.what));
    }

    fn end(&mut self, what: FaultEffect) {
        match what {
            FaultEffect::Cuts(cuts) => cuts.into_iter().for_each(|(from, to)| self.wire.cut(from, to, false)),
            FaultEffect::Reset(from, to) => self.wire.end_reset(from, to),
            FaultEffect::BlockCalls(from, to) => self.wire.block_calls(from, to, false),
            FaultEffect::SlowLink(from, to, delay) => self.wire.delays[from][to] -= delay,
            // Where several overlap, the youngest of those that are left goes on.
            FaultEffect::Storm(_) => {
                let storm = |under: &ActiveFault| match under.what {
                    FaultEffect::Storm(weather) => Some(weather),
                    _ => None,
                };
                self.wire.set_weather(self.under.iter().rev().find_map(storm).unwrap_or(self.plan.weather));
            }
            FaultEffect::SlowDisk(place, _) => {
                let slow = |under: &ActiveFault| match under.what {
                    FaultEffect::SlowDisk(other, mood) if other == place => Some(mood),
                    _ => None,
                };
                self.machines[place].mood = self.under.iter().rev().find_map(slow).unwrap_or(self.plan.mood);
            }
            FaultEffect::Store(_) => {
                let away = |under: &ActiveFault| match under.what {
                    FaultEffect::Store(mood) => Some(mood),
                    _ => None,
                };
                self.store.set_mood(self.under.iter().rev().find_map(away).unwrap_or(self.plan.store));
            }
            FaultEffect::StoreCut(place) => self.store.cut(place, false),
        }
    }

    /// Nothing goes wrong any more.
    pub(crate) fn mend(&mut self) -> Result<(), Violation> {
        self.trace.tell(self.now, "all is mended".into());
        for under in std::mem::take(&mut self.under) {
            self.end(under.what);
        }
        self.store.set_mood(StoreBehaviour { refused: 0, unanswered: 0, ..self.plan.store });
        self.wire.set_weather(LinkConditions { lost: 0, doubled: 0, late: 0, ..self.plan.weather });
        for place in 0..MACHINES {
            let machine = &mut self.machines[place];
            machine.spare_disk();
            machine.paused_until = machine.paused_until.min(self.now + 1);
            if !machine.runs() && self.members[place] {
                self.boot(place)?;
            }
        }
        Ok(())
    }

    /// An operator has a machine give up history, but for so many revisions before the newest that anybody was told of.
    fn give_up_history(&mut self, place: MachineIndex, kept: u64) {
        let revision = Revision::new(self.checks.floor().get().saturating_sub(kept));
        self.checks.compaction_ordered(revision);
        let answers = Arc::clone(&self.compactions);
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let answer = node.compact(revision, Node::deadline_in(ORDER)).await;
                answers.lock().push((revision, answer));
            });
        });
    }

    /// Proposes what the service proposes for the first request of an etcd client.
    fn take_first_revision(&self, place: MachineIndex) {
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let deadline = Node::deadline_in(ORDER);
                if node.raise_level(Level::CHECKED_APPLY, deadline).await.is_ok() {
                    let _ = node.write(Txn::default(), Principal::System, None, deadline).await;
                }
            });
        });
    }

    /// An operator has a machine declare a quota, or forget it. What becomes of it is seen in the log.
    fn limit(&self, place: MachineIndex, prefix: &'static str, limit: Option<u64>, force: bool) {
        self.machines[place].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let (prefix, deadline) = (Bytes::from_static(prefix.as_bytes()), Node::deadline_in(ORDER));
                match limit {
                    Some(limit) => drop(node.set_quota(prefix, limit, force, deadline).await),
                    None => drop(node.remove_quota(prefix, deadline).await),
                }
            });
        });
    }

    /// An operator orders something, from the first machine that runs.
    fn order(&mut self, fault: &Fault) {
        let id_of = |place: MachineIndex| {
            let id = self.machines[place].within(|node, _| node.status().id)?;
            (id.get() != 0).then_some(id)
        };
        let (place, change) = match fault {
            Fault::Snapshot { place } => {
                self.machines[*place].within(|node, runtime| {
                    let node = node.clone();
                    runtime.spawn(async move { drop(node.snapshot(Node::deadline_in(ORDER)).await) });
                });
                return;
            }
            Fault::Transfer { to } => (*to, None),
            Fault::Remove { place } => (*place, id_of(*place).map(Change::Remove)),
            Fault::Vote { place, votes } => {
                let patch = MemberPatch { votes: Some(*votes), ..MemberPatch::default() };
                (*place, id_of(*place).map(|id| Change::Update(id, patch)))
            }
            _ => return,
        };
        let Some(id) = id_of(place) else { return };
        let from = (0..MACHINES).map(|offset| (place + 1 + offset) % MACHINES).find(|at| self.machines[*at].runs());
        let Some(from) = from else { return };
        self.machines[from].within(|node, runtime| {
            let node = node.clone();
            runtime.spawn(async move {
                let deadline = Node::deadline_in(ORDER);
                // What becomes of it is seen in the log.
                match change {
                    Some(change) => drop(node.change_members(&change, ChangeOptions::default(), deadline).await),
                    None => drop(node.transfer_leadership(id, deadline).await),
                }
            });
        });
    }
}
