//! The warning of `doctor` about an unfinished rolling upgrade or downgrade.
//!
//! Members differ if their versions, commits or newest format levels do.

use std::collections::{BTreeMap, BTreeSet};

use crate::diagnosis::report::{MemberReport, Warning};
use crate::diagnosis::version::{self, Program};
use crate::wire::{ClusterReply, MemberInfo};

/// The version that a member runs: from its own status, or else from the cluster's member list.
pub(super) fn program(member: &MemberInfo, report: Option<&MemberReport>) -> Option<Program> {
    let second_hand = || member.version.clone().map(|version| Program { version, newest_level: None });
    report.map(|report| Program::of(&report.status)).or_else(second_hand)
}

/// The warning, if the members are known to run different versions.
pub(super) fn upgrade_warning(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>) -> Option<Warning> {
    let named = |member: &MemberInfo| Some((member.name.clone(), program(member, reports.get(&member.id))?));
    let members: Vec<_> = cluster.members.iter().filter_map(named).collect();
    let versions: BTreeSet<_> = members.iter().map(|(_, program)| &program.version).collect();
    let levels: BTreeSet<_> = members.iter().filter_map(|(_, program)| program.newest_level).collect();
    (versions.len() > 1 || levels.len() > 1).then(|| {
        let programs = version::by_program(&members).join("; ");
        let text = format!("the members run different versions: {programs}; finish the rolling upgrade or downgrade");
        Warning::new("versions_differ", text)
    })
}
