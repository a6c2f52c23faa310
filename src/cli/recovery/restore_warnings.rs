//! Warnings of `restore` about an archive. Each goes to standard error, and adds fields to the output.

use serde_json::json;

use crate::backup::maintenance::ArchiveHealth;
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::{Plan, rfc3339};
use crate::backup::rebuild::RebuildError;
use crate::backup::repository::Repository;
use crate::cli::failure::note;
use crate::cli::support::fields::Field;
use crate::node::RestoreError;
use crate::types::ClusterId;

/// Warns of a failed verification or drill. A plan reads only the manifests, so it can't see that fault itself.
pub(in crate::cli) async fn report_failed_check(repository: &Repository, cluster: ClusterId) -> Vec<Field> {
    let health = ArchiveHealth::read(repository, cluster).await;
    let health = health.inspect_err(|error| note(&format!("the verification reports can't be read: {error}")));
    let Some((at, finding)) = health.ok().and_then(|health| health.failed) else { return Vec::new() };
    note(&format!(
        "warning: this archive failed a check at {}, so not every point may be restorable; see failed_check",
        rfc3339(at)
    ));
    vec![("failed_check", json!(finding))]
}

/// Warns of archived state hashes that the restore did not reproduce.
pub(super) fn report_mismatches(mismatches: &HashMismatches, plan: &Plan) -> Vec<Field> {
    if mismatches.count() == 0 {
        return Vec::new();
    }
    let advice = match mismatches.is_resolved() {
        true => "A later hash matches, so the restored state is right".to_owned(),
        false => format!(
            "The restored state is what the snapshot and the log give, and no hash confirms it. Check the data. To \
             rule out a corrupt snapshot, restore again with --full-before {}, if the archive has an earlier one",
            plan.full.last.index
        ),
    };
    note(&format!("warning: {mismatches}. {advice}"));
    vec![("state_mismatches", json!(mismatches.count())), ("state_confirmed", json!(mismatches.is_resolved()))]
}

/// Whether a replay ended before its target revision because the plan relied on a wrong recorded revision. Prints a
/// note if so.
pub(super) fn needs_later_log<T>(result: &Result<T, RestoreError>) -> bool {
    let is_short = matches!(result, Err(RestoreError::Rebuild(RebuildError::Mismatch { .. })));
    if is_short {
        note("a corrupt member has archived revisions that are too high; reading more of the log");
    }
    is_short
}
