//! The operator who admits waiting nodes, and the check that a removed name does not come back without that.

use std::time::Duration;

use quorate::internals::node::{Change, ChangeOptions, NewMember, Node, NodeStatus};
use quorate::types::DesiredRole;

use crate::sim::invariants::Violation;
use crate::sim::network::MachineIndex;
use crate::sim::world::World;

/// The operator repeats `member add` after this many steps.
const RETRY_STEPS: u64 = 200;

/// What the operator knows about one machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Admission {
    is_barred: bool,
    next_request_at: u64,
}

impl World {
    /// Notes that a node has learned of its removal. Its name stays in use if only one of its two ids was removed.
    pub(crate) fn note_removal(&mut self, place: MachineIndex, status: &NodeStatus) {
        let members = self.checks.members().into_iter().flat_map(|members| members.nodes());
        let mut staying = members.filter(|(_, member)| member.wish != DesiredRole::Leave);
        self.admissions[place].is_barred = staying.all(|(_, member)| member.name != status.member.name);
    }

    /// Adds a node that waits for that, through one of the other machines.
    pub(crate) fn admit(&mut self, place: MachineIndex, status: &NodeStatus) -> Result<(), Violation> {
        let admission = &mut self.admissions[place];
        if admission.is_barred && status.id.get() != 0 {
            let what = format!("machine {place} was removed, and has joined as node {} by itself", status.id);
            return Err(Violation::new("only an operator adds a removed name", what));
        }
        if self.now < admission.next_request_at
            || !status.readiness.as_ref().is_err_and(|why| why.contains("is not admitted"))
        {
            return Ok(());
        }
        *admission = Admission { is_barred: false, next_request_at: self.now + RETRY_STEPS };
        let others: Vec<_> = self.machines.iter().filter(|machine| machine.place != place && machine.runs()).collect();
        let Some(machine) = others.iter().cycle().nth((self.now / RETRY_STEPS) as usize % others.len().max(1)) else {
            return Ok(());
        };
        let (name, peer_addr) = (status.member.name.clone(), status.member.peer_addr.clone());
        let change = Change::Add(NewMember { name, peer_addr, votes: true, ..NewMember::default() });
        machine.within(|node, runtime| {
            let (node, deadline) = (node.clone(), Node::deadline_in(Duration::from_secs(10)));
            runtime.spawn(async move { drop(node.change_members(&change, ChangeOptions::default(), deadline).await) });
        });
        Ok(())
    }
}
