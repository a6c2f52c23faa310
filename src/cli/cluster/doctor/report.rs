//! Assembles the whole diagnosis, for the terminal and for the support bundle.

use std::collections::BTreeMap;

use super::diagnosis::{Diagnosis, MemberReport, diagnose_nodes};
use super::production;
use crate::cli::cluster::witness;
use crate::wire::{BackupsReply, ClusterOverview};

/// `reports` are keyed by the URL at which the node responded. `backups` is absent if it could not be read.
pub(super) fn assemble(
    overview: &ClusterOverview,
    reports: BTreeMap<String, MemberReport>,
    backups: Option<&BackupsReply>,
) -> Diagnosis {
    let unfinished = production::warnings(&overview.cluster, &reports, backups);
    let mut diagnosis = diagnose_nodes(&overview.cluster, reports);
    diagnosis.warnings.extend(unfinished);
    diagnosis.witness = witness::describe(overview);
    diagnosis
}
