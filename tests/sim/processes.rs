//! Starts, stops and restarts the simulated processes.
//!
//! A process that exits by itself is a violation, unless its disk has failed or is corrupt. `faults` decides when to
//! stop one, and `repair` handles a node that rejects a corrupt disk.

use rand::RngExt;

use crate::sim::invariants::Violation;
use crate::sim::machine::Crash;
use crate::sim::network::MachineIndex;
use crate::sim::world::World;

impl World {
    /// Handles processes that have exited. Only a disk fault or a pending rejoin excuses an unrequested exit.
    pub(crate) fn check_processes(&mut self) -> Result<(), Violation> {
        for place in 0..self.machines.len() {
            let machine = &self.machines[place];
            if machine.has_ended() {
                let back_at = self.now + self.back_after[place];
                self.crash(place, Crash::Kill, Some(back_at))?;
                continue;
            }
            let reason = machine.node().and_then(|node| node.fatal().reason());
            let refused = machine.started().and_then(Result::err);
            let Some(reason) = reason.or(refused) else { continue };
            self.trace.log(self.now, format!("machine {place} ends: {reason}"));
            if machine.is_damaged && !machine.may_end(&reason) {
                self.empty(place)?;
                continue;
            }
            let may_end = machine.may_end(&reason);
            if let Some(back_at) = self.rejoin_retry_at(place).filter(|_| !may_end) {
                self.crash(place, Crash::Kill, Some(back_at))?;
                continue;
            }
            if !may_end {
                return Err(Violation::new("no node exits unexpectedly", format!("machine {place}: {reason}")));
            }
            let back = self.now + self.random.random_range(1..1_000);
            self.crash(place, Crash::PowerCut(500), Some(back))?;
        }
        Ok(())
    }

    /// Starts a process on a machine.
    pub(crate) fn boot(&mut self, place: MachineIndex) -> Result<(), Violation> {
        self.trace.log(self.now, format!("machine {place} starts"));
        self.members[place] = true;
        let booted = self.machines[place].boot(self.now, &self.plan.settings, &self.wire.outbox);
        match booted {
            Err(reason) if self.machines[place].is_damaged => {
                self.trace.log(self.now, format!("machine {place} does not start: {reason}"));
                self.empty(place)
            }
            Err(reason) => Err(Violation::new("a node starts again", format!("machine {place}: {reason}"))),
            Ok(()) => Ok(()),
        }
    }

    pub(crate) fn restart_due(&mut self) -> Result<(), Violation> {
        for place in 0..self.machines.len() {
            if self.machines[place].back_at.is_some_and(|back| back <= self.now) && !self.machines[place].runs() {
                self.boot(place)?;
            }
        }
        Ok(())
    }

    /// Kills a process, and schedules its restart for `back_at`.
    pub(crate) fn crash(&mut self, place: MachineIndex, how: Crash, back_at: Option<u64>) -> Result<(), Violation> {
        if self.machines[place].runs() {
            self.crashes += 1;
            self.measures.crashes_with_shared_snapshot += u64::from(self.machines[place].has_shared_snapshot());
            self.measures.fast_paths += self.machines[place].fast_paths();
            self.machines[place].crash(how);
            self.check_log(place)?;
            let image = self.machines[place].log.image().map_err(|error| Violation::new("log", error.to_string()))?;
            self.checks.crashed(place, &image);
            let sends_reset = how == Crash::Kill || self.random.random_bool(0.5);
            self.wire.gone(self.now, place, sends_reset);
            for client in &mut self.clients {
                if client.busy.as_ref().is_some_and(|op| op.place == place)
                    && let Some(op) = client.give_up()
                {
                    self.checks.lost(&op);
                }
            }
            // Discard responses that the clients had not collected before the crash.
            let running: Vec<u64> = self.clients.iter().flat_map(|client| &client.busy).map(|op| op.id).collect();
            self.ends.lock().retain(|(id, _)| running.contains(id));
            self.machines[place].back_at = back_at;
        }
        Ok(())
    }
}
