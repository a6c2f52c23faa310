//! Disk corruption and recovery: a node that rejects its data starts again on an empty disk, and rejoins automatically.
//!
//! At most one disk is corrupted in a run, and only while the cluster can do without it. Corruption inside log and
//! engine files is tested in `raft::log_store` and `storage`. Quarantine (`node::datadir::quarantine`) needs real
//! files, so the disk is emptied instead.

use rand::RngExt;

use crate::sim::invariants::Violation;
use crate::sim::machine::{Crash, Damage};
use crate::sim::network::MachineIndex;
use crate::sim::world::World;

/// The maximum steps until a node restarts after losing its disk or failing to rejoin.
const BACK_AFTER: u64 = 2_000;

/// The fewest voters that can tolerate the loss of one.
const VOTERS_MIN: usize = 3;

impl World {
    /// Whether the members can do without what is on the disk of a machine.
    pub(crate) fn may_lose(&self, place: MachineIndex) -> bool {
        let Some(members) = self.checks.members() else { return false };
        let [voters] = &members.get_joint_config()[..] else { return false };
        let is_voter = self.checks.id_of(place).is_some_and(|id| voters.contains(&id));
        !self.was_damaged && self.machines[place].runs() && is_voter && voters.len() >= VOTERS_MIN
    }

    /// Kills a process and corrupts its disk.
    pub(crate) fn damage(&mut self, place: MachineIndex, what: Damage, back_after: u64) -> Result<(), Violation> {
        self.crash(place, Crash::Kill, Some(self.now + back_after))?;
        if !self.machines[place].damage(what, self.now) {
            return Ok(());
        }
        self.was_damaged = true;
        self.checks.snapshots_damaged(place);
        Ok(())
    }

    /// Wipes the disk of a node that has rejected its data, and schedules a restart.
    pub(crate) fn empty(&mut self, place: MachineIndex) -> Result<(), Violation> {
        self.crash(place, Crash::Kill, None)?;
        let machine = &mut self.machines[place];
        machine.wipe(self.now);
        machine.is_damaged = false;
        // Restart with either the original bootstrap flags or join flags.
        machine.was_emptied = self.random.random_bool(0.5);
        machine.back_at = Some(self.now + self.random.random_range(1..BACK_AFTER));
        self.lost = self.checks.id_of(place).map(|id| (place, id));
        self.checks.wiped(place);
        Ok(())
    }

    /// A node that lost its disk may exit because it could not rejoin yet. Returns the step of its next attempt.
    pub(crate) fn rejoin_retry_at(&mut self, place: MachineIndex) -> Option<u64> {
        let is_lost = self.lost.is_some_and(|(lost, _)| lost == place);
        is_lost.then(|| self.now + self.random.random_range(1..BACK_AFTER))
    }

    /// A rejoin is complete once the node's old id has been removed.
    pub(crate) fn note_rejoin(&mut self) {
        if let Some((place, id)) = self.lost
            && self.checks.members().is_some_and(|members| members.get_node(&id).is_none())
        {
            self.trace.log(self.now, format!("machine {place} has taken the place of node {id}"));
            self.lost = None;
        }
    }
}
