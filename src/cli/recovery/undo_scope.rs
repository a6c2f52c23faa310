//! The options and messages that `undo` and `restore --prefix` share: which changes are undone, and how strictly.

use bytes::Bytes;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::readable;

/// How many keys of one kind a message names.
const NAMED_KEYS: usize = 10;

/// The revisions of one change. Both ends are included, and `first` is at least 1.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli) struct ChangeSpan {
    pub(in crate::cli) first: u64,
    pub(in crate::cli) last: u64,
}

fn parse_change(text: &str) -> Result<ChangeSpan, &'static str> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(ChangeSpan { first, last }),
        _ => Err("it must be a revision such as 41, or an ascending range such as 41..45"),
    }
}

/// The options that narrow an undo.
#[derive(Debug, Clone, Copy, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(in crate::cli) struct UndoScope {
    /// Revert only this revision, or the revisions FIRST..LAST, and keep all other changes
    #[arg(long, value_name = "REVISION", value_parser = parse_change)]
    pub(in crate::cli) change: Option<ChangeSpan>,
    /// Only bring back deleted keys; no existing key is changed or deleted
    #[arg(long)]
    pub(in crate::cli) only_deleted: bool,
    /// Leave keys on live leases alone; implied by --change and --only-deleted
    #[arg(long)]
    pub(in crate::cli) skip_leased: bool,
    /// Write one transaction, or nothing if a key conflicts; implied by --change without --only-deleted
    #[arg(long)]
    all_or_nothing: bool,
    /// With --change: skip conflicting keys, and allow several transactions
    #[arg(long, requires = "change", conflicts_with = "all_or_nothing")]
    partial: bool,
}

impl UndoScope {
    /// Whether both the puts and the deletes of one change are undone.
    pub(in crate::cli) fn is_revert(&self) -> bool {
        self.change.is_some() && !self.only_deleted
    }

    /// Whether any key is exempt from going back.
    pub(in crate::cli) fn is_selective(&self) -> bool {
        self.change.is_some() || self.only_deleted || self.skip_leased
    }

    pub(in crate::cli) fn is_all_or_nothing(&self) -> bool {
        self.all_or_nothing || self.is_revert() && !self.partial
    }

    /// Rejects a plan that would be written in part, unless that is allowed.
    pub(in crate::cli) fn check(&self, conflicts: Option<String>, is_single_transaction: bool) -> Result<(), Failure> {
        let option = if self.is_revert() { "give --partial" } else { "leave out --all-or-nothing" };
        match conflicts {
            _ if !self.is_all_or_nothing() => Ok(()),
            Some(keys) => Err(Failure::refused(format!(
                "these keys have later changes, a lease or a mirror: {keys}; nothing was changed. \
                 To put back only the other keys, {option}"
            ))),
            None if !is_single_transaction => Err(Failure::refused(format!(
                "these keys do not fit in one transaction, so nothing was changed; to write several, {option}"
            ))),
            None => Ok(()),
        }
    }

    /// Warns if a range is reverted that has more than deletes: other clients write during a mass delete.
    pub(in crate::cli) fn warn_of_range(&self, overwritten_keys: u64) {
        if let Some(ChangeSpan { first, last }) = self.change
            && first < last
            && overwritten_keys > 0
        {
            note(&format!(
                "warning: this also reverts the puts of all clients in revisions {first} to {last}; to undo a mass \
                 delete, give --only-deleted"
            ));
        }
    }
}

/// A number of keys, and the names of the first ones.
#[derive(Default)]
pub(in crate::cli) struct KeySample {
    pub(in crate::cli) count: u64,
    named: Vec<String>,
}

impl KeySample {
    /// Counts and names a key.
    pub(in crate::cli) fn add(&mut self, key: &Bytes) {
        self.count += 1;
        self.name(key);
    }

    /// Names a key that is counted separately.
    pub(in crate::cli) fn name(&mut self, key: &Bytes) {
        if self.named.len() < NAMED_KEYS {
            self.named.push(readable(key));
        }
    }

    /// The list for a message; `None` if it is empty.
    pub(in crate::cli) fn names(&self) -> Option<String> {
        (!self.named.is_empty()).then(|| match self.count.saturating_sub(self.named.len() as u64) {
            0 => self.named.join(", "),
            more => format!("{} and {more} more", self.named.join(", ")),
        })
    }
}

/// Warns that these keys are written although they are on live leases.
pub(in crate::cli) fn warn_of_leased(keys: &KeySample) {
    if let Some(keys) = keys.names() {
        note(&format!(
            "warning: this changes or deletes keys on live leases, so a lock or a leadership can get a second holder; \
             give --skip-leased to leave them alone: {keys}"
        ));
    }
}

/// Warns that only a part of one transaction is reverted.
pub(in crate::cli) fn warn_of_split_transaction() {
    note("warning: this revision also changed other keys; to revert all of it, give a shorter --prefix");
}
