//! The backup targets that were declared through the API, as opposed to those in nodes' configuration.
//!
//! They are the same on every member and change only by commands, so the second of two concurrent changes sees the
//! first. A change creates no revision. From format level 3 on, targets are internal records. Below it, they are stored
//! in the marker and in headers, and are not part of the state hash. They are bounded in number and size. A declaration
//! is opaque bytes here; `node` parses it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::command::rejection::Rejection;

/// The most backup targets that can be declared.
pub const TARGETS_MAX: usize = 16;

/// The longest declaration, in bytes.
pub const TARGET_BYTES_MAX: usize = 16 * 1024;

/// The longest name, in bytes.
const TARGET_NAME_BYTES_MAX: usize = 256;

/// The maximum size of a varint length prefix, in bytes.
const LENGTH_BYTES_MAX: usize = 5;

/// The most bytes that all backup targets take in a header.
pub(in crate::state) const ENCODED_BYTES_MAX: usize =
    LENGTH_BYTES_MAX + TARGETS_MAX * (2 * LENGTH_BYTES_MAX + TARGET_NAME_BYTES_MAX + TARGET_BYTES_MAX);

/// A command that changes the backup targets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetChange {
    /// Declares a target. Does nothing if the same one exists.
    Add {
        /// Its name.
        name: String,
        /// The encoded settings.
        declaration: Bytes,
    },
    /// Replaces a target's settings, unless they were changed concurrently.
    Replace {
        /// Its name.
        name: String,
        /// The settings that the caller saw.
        was: Bytes,
        /// The new settings.
        declaration: Bytes,
    },
    /// Removes a target.
    Remove {
        /// Its name.
        name: String,
    },
}

impl TargetChange {
    /// The name of the target.
    pub fn name(&self) -> &str {
        match self {
            Self::Add { name, .. } | Self::Replace { name, .. } | Self::Remove { name } => name,
        }
    }
}

/// The declared backup targets, by name. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Targets {
    declared: Arc<BTreeMap<String, Bytes>>,
}

impl FromIterator<(String, Bytes)> for Targets {
    fn from_iter<I: IntoIterator<Item = (String, Bytes)>>(declared: I) -> Self {
        Self { declared: Arc::new(declared.into_iter().collect()) }
    }
}

impl Targets {
    /// Whether there are no targets.
    pub fn is_empty(&self) -> bool {
        self.declared.is_empty()
    }

    /// The encoded settings of a target.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.declared.get(name)
    }

    /// All targets with their encoded settings, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.declared.iter().map(|(name, declaration)| (name.as_str(), declaration))
    }

    /// Checks whether a change would be accepted now.
    ///
    /// # Errors
    /// The rejection that it would get.
    pub fn check(&self, change: &TargetChange) -> Result<(), Rejection> {
        self.clone().apply(change)
    }

    /// Applies a change, or rejects it and changes nothing.
    pub(in crate::state) fn apply(&mut self, change: &TargetChange) -> Result<(), Rejection> {
        let name = change.name();
        let known = self.declared.get(name);
        let no_such = || Rejection::NoSuchTarget { name: name.to_owned() };
        let declaration = match change {
            TargetChange::Add { declaration, .. } | TargetChange::Replace { declaration, .. }
                if known == Some(declaration) =>
            {
                return Ok(());
            }
            TargetChange::Add { .. } if known.is_some() => {
                return Err(Rejection::TargetExists { name: name.to_owned() });
            }
            TargetChange::Add { .. } if self.declared.len() >= TARGETS_MAX => {
                return Err(Rejection::TooManyTargets { limit: TARGETS_MAX as u64 });
            }
            TargetChange::Replace { was, .. } if known.ok_or_else(no_such)? != was => {
                return Err(Rejection::TargetChanged { name: name.to_owned() });
            }
            TargetChange::Add { declaration, .. } | TargetChange::Replace { declaration, .. } => Some(declaration),
            TargetChange::Remove { .. } => {
                known.ok_or_else(no_such)?;
                None
            }
        };
        let limit_bytes = TARGET_BYTES_MAX as u64;
        if name.is_empty() || name.len() > TARGET_NAME_BYTES_MAX {
            return Err(Rejection::TargetTooLarge { limit_bytes });
        }
        let all = Arc::make_mut(&mut self.declared);
        match declaration {
            Some(declaration) if declaration.len() > TARGET_BYTES_MAX => {
                return Err(Rejection::TargetTooLarge { limit_bytes });
            }
            Some(declaration) => all.insert(name.to_owned(), declaration.clone()),
            None => all.remove(name),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{Command, Operation};
    use crate::state::load;
    use crate::state::{Principal, Reply, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

    fn add(name: &str, declaration: &'static str) -> TargetChange {
        TargetChange::Add { name: name.to_owned(), declaration: declaration.into() }
    }

    fn replace(was: &'static str, declaration: &'static str) -> TargetChange {
        TargetChange::Replace { name: "a".to_owned(), was: was.into(), declaration: declaration.into() }
    }

    fn remove(name: &str) -> TargetChange {
        TargetChange::Remove { name: name.to_owned() }
    }

    #[test]
    fn a_target_is_added_once_replaced_only_if_unchanged_and_removed() {
        let mut targets = Targets::default();
        assert_eq!(targets.apply(&replace("1", "2")), Err(Rejection::NoSuchTarget { name: "a".into() }));
        targets.apply(&add("a", "1")).unwrap();
        targets.apply(&add("a", "1")).expect("a request with an unknown outcome can be retried");
        assert_eq!(targets.apply(&add("a", "2")), Err(Rejection::TargetExists { name: "a".into() }));
        assert_eq!(targets.apply(&replace("0", "2")), Err(Rejection::TargetChanged { name: "a".into() }));
        targets.apply(&replace("1", "2")).unwrap();
        targets.apply(&replace("1", "2")).expect("a retry succeeds");
        assert_eq!(targets.get("a").map(|found| &found[..]), Some(&b"2"[..]));
        let before = targets.clone();
        targets.apply(&remove("a")).unwrap();
        assert!(targets.is_empty() && !before.is_empty(), "an earlier clone is unchanged");
        assert_eq!(targets.apply(&remove("a")), Err(Rejection::NoSuchTarget { name: "a".into() }));
    }

    #[test]
    fn backup_targets_survive_checkpoints_and_state_copies_and_change_neither_revision_nor_hash() {
        let command = |operation| Command {
            proposed_at: WallTime::ZERO,
            principal: Principal::Anonymous,
            request: None,
            operation,
        };
        let put = TxnOp::Put { key: Key::new("k").unwrap(), value: "v".into(), lease: LeaseId::ZERO };
        let txn = Operation::Txn(Txn { success: vec![put], ..Txn::default() });
        let position = |index| LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
        let engine = Arc::new(MemoryEngine::new());
        let mut machine = StateMachine::open(engine.clone(), StateConfig::default()).unwrap();
        machine.apply_entry(position(1), &[command(txn)]).unwrap();
        let before = machine.applied().clone();
        let changes = [add("a", "1"), add("a", "2"), remove("b"), add("b", "3")];
        let outcomes =
            machine.apply_entry(position(2), &changes.map(|change| command(Operation::Target(change)))).unwrap();
        let done = outcomes.iter().map(Result::is_ok).collect::<Vec<_>>();
        assert_eq!((done, &outcomes[0]), (vec![true, false, false, true], &Ok(Reply::Done)));
        let after = machine.applied().clone();
        assert_eq!((after.revision, after.hash), (before.revision, before.hash));
        assert_eq!(after.targets.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["a", "b"]);
        let pinned = machine.pin();
        let copy = Arc::new(MemoryEngine::new());
        load(&*copy, pinned.applied(), pinned.records()).unwrap();
        assert_eq!(StateMachine::open(copy, StateConfig::default()).unwrap().applied(), &after);
        machine.publish();
        machine.checkpointer().run().unwrap();
        drop(machine);
        assert_eq!(StateMachine::open(engine, StateConfig::default()).unwrap().applied(), &after);
    }

    #[test]
    fn the_number_and_size_of_backup_targets_are_bounded() {
        let mut targets = Targets::default();
        for number in 0..TARGETS_MAX {
            targets.apply(&add(&format!("t{number}"), "x")).unwrap();
        }
        assert_eq!(targets.check(&add("more", "x")), Err(Rejection::TooManyTargets { limit: 16 }));
        targets.check(&add("t3", "x")).unwrap();
        assert_eq!(targets.apply(&add("more", "x")), Err(Rejection::TooManyTargets { limit: 16 }));
        targets.apply(&remove("t3")).unwrap();
        let before = targets.clone();
        let large = Bytes::from(vec![b'x'; TARGET_BYTES_MAX + 1]);
        for (name, declaration) in [("", Bytes::new()), ("t3", large), (&"n".repeat(300)[..], Bytes::new())] {
            let refused = targets.apply(&TargetChange::Add { name: name.to_owned(), declaration });
            assert!(matches!(refused, Err(Rejection::TargetTooLarge { .. })), "{refused:?}");
        }
        assert_eq!(targets, before);
    }
}
