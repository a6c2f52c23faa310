//! Mirrors: prefixes that replicate another cluster. A mirror without prefixes is a feed: it writes nothing, and
//! records how far its sink has been served.
//!
//! Data arrives in commands that name the progress before and after them ([`MirrorChange::Take`]), so a duplicate, or a
//! command of an earlier leader, changes nothing. Each revision of the source is one revision here, applied once and in
//! order. Clients cannot write under the prefixes until the mirror is removed. This file has the types; `apply`
//! executes the commands, and `leases` carries leases and fencing tokens across a promotion.

mod apply;
mod leases;
mod split;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(in crate::state) use self::apply::{load, pause_all, record_fault, set_revision_floor};
use crate::state::command::rejection::{MirrorRejection, Rejection};
use crate::state::level::Level;
use crate::state::mvcc::record::Change;
use crate::types::{ClusterId, Key, LeaseId, Revision, WallTime};

/// The most mirrors that can be declared.
pub const MIRRORS_MAX: usize = 16;

/// The replication progress of a mirror.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorProgress {
    /// The id of the source cluster; `None` before the first contact.
    pub source: Option<ClusterId>,
    /// The source revision that the local keys match, as far as they were compared.
    pub revision: Revision,
    /// The progress of a full comparison, while one runs.
    pub comparing: Option<ComparisonProgress>,
}

/// The progress of a full comparison with the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonProgress {
    /// The index of the current prefix in the declaration.
    pub part: u32,
    /// The comparison continues after this key, given without its prefix; `None` at the start.
    pub behind: Option<Bytes>,
    /// How many keys matched the source.
    pub equal: u64,
    /// How many keys differed and were repaired.
    pub repaired: u64,
}

/// The result of the last full comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonResult {
    /// When it ended, by the leader's clock.
    pub at: WallTime,
    /// The source revision at which it ended.
    pub revision: Revision,
    /// How many keys were equal.
    pub equal: u64,
    /// How many keys differed and were repaired.
    pub repaired: u64,
}

/// A mirror and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// The settings, which `sync` encodes and parses.
    pub declaration: Bytes,
    /// The local prefixes that it writes; none for a feed.
    pub prefixes: Vec<Bytes>,
    /// Whether it is paused.
    pub is_paused: bool,
    /// Whether a switchover is in progress: once caught up, this cluster becomes the source.
    pub is_switching: bool,
    /// The replication progress.
    pub progress: MirrorProgress,
    /// The result of the last full comparison.
    pub compared: Option<ComparisonResult>,
}

/// The local effect of one source revision, or of one part of a comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStep {
    /// The progress after this step.
    pub now: MirrorProgress,
    /// New values by key. `None` deletes a key.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
}

/// The lease that a mirrored key has at its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceLease {
    /// Its id at the source.
    pub id: LeaseId,
    /// Its TTL in milliseconds; 0 if the source did not reveal it.
    pub ttl_ms: u64,
    /// The revision that created the key at the source: the fencing token of a lock claim.
    pub create_revision: Revision,
    /// The revision that last wrote the key at the source.
    pub mod_revision: Revision,
}

/// A step of a mirror, with leases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedStep {
    /// The writes and the progress.
    pub step: MirrorStep,
    /// The leases by local key; `None` for a key that has none any more. A written key that is not listed has none.
    pub leases: Vec<(Bytes, Option<SourceLease>)>,
}

/// A command that configures or advances a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorChange {
    /// Declares a mirror, or a feed if there are no prefixes. A feed starts at the current revision. Does nothing if
    /// the same sync exists.
    Add {
        /// Its name.
        name: String,
        /// The encoded settings.
        declaration: Bytes,
        /// The local prefixes that it writes.
        prefixes: Vec<Bytes>,
        /// Whether it starts paused.
        is_paused: bool,
        /// Whether existing keys under the prefixes may be overwritten or deleted.
        overwrites: bool,
    },
    /// Promotes a mirror: its keys stay, and clients may write there. From format level 9 on, the keys get their leases
    /// back, and the next revision is far above the source's. If one command cannot attach all leases, the mirror
    /// stays, paused: repeat the command.
    Remove {
        /// Its name.
        name: String,
    },
    /// Pauses or resumes a mirror.
    Pause {
        /// Its name.
        name: String,
        /// Whether to pause it.
        is_paused: bool,
    },
    /// Starts a switchover, which swaps the roles of source and mirror.
    Switch {
        /// Its name.
        name: String,
    },
    /// Starts a full comparison with the source.
    Compare {
        /// Its name.
        name: String,
    },
    /// Applies changes from the source.
    Take {
        /// Its name.
        name: String,
        /// The progress that the proposer saw.
        was: MirrorProgress,
        /// The source's changes since `was`. Applying stops at a step that exceeds a quota. If that is the first step,
        /// the command is rejected.
        steps: Vec<MirrorStep>,
    },
    /// Replaces the settings of an existing mirror or feed, and starts a full comparison of its keys.
    Declare {
        /// Its name.
        name: String,
        /// The encoded settings.
        declaration: Bytes,
        /// The local prefixes, which must be unchanged.
        prefixes: Vec<Bytes>,
    },
    /// As [`Self::Take`], and records the leases that the keys have at the source. From `Level::CHECKED_APPLY` on,
    /// like all variants that follow.
    TakeLeased {
        /// The name of the mirror.
        name: String,
        /// The mirror's progress before the steps, as the proposer saw it.
        was: MirrorProgress,
        /// The steps, in order.
        steps: Vec<LeasedStep>,
        /// Whether the leases of all keys are recorded after these steps.
        completes_leases: bool,
    },
    /// As [`Self::Remove`], for a switching mirror that has all writes of its source: the next revision follows the
    /// source's. The mirror stays switching until the last lease is attached.
    CompleteSwitch {
        /// The name of the mirror.
        name: String,
    },
    /// As [`Self::Remove`], but only if the mirror is paused. Rolls a switchover back at the source.
    RemovePaused {
        /// The name of the mirror.
        name: String,
    },
}

impl MirrorChange {
    /// The name of the mirror or feed.
    pub fn name(&self) -> &str {
        match self {
            Self::Add { name, .. }
            | Self::Remove { name }
            | Self::Pause { name, .. }
            | Self::Switch { name }
            | Self::Compare { name }
            | Self::Take { name, .. }
            | Self::Declare { name, .. }
            | Self::TakeLeased { name, .. }
            | Self::CompleteSwitch { name }
            | Self::RemovePaused { name } => name,
        }
    }

    /// The format level that introduced this kind of change.
    pub fn level(&self) -> Level {
        match self {
            Self::TakeLeased { .. } | Self::CompleteSwitch { .. } | Self::RemovePaused { .. } => Level::CHECKED_APPLY,
            Self::Declare { .. } => Level::FEEDS,
            _ => Level::MIRRORS,
        }
    }

    /// Checks the keys that the change writes. Call it before proposing: a member of an earlier release exits on an
    /// invalid key.
    ///
    /// # Errors
    /// [`Rejection::Malformed`].
    pub(crate) fn check_keys(&self) -> Result<(), Rejection> {
        self.steps().flat_map(|step| &step.writes).try_for_each(|(key, _)| written_key(key).map(drop))
    }

    /// The revisions of the source that the change carries.
    fn steps(&self) -> impl Iterator<Item = &MirrorStep> {
        let plain = if let Self::Take { steps, .. } = self { &steps[..] } else { &[] };
        let leased = if let Self::TakeLeased { steps, .. } = self { &steps[..] } else { &[] };
        plain.iter().chain(leased.iter().map(|leased| &leased.step))
    }
}

/// Validates a key in a mirror command. An invalid key rejects the command; it is not a storage error.
fn written_key(key: &Bytes) -> Result<Key, Rejection> {
    Key::new(key.clone()).map_err(|error| Rejection::Malformed(format!("a sync cannot write this key: {error}")))
}

impl MirrorStep {
    /// Bytes of keys and values.
    pub(crate) fn payload_len(&self) -> usize {
        self.writes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }
}

/// All mirrors, by name. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mirrors(Arc<Registry>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Registry {
    by_name: BTreeMap<String, Mirror>,
    meta: Meta,
    fault_revision: Revision,
}

/// The state that all mirrors share. Empty below [`Level::CHECKED_APPLY`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Meta {
    /// No new revision is lower. A promotion or a migration raises it, so that fencing tokens keep rising.
    revision_floor: Revision,
    /// The mirrors that have recorded the leases of all their keys.
    with_leases: BTreeSet<String>,
}

impl Mirrors {
    /// The mirror with this name.
    pub fn get(&self, name: &str) -> Option<&Mirror> {
        self.0.by_name.get(name)
    }

    /// All mirrors, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Mirror)> {
        self.0.by_name.iter().map(|(name, mirror)| (name.as_str(), mirror))
    }

    /// Whether both share one allocation, and so are equal. May be false for equal values.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Whether a mirror has recorded the leases that its keys have at the source.
    pub(crate) fn has_source_leases(&self, name: &str) -> bool {
        self.0.meta.with_leases.contains(name)
    }

    /// The revision that recorded the last fault of a replica of this cluster; zero if there was none.
    pub(crate) fn fault_revision(&self) -> Revision {
        self.0.fault_revision
    }

    /// The revision of the next change after `current`.
    pub(crate) fn next_revision(&self, current: Revision) -> Revision {
        current.next().max(self.0.meta.revision_floor)
    }

    fn meta_mut(&mut self) -> &mut Meta {
        &mut Arc::make_mut(&mut self.0).meta
    }

    /// Rejects changes to mirrored keys.
    pub(in crate::state) fn check(&self, changes: &BTreeMap<Bytes, Change>) -> Result<(), MirrorRejection> {
        let owned = self.iter().flat_map(|(name, mirror)| mirror.prefixes.iter().map(move |prefix| (name, prefix)));
        for (name, prefix) in owned {
            let first = changes.range(prefix.clone()..).next();
            if first.is_some_and(|(key, _)| key.starts_with(prefix)) {
                return Err(MirrorRejection::ReadOnly { name: name.to_owned(), prefix: prefix.clone() });
            }
        }
        Ok(())
    }

    fn known(&self, name: &str) -> Result<&Mirror, MirrorRejection> {
        self.get(name).ok_or_else(|| MirrorRejection::Unknown { name: name.to_owned() })
    }

    fn set(&mut self, name: String, mirror: Option<Mirror>) {
        let all = &mut Arc::make_mut(&mut self.0).by_name;
        match mirror {
            Some(mirror) => drop(all.insert(name, mirror)),
            None => drop(all.remove(&name)),
        }
    }
}

impl Mirror {
    /// Whether this is a feed, which only delivers local changes to a sink.
    pub(crate) fn is_feed(&self) -> bool {
        self.prefixes.is_empty()
    }

    /// The mirror after one step.
    fn after_step(&self, step: &MirrorStep, at: WallTime) -> Self {
        let ended = self.progress.comparing.as_ref().filter(|_| step.now.comparing.is_none());
        let compared = ended.map(|ended| ComparisonResult {
            at,
            revision: step.now.revision,
            equal: ended.equal,
            repaired: ended.repaired,
        });
        Self { progress: step.now.clone(), compared: compared.or(self.compared), ..self.clone() }
    }
}
