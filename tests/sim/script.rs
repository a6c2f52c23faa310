//! Runs whose next action depends on the state of the cluster. The invariants are still checked after each step.

use std::time::Duration;

use quorate::internals::node::{Consistency, Node, NodeStatus, ReadOptions, Role, WriteError};
use quorate::internals::state::{Principal, Rejection, StateView, Txn, TxnReply};
use tokio::sync::oneshot;

use crate::sim::invariants::{Violation, is_converged};
use crate::sim::network::MachineIndex;
use crate::sim::world::World;

pub(crate) type Script = fn(&mut World) -> Result<(), Violation>;

/// How long a script waits for one condition, and how often it checks, in steps.
const PATIENCE: u64 = 60_000;
const POLL: u64 = 20;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);

impl World {
    pub(crate) fn pass(&mut self, steps: u64) -> Result<(), Violation> {
        (0..steps).try_for_each(|_| self.step(false).map(|()| self.end_faults()))
    }

    /// Runs until a condition holds. Otherwise the run violates `invariant`.
    pub(crate) fn until(
        &mut self,
        invariant: &'static str,
        mut condition: impl FnMut(&mut Self) -> Result<bool, Violation>,
    ) -> Result<(), Violation> {
        let deadline = self.now + PATIENCE;
        while !condition(self)? {
            if self.now > deadline {
                let alarms: Vec<_> = self.running().into_iter().map(|(_, status)| status.alarms).collect();
                return Err(Violation::new(invariant, format!("not within {PATIENCE} steps; {alarms:?}")));
            }
            self.pass(POLL)?;
        }
        Ok(())
    }

    pub(crate) fn run_on<F>(
        &mut self,
        place: MachineIndex,
        call: impl FnOnce(Node) -> F,
    ) -> Result<F::Output, Violation>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, mut result) = oneshot::channel();
        let spawned = self.machines[place].within(|node, runtime| {
            let call = call(node.clone());
            runtime.spawn(async move { drop(sender.send(call.await)) });
        });
        spawned.expect("the machine runs");
        for _ in 0..PATIENCE {
            self.pass(1)?;
            if let Ok(result) = result.try_recv() {
                return Ok(result);
            }
        }
        Err(Violation::new("every request is answered", format!("one to machine {place} was not")))
    }

    pub(crate) fn try_txn(&mut self, place: MachineIndex, txn: Txn) -> Result<Result<TxnReply, WriteError>, Violation> {
        self.run_on(
            place,
            |node| async move { node.write(txn, Principal::System, None, Node::deadline_in(TIMEOUT)).await },
        )
    }

    /// Repeats a transaction until it is committed.
    pub(crate) fn commit(&mut self, place: MachineIndex, txn: &Txn) -> Result<(), Violation> {
        self.until("writes are accepted", |world| Ok(world.try_txn(place, txn.clone())?.is_ok()))
    }

    /// Requires that a member commits a transaction within `steps`. A quota may reject it.
    pub(crate) fn accepts(&mut self, place: MachineIndex, txn: &Txn, steps: u64) -> Result<(), Violation> {
        let deadline = self.now + steps;
        loop {
            let (txn, timeout) = (txn.clone(), Duration::from_millis(deadline - self.now));
            let write =
                |node: Node| async move { node.write(txn, Principal::System, None, Node::deadline_in(timeout)).await };
            match self.run_on(place, write)? {
                Ok(_) | Err(WriteError::Rejected(Rejection::QuotaExceeded { .. })) => return Ok(()),
                Err(error) if self.now + POLL >= deadline => {
                    let what = format!("machine {place} does not within {steps} steps: {error}");
                    return Err(Violation::new("a connected majority with space accepts writes", what));
                }
                Err(_) => self.pass(POLL)?,
            }
        }
    }

    pub(crate) fn view(&mut self, place: MachineIndex) -> Result<Option<StateView>, Violation> {
        self.run_on(place, |node| async move {
            let (consistency, deadline) = (Consistency::Linearizable, Node::deadline_in(TIMEOUT));
            let options =
                ReadOptions { consistency, deadline, min_revision: None, at_revision: None, local_only: false };
            node.read(options).await.ok().map(|read| read.view)
        })
    }

    pub(crate) fn running(&self) -> Vec<(MachineIndex, NodeStatus)> {
        self.machines.iter().filter_map(|machine| machine.within(|node, _| (machine.place, node.status()))).collect()
    }

    pub(crate) fn status_of(&self, place: MachineIndex) -> NodeStatus {
        self.machines[place].within(|node, _| node.status()).expect("the machine runs")
    }

    pub(crate) fn has_alarm(&self, place: MachineIndex, name: &str) -> bool {
        self.status_of(place).alarms.iter().any(|alarm| alarm.name == name)
    }

    /// Waits until all running members have the same state, and returns the leader.
    pub(crate) fn settle(&mut self) -> Result<MachineIndex, Violation> {
        self.until("every member catches up", |world| Ok(is_converged(&world.running())))?;
        Ok(self.running().iter().find(|(_, status)| status.role == Role::Leader).expect("it has converged").0)
    }
}
