//! The messages of an undo that name the options for its next step.

use crate::client::UndoQuery;
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::types::WallTime;
use crate::types::escape::readable;
use crate::types::units::rfc3339;

/// The options that select the same preview again.
pub(crate) fn pinned_options(query: &UndoQuery) -> String {
    let preview = query.preview_revision.unwrap_or_default();
    let leases = match query.live_leases {
        "reattach" => " --reattach",
        "write" => " --include-leased",
        _ => "",
    };
    let is_revert = query.through_revision.is_some() && !query.only_deleted;
    let strictness = match (is_revert, query.all_or_nothing) {
        (true, false) => " --partial",
        (false, true) => " --all-or-nothing",
        _ => "",
    };
    format!("{} --preview-revision {preview}{leases}{strictness}", scope_options(query))
}

/// The options that select the same changes, for `undo` and for `restore`.
fn scope_options(query: &UndoQuery) -> String {
    let moment = match (query.to_revision, query.through_revision) {
        (Some(target), Some(last)) if target + 1 == last => format!("--change {last}"),
        (Some(target), Some(last)) => format!("--change {}..{last}", target + 1),
        (Some(target), None) => format!("--to-revision {target}"),
        (None, _) => format!("--to-time {}", rfc3339(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    if query.only_deleted { moment + " --only-deleted" } else { moment }
}

pub(super) fn too_old(query: &UndoQuery) -> Error {
    let moment = match query.to_revision {
        Some(revision) => format!("revision {revision}"),
        None => format!("time {}", rfc3339(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    let command = format!("quorate restore --from ARCHIVE {} --prefix PREFIX --into URL", scope_options(query));
    let advice = if query.only_deleted || query.through_revision.is_some() {
        format!("'{command}'")
    } else {
        let leases = if query.live_leases == "write" { " --include-leased" } else { "" };
        format!(
            "'{command} --replace{leases}'. That replaces the keys that begin with PREFIX, and overwrites later changes"
        )
    };
    Error::refused(format!(
        "the history does not reach back to {moment}; 'quorate changes' lists the revisions that it has. For an older \
         moment, use {advice}"
    ))
}

pub(super) fn note_no_difference(query: &UndoQuery, observer: &dyn Observer) {
    let kind = query.keys.0;
    let name = readable(&query.keys.1);
    let revision = query.to_revision.unwrap_or(0);
    let advice = match kind {
        "key" => "; for the keys under a prefix, give --prefix",
        _ if name.ends_with('*') => "; a prefix is not a pattern, so leave out the '*'",
        _ => "",
    };
    let reason = match (query.through_revision, query.only_deleted) {
        (Some(_), true) => "has no delete in this change".to_owned(),
        (Some(_), false) => "is the same before and after this change".to_owned(),
        (None, true) => format!("lacks nothing that it had at revision {revision}"),
        (None, false) => format!("is the same as at revision {revision}"),
    };
    observer.note(&format!("nothing to put back: the {kind} '{name}' {reason}{advice}"));
}
