//! The warnings of `doctor` about members whose local reads can't work.

use std::collections::BTreeMap;

use super::voters;
use crate::diagnosis::report::{MemberReport, Warning};
use crate::wire::{ClusterReply, MemberInfo};

fn flag(reports: &BTreeMap<u64, MemberReport>, member: &MemberInfo, key: &str) -> Option<bool> {
    reports.get(&member.id)?.settings.as_ref()?.settings.get(key)?.as_bool()
}

/// The members that are known to have `--local-reads`.
pub(super) fn readers<'a>(
    cluster: &'a ClusterReply,
    reports: &'a BTreeMap<u64, MemberReport>,
) -> impl Iterator<Item = &'a MemberInfo> {
    cluster.members.iter().filter(|member| flag(reports, member, "local_reads") == Some(true))
}

/// The first requirement of local reads that is not met.
pub(super) fn local_reads_warning(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>) -> Option<Warning> {
    let reader = readers(cluster, reports).next()?;
    let voters = voters(cluster);
    let lacking = voters.iter().filter(|voter| flag(reports, voter, "read_leases") == Some(false));
    let names = lacking.map(|voter| voter.name.as_str()).collect::<Vec<_>>().join(", ");
    let (code, condition) = if !names.is_empty() {
        ("read_leases_missing", format!("under a leader with --read-leases; add --read-leases to {names}"))
    } else if voters.len() == 1 && cluster.members.len() > 1 {
        ("local_reads_unavailable", "with at least two voters; promote a learner".to_owned())
    } else {
        return None;
    };
    Some(Warning::new(code, format!("{} has --local-reads, which works only {condition}", reader.name)))
}
