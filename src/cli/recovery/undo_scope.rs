//! The flags that `undo` and `restore --prefix` share: which changes are undone, and how strictly.

use crate::cli::Failure;
use crate::recovery::scope::{ChangeSpan, Scope};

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
    change: Option<ChangeSpan>,
    /// Only bring back deleted keys; no existing key is changed or deleted
    #[arg(long)]
    only_deleted: bool,
    /// Also change and delete keys on live leases, and bring back their former keys. A leader can lose its key
    #[arg(long, conflicts_with_all = ["change", "only_deleted", "skip_leased"])]
    include_leased: bool,
    /// The default. The manual of 0.4.0 tells users to give it.
    #[arg(long, hide = true)]
    skip_leased: bool,
    /// With --yes: allow an empty --prefix, which matches every key
    #[arg(long)]
    all_keys: bool,
    /// Write one transaction, or nothing if a key conflicts; implied by --change without --only-deleted
    #[arg(long)]
    all_or_nothing: bool,
    /// With --change: skip conflicting keys, and allow several transactions
    #[arg(long, requires = "change", conflicts_with = "all_or_nothing")]
    partial: bool,
}

impl UndoScope {
    pub(super) fn get(&self) -> Scope {
        let all_or_nothing = (self.all_or_nothing || self.partial).then_some(self.all_or_nothing);
        Scope {
            change: self.change,
            only_deleted: self.only_deleted,
            include_leased: self.include_leased,
            all_or_nothing,
        }
    }

    pub(super) const fn has_skip_leased(&self) -> bool {
        self.skip_leased
    }

    /// Refuses to overwrite keys of the whole store without a question. The prefix may be an unset variable.
    pub(super) fn check_unconfirmed(&self, prefix: &[u8]) -> Result<(), Failure> {
        if !prefix.is_empty() || self.only_deleted || self.all_keys {
            return Ok(());
        }
        Err(Failure::usage(
            "--prefix is empty, and so matches every key; nothing was changed. To put back the whole store, give \
             --all-keys",
        ))
    }
}
