//! Warnings about an archive or a new cluster, which several procedures give.

use super::observer::Observer;
use crate::backup::maintain::maintenance::ArchiveHealth;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::Plan;
use crate::backup::store::repository::Repository;
use crate::clock;
use crate::node::NewCluster;
use crate::raft::{SalvageReport, WitnessLocation};
use crate::types::units::rfc3339;
use crate::types::{ClusterId, Revision};

/// Warns of a failed verification or drill, and returns its finding. A plan reads only the manifests, so it can't see
/// that fault itself.
pub(crate) async fn failed_check(
    repository: &Repository,
    cluster: ClusterId,
    observer: &dyn Observer,
) -> Option<String> {
    let health = ArchiveHealth::read(repository, cluster).await;
    let health = health.inspect_err(|error| observer.note(&format!("the verification reports can't be read: {error}")));
    let (at, finding) = health.ok()?.failed?;
    observer.warn(&format!(
        "this archive failed a check at {}, so not every point may be restorable; see failed_check",
        rfc3339(at)
    ));
    Some(finding)
}

/// Warns of archived state hashes that a restore did not reproduce.
pub(super) fn warn_of_mismatches(mismatches: &HashMismatches, plan: &Plan, observer: &dyn Observer) {
    if mismatches.count() == 0 {
        return;
    }
    let advice = match mismatches.is_resolved() {
        true => "A later hash matches, so the restored state is right".to_owned(),
        false => format!(
            "The restored state is what the snapshot and the log give, and no hash confirms it. Check the data. To \
             rule out a corrupt snapshot, restore again with --full-before {}, if the archive has an earlier one",
            plan.full.last.index
        ),
    };
    observer.warn(&format!("{mismatches}. {advice}"));
}

/// Warns if the new revision is ahead of this machine's clock.
pub(crate) fn warn_of_clock(created: &NewCluster, observer: &dyn Observer) {
    if created.made.as_ref().is_some_and(|made| made.revision > Revision::at_time(clock::wall())) {
        observer.warn(
            "the new revision is ahead of this machine's clock, so a later recovery from other data may reuse \
             revisions. Check the clock; see docs/operate/recovery.md#revisions-after-a-recovery",
        );
    }
}

pub(crate) fn warn_of_doubtful_writes(SalvageReport { doubtful_writes, .. }: &SalvageReport, observer: &dyn Observer) {
    if *doubtful_writes > 0 {
        observer.warn(&format!(
            "the last {doubtful_writes} writes may depend on a lost value, so their outcomes may have changed; check \
             what clients wrote last"
        ));
    }
}

pub(super) fn warn_unfenced(WitnessLocation { url, folder, .. }: &WitnessLocation, observer: &dyn Observer) {
    observer.warn(&format!(
        "the witness is not fenced, so the old cluster's other site can start and serve as a second cluster. \
         'quorate recover --data-dir DIR --fence-former-witness' fences {url}/{folder} later"
    ));
}
