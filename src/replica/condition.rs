//! The condition of a replica: whether it may serve, and what it waits for. [`Condition::step`] is its only writer.
//!
//! A replica is *out of service* while it is quarantined, broken or unloaded. Its member still votes and stores the log,
//! so that never costs a quorum or an acknowledged write. It serves no read, sends no snapshot, and accepts no forwarded
//! command. docs/internals/architecture.md has the table of transitions.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use crate::types::NodeId;

/// What is known about the soundness of a replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    store: Store,
    quarantine: Quarantine,
    suspicion: Option<Suspicion>,
    is_disputed: bool,
    /// Whether the startup has rebuilt the state of a quarantined replica, which makes another rebuild needless.
    is_rebuilt: bool,
    replacements: u64,
    corruption: Option<Corruption>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Store {
    #[default]
    Loaded,
    /// An empty placeholder, because there was no disk space to load the state at startup.
    Unloaded,
    /// Too corrupt to apply entries or to write checkpoints.
    Broken,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Quarantine {
    #[default]
    None,
    /// The replica still has the state for which it was quarantined.
    AwaitsRefill,
    /// It has a new state, and serves again once the marker on the disk is removed.
    Refilled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Suspicion {
    finding: Finding,
    /// Whether a scrub is due if no majority decides. The scrub may prove the replica corrupt.
    needs_scrub: bool,
}

/// The reports of reads and snapshots that the present state is corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Corruption {
    reports: u64,
    last_error: Arc<str>,
}

/// Why a replica may be faulty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    /// Its state hash differs from another member's, and no majority shares it.
    Hash,
    /// Its keys differ from those of these members, which agree with each other. No majority shares its keys.
    Keys(BTreeSet<NodeId>),
    /// Its stored records are unreadable, or do not match its own state hash.
    Corrupt,
}

impl Finding {
    /// Whether the state hash may not show the fault. The replica must then neither outvote nor refill another.
    pub(crate) fn is_hidden(&self) -> bool {
        *self != Self::Hash
    }
}

/// An input of [`Condition::step`].
///
/// A field `replacements` is [`Condition::replacements()`] from before the state was examined. The event is void if the
/// state was replaced since.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    /// The startup has built the state from a snapshot or the log.
    RebuiltAtStartup,
    /// The startup has found no disk space for the state.
    LoadPostponed,
    /// The postponed load has succeeded.
    Loaded,
    /// The startup has found the marker of a quarantine.
    MarkerFound,
    /// A read or a snapshot has met corruption.
    ReadFailed { replacements: u64, error: Arc<str> },
    /// Applying the log or a checkpoint has met corruption.
    WriteFailed { replacements: u64, error: Arc<str> },
    /// Verification has found a fault. `may_repair` is `--verify-repair`.
    Found { replacements: u64, finding: Finding, reason: String, may_repair: bool },
    /// The state hash was compared with the other members'.
    Compared { is_disputed: bool },
    /// No majority has decided about the finding.
    Undecided,
    /// A healthy majority has outvoted this replica.
    Outvoted,
    /// A scrub has checked the records and the keys, and has found no corruption.
    Scrubbed { are_records_intact: bool, are_keys_confirmed: bool },
    /// A snapshot or a refill has replaced the state.
    Replaced,
    /// The state that has replaced the quarantined one is faulty too.
    ReplacementRejected,
    /// The state that the startup has built does not count as a repair.
    RebuildRejected,
    /// The repair has ended, and the marker is removed.
    Repaired,
}

/// An output of [`Condition::step`]. Only the events of `node::verify` have any.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Report a new difference with this reason, and search for the keys that differ.
    Report(String),
    /// Scrub the replica at full speed.
    Scrub,
    /// The replica is now quarantined: write the marker, record the fault, and refill the replica.
    Repair,
}

impl Condition {
    /// Applies an event, and returns what the caller must do.
    pub(crate) fn step(&mut self, event: Event) -> Vec<Action> {
        match event {
            Event::ReadFailed { replacements, .. }
            | Event::WriteFailed { replacements, .. }
            | Event::Found { replacements, .. }
                if replacements != self.replacements => {}
            Event::RebuiltAtStartup => self.is_rebuilt = true,
            Event::LoadPostponed => self.store = Store::Unloaded,
            Event::Loaded => {
                if self.store == Store::Unloaded {
                    self.store = Store::Loaded;
                }
                // The member's own snapshot is no refill.
                self.require_refill();
            }
            Event::MarkerFound => self.quarantine = Quarantine::AwaitsRefill,
            Event::ReadFailed { error, .. } => self.count_corruption(error),
            Event::WriteFailed { error, .. } => {
                self.count_corruption(error);
                self.store = Store::Broken;
                self.require_refill();
            }
            Event::Found { .. } if self.ignores_findings() => {}
            Event::Found { finding, reason, may_repair, .. } => return self.suspect(finding, reason, may_repair),
            Event::Compared { is_disputed } => {
                self.is_disputed = is_disputed;
                self.suspicion.take_if(|suspicion| suspicion.finding == Finding::Hash && !is_disputed);
            }
            Event::Undecided => {
                if let Some(suspicion) = &mut self.suspicion
                    && std::mem::take(&mut suspicion.needs_scrub)
                {
                    return vec![Action::Scrub];
                }
            }
            Event::Outvoted => return vec![self.begin_quarantine()],
            Event::Scrubbed { are_records_intact, are_keys_confirmed } => {
                self.suspicion.take_if(|suspicion| match suspicion.finding {
                    Finding::Corrupt => are_records_intact,
                    Finding::Keys(_) => are_keys_confirmed,
                    Finding::Hash => false,
                });
            }
            Event::Replaced => self.forget_state(),
            Event::ReplacementRejected => {
                // The state that the startup built is gone, so it can't count as the repair.
                self.is_rebuilt = false;
                self.require_refill();
            }
            Event::RebuildRejected => self.is_rebuilt = false,
            Event::Repaired => {
                self.quarantine = Quarantine::None;
                self.suspicion = None;
                self.is_rebuilt = false;
            }
        }
        Vec::new()
    }

    fn count_corruption(&mut self, last_error: Arc<str>) {
        self.corruption = Some(Corruption { reports: self.corruption_reports() + 1, last_error });
    }

    fn corruption_reports(&self) -> u64 {
        self.corruption.as_ref().map_or(0, |corruption| corruption.reports)
    }

    fn suspect(&mut self, finding: Finding, reason: String, may_repair: bool) -> Vec<Action> {
        let mut actions = Vec::new();
        let is_proved = finding == Finding::Corrupt;
        match &mut self.suspicion {
            Some(known) if discriminant(&known.finding) == discriminant(&finding) => known.finding = finding,
            _ => {
                self.suspicion = Some(Suspicion { finding, needs_scrub: !is_proved });
                actions.push(Action::Report(reason));
            }
        }
        // A broken state serves nothing anyway.
        if is_proved && (may_repair || self.is_broken()) {
            actions.push(self.begin_quarantine());
        }
        actions
    }

    fn begin_quarantine(&mut self) -> Action {
        self.quarantine = Quarantine::AwaitsRefill;
        self.is_rebuilt = false;
        Action::Repair
    }

    /// Makes a quarantine, if there is one, apply to the present state.
    fn require_refill(&mut self) {
        if self.is_quarantined() {
            self.quarantine = Quarantine::AwaitsRefill;
        }
    }

    fn forget_state(&mut self) {
        self.replacements += 1;
        self.corruption = None;
        self.suspicion = None;
        self.is_disputed = false;
        if self.is_broken() {
            self.store = Store::Loaded;
        }
        if self.is_quarantined() {
            self.quarantine = Quarantine::Refilled;
        }
    }

    /// Whether the replica must serve nothing from its state.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.is_quarantined() || self.store != Store::Loaded
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.quarantine != Quarantine::None
    }

    /// Whether the state can't apply entries any more. Only a replacement ends that.
    pub(crate) fn is_broken(&self) -> bool {
        self.store == Store::Broken
    }

    /// Whether the state is an empty placeholder.
    pub(crate) fn is_unloaded(&self) -> bool {
        self.store == Store::Unloaded
    }

    /// Whether the replica is quarantined, and still has the state for which it was.
    pub(crate) fn awaits_refill(&self) -> bool {
        self.quarantine == Quarantine::AwaitsRefill
    }

    /// Whether the replica still has the state that took it out of service. No snapshot is taken of that state.
    pub(crate) fn needs_new_state(&self) -> bool {
        self.awaits_refill() || self.store != Store::Loaded
    }

    /// Whether its state hash differs from another member's, and no majority shares it.
    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Whether a read, a write or a snapshot has met corruption in the present state.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.corruption.is_some()
    }

    /// Whether the startup has already done what a rebuild from the member's own snapshot and log would do.
    pub(crate) fn is_rebuilt(&self) -> bool {
        self.is_rebuilt && !self.is_corrupt()
    }

    pub(crate) fn finding(&self) -> Option<&Finding> {
        self.suspicion.as_ref().map(|suspicion| &suspicion.finding)
    }

    /// How often the whole state was replaced since startup.
    pub(crate) fn replacements(&self) -> u64 {
        self.replacements
    }

    /// Whether a new finding would start no repair.
    fn ignores_findings(&self) -> bool {
        self.is_quarantined() || self.is_unloaded()
    }

    /// The error of a report of corruption that `seen` lacks, if that report can start a repair.
    pub(super) fn corruption_since(&self, seen: &Self) -> Option<&str> {
        let is_known = self.replacements == seen.replacements && self.corruption_reports() == seen.corruption_reports();
        if is_known || self.ignores_findings() {
            return None;
        }
        self.corruption.as_ref().map(|corruption| &*corruption.last_error)
    }
}

#[cfg(test)]
mod tests;
