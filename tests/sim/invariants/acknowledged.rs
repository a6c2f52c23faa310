//! No acknowledged write is lost or gets a wrong response, and no rejected write is applied.
//!
//! An acknowledged write is committed and on the disks of a majority. Its response matches the reference, and its
//! revision is above all revisions known when it was sent. This is checked when the response arrives, and for rejected
//! writes again at the end. `Checks::all_applied` checks that committed writes survive. A write with unknown outcome
//! may be applied at most once (`reference`).

use std::collections::BTreeMap;

use quorate::types::{LogPosition, NodeId, Revision};

use super::Violation;
use super::committed_log::CommittedLog;
use super::reference::Reference;
use crate::sim::clients::{End, Op, OpKind};
use crate::sim::machine::Machine;
use crate::sim::store::WitnessRecord;

#[derive(Default)]
pub(super) struct Acknowledged {
    /// The number of acknowledged writes.
    written: u64,
    /// Acknowledged writes whose majority includes a disk that has since lost its data.
    outlived: u64,
    /// The rejected writes, with their errors.
    refused: BTreeMap<u64, String>,
    floor: Revision,
    /// The floor (the newest revision that any client has seen), for each step at which it rose.
    floors: BTreeMap<u64, Revision>,
}

impl Acknowledged {
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    pub(super) fn count(&self) -> u64 {
        self.written
    }

    pub(super) fn outlived(&self) -> u64 {
        self.outlived
    }

    /// The newest revision that any client had seen by `step`.
    pub(super) fn floor_at(&self, step: u64) -> Revision {
        self.floors.range(..=step).next_back().map_or(Revision::ZERO, |(_, floor)| *floor)
    }

    pub(super) fn ended(
        &mut self,
        op: &Op,
        end: &End,
        reference: &Reference,
        committed_log: &CommittedLog,
        machines: &[Machine],
        ids: &[Option<NodeId>],
    ) -> Result<(), Violation> {
        let OpKind::Write(_) = op.what else { return Ok(()) };
        let reply = match end {
            End::Written(reply) => reply,
            End::Refused(why) => {
                self.refused.insert(op.id, why.clone());
                return Ok(());
            }
            _ => return Ok(()),
        };
        let Some(applied) = reference.write(op.id) else {
            let what = format!("write {} was answered with {reply:?}, but is not committed", op.id);
            return Err(Violation::new("no acknowledged write lost", what));
        };
        if applied.reply.as_ref() != Some(reply) {
            let what = format!("write {} was answered with {reply:?}, not {:?}", op.id, applied.reply);
            return Err(Violation::new("a response matches the applied write", what));
        }
        if reply.revision < op.floor {
            let what = format!("write {} has revision {}, but {} was known before", op.id, reply.revision, op.floor);
            return Err(Violation::new("linearizable writes", what));
        }
        self.written += 1;
        self.outlived += u64::from(on_a_majority(op, applied.index, committed_log, machines, ids)?);
        Ok(())
    }

    /// Raises the floor: from now on, any client may know this response's revision.
    pub(super) fn observe(&mut self, step: u64, end: &End) {
        let revision = match end {
            End::Written(reply) => reply.revision,
            End::Found { revision, .. } => *revision,
            _ => return,
        };
        if revision > self.floor {
            self.floor = revision;
            self.floors.insert(step, revision);
        }
    }

    pub(super) fn settled(&self, reference: &Reference) -> Result<(), Violation> {
        for (id, why) in &self.refused {
            if let Some(applied) = reference.write(*id) {
                let what = format!("write {id} was refused ({why}), but is in entry {}", applied.index);
                return Err(Violation::new("a rejected write is not applied", what));
            }
        }
        Ok(())
    }
}

/// Checks that an acknowledged write is on the disks of a majority of voters. Returns whether that majority needs a
/// disk that has since lost its data.
fn on_a_majority(
    op: &Op,
    index: u64,
    committed_log: &CommittedLog,
    machines: &[Machine],
    ids: &[Option<NodeId>],
) -> Result<bool, Violation> {
    let Some(entry) = committed_log.get(index) else { return Ok(false) };
    let position = LogPosition::from(entry.log_id);
    let learners: Vec<NodeId> =
        committed_log.membership_at(index).iter().flat_map(|members| members.non_write_voter_ids()).collect();
    let may_vote = |machine: &&Machine| ids[machine.place].is_none_or(|id| !learners.contains(&id));
    let holders = machines.iter().filter(may_vote).filter(|machine| machine.log.durably_holds(position)).count();
    // A witness counts as a disk if its record keeps every member without the entry from getting its vote.
    let lacks =
        |id: &NodeId| machines.iter().any(|one| ids[one.place] == Some(*id) && !one.log.durably_holds(position));
    let protects = |record: &WitnessRecord| {
        record.floor >= Some(position) || (!record.replicas.is_empty() && !record.replicas.iter().any(lacks))
    };
    let holders = holders + usize::from(machines[0].store.witness_records().iter().any(protects));
    // During a membership change this is a lower bound.
    let needed = committed_log.membership_at(index).map_or(1, |membership| {
        let sizes = membership.get_joint_config().iter().map(|voters| voters.len() / 2 + 1);
        sizes.min().unwrap_or(1)
    });
    // Also count disks that have lost data since the write was sent.
    let harmed = machines.iter().filter(|machine| machine.lost_data_at >= Some(op.called)).count();
    if holders + harmed >= needed {
        return Ok(holders < needed);
    }
    let what = format!(
        "write {} was answered, but {position} is on {holders} disks, of {needed} it needs, and {harmed} may have lost it",
        op.id
    );
    Err(Violation::new("on the disks of a majority", what))
}
