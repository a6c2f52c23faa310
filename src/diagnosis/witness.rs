//! Describes the witness for `status`, `member list` and `doctor`.

use crate::wire::ClusterOverview;

/// One sentence on the witness and on which zones can fail; `None` without a witness.
pub(crate) fn describe(ClusterOverview { cluster, zones, witness }: &ClusterOverview) -> Option<String> {
    let witness = witness.as_ref()?;
    let name = |id: &u64| {
        let member = cluster.members.iter().find(|member| member.id == *id);
        member.map_or_else(|| format!("member {id}"), |member| member.name.clone())
    };
    let names = |ids: &[u64]| ids.iter().map(name).collect::<Vec<_>>().join(", ");
    let mut facts = vec![match witness.engaged {
        true if witness.stale => format!("unknown, last seen engaged for {}", names(&witness.replicas)),
        false if witness.stale && cluster.members.len() == 1 => "unknown".to_owned(),
        false if witness.stale => "unknown, so the other site may have acknowledged writes alone".to_owned(),
        true => format!("engaged, so writes may be stored only on {}", names(&witness.replicas)),
        false => "on standby".to_owned(),
    }];
    if !witness.unreachable_from.is_empty() {
        facts.push(format!("{} can't use it (see 'quorate alarms')", names(&witness.unreachable_from)));
    }
    let zones = || zones.iter().filter(|zone| zone.reachable_voters > 0 && !zone.zone.is_empty());
    let spare: Vec<&str> = zones().filter(|zone| zone.may_fail_now).map(|zone| zone.zone.as_str()).collect();
    if !spare.is_empty() {
        facts.push(format!("{} can fail", spare.join(" or ")));
    } else if zones().next().is_some() {
        facts.push("no zone can fail".to_owned());
    }
    let url = witness.url.as_ref().map_or_else(String::new, |url| format!(" at {url}"));
    Some(format!("witness (id {}){url}: {}", witness.id, facts.join("; ")))
}
