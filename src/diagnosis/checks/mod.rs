//! Computes the estimates and warnings of `doctor` from what the members reported.
//!
//! It makes no requests. A result that depends on an unknown value is unknown. Commit estimates count only the network
//! and the disks; the rest is a fraction of a millisecond without load.

mod alarms;
mod production;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::alarms::UnreportedAlarms;
use super::report::{CertificateExpiry, Diagnosis, MemberDiagnosis, MemberReport, Warning};
use super::{version, witness};
use crate::diagnosis::version::Program;
use crate::node::{SecuritySettings, advised_rtt};
use crate::tls::ChainLink;
use crate::types::escape::quoted;
use crate::types::units::{format_duration, rfc3339};
use crate::types::{AlarmName, WallTime, redact_url};
use crate::wire::{AlarmInfo, BackupsReply, ClusterOverview, ClusterReply, MemberInfo, MemberRole, Timers, ViewSource};

/// The minimum election timeout should be at least this many round trips.
const ELECTION_PER_RTT: u64 = 10;

/// Larger clock differences cause a warning: timestamps shown to clients, and leases after a failover, are off by as
/// much. No guarantee depends on the clocks agreeing.
const CLOCK_OFFSET_MAX_MS: f64 = 500.0;

/// `reports` are keyed by the URL at which the node responded. `backups` is absent if it could not be read.
/// `relayed` are the alarms of all members, as one of them has collected them.
pub(super) fn assemble(
    overview: &ClusterOverview,
    reports: BTreeMap<String, MemberReport>,
    backups: Option<&BackupsReply>,
    relayed: &[AlarmInfo],
) -> Diagnosis {
    let unfinished = production::warnings(&overview.cluster, &reports, backups);
    let mut diagnosis = diagnose_nodes(&overview.cluster, reports, relayed);
    diagnosis.warnings.extend(unfinished);
    diagnosis.witness = witness::describe(overview);
    diagnosis
}

/// Diagnoses a cluster from the reports of the nodes at these URLs, which may belong to other clusters.
fn diagnose_nodes(cluster: &ClusterReply, nodes: BTreeMap<String, MemberReport>, relayed: &[AlarmInfo]) -> Diagnosis {
    let mut members = BTreeMap::new();
    let mut warnings = Vec::new();
    for (url, report) in nodes {
        let status = &report.status;
        if status.cluster_id == cluster.cluster_id {
            members.insert(status.id, report);
        } else if status.cluster_id != 0 {
            let text = format!(
                "{} at {} belongs to cluster {}, not to cluster {}, so clients see two different stores; see \
                 docs/runbooks.md#two-clusters-share-addresses",
                status.name,
                redact_url(&url),
                status.cluster_id,
                cluster.cluster_id
            );
            warnings.push(Warning::new(AlarmName::OtherCluster.as_str(), text));
        }
    }
    let mut diagnosis = diagnose(cluster, &members, relayed);
    diagnosis.warnings.splice(..0, warnings);
    diagnosis
}

fn diagnose(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>, relayed: &[AlarmInfo]) -> Diagnosis {
    let members = &cluster.members;
    let rtt_ms: Vec<Vec<_>> =
        members.iter().map(|from| members.iter().map(|to| measured_rtt(reports, from.id, to.id)).collect()).collect();
    let diagnoses: Vec<MemberDiagnosis> =
        members.iter().map(|member| diagnose_member(cluster, reports, member)).collect();
    let mut timers: Vec<Timers> = Vec::new();
    for report in reports.values() {
        if !timers.contains(&report.status.timers) {
            timers.push(report.status.timers);
        }
    }
    let mut warnings = Vec::new();
    let mut alarms = UnreportedAlarms::new(reports, relayed);
    warn_of_unreachable(&mut warnings, cluster, &diagnoses, &mut alarms);
    warn_of_voters(&mut warnings, cluster);
    warn_of_timers(&mut warnings, cluster, reports, &timers);
    warn_of_clocks(&mut warnings, &diagnoses, &mut alarms);
    warnings.extend(upgrade_warning(cluster, reports));
    warnings.extend(local_reads_warning(cluster, reports));
    warnings.extend(certificate_warnings(reports, &mut alarms));
    warnings.extend(security_warning(reports, &mut alarms));
    warnings.extend(reports.values().filter_map(etcd_warning));
    warnings.extend(alarms.into_warnings());
    Diagnosis {
        cluster_id: cluster.cluster_id,
        term: cluster.term,
        leader: cluster.leader,
        members: diagnoses,
        rtt_ms,
        timers: Some(timers).filter(|timers| timers.len() == 1).and_then(|timers| timers.first().copied()),
        witness: None,
        mirrors: Vec::new(),
        warnings,
    }
}

fn diagnose_member(
    cluster: &ClusterReply,
    reports: &BTreeMap<u64, MemberReport>,
    member: &MemberInfo,
) -> MemberDiagnosis {
    let report = reports.get(&member.id);
    let offset = report.and_then(|report| {
        let theirs = report.status.time_unix_ms? as f64;
        Some(theirs - report.local_time.as_secs_f64() * 1e3)
    });
    // Add 1 ms, because members report their time in whole milliseconds.
    let error = report.map(|report| report.clock_error.as_secs_f64() * 1e3 + 1.0);
    let role = match member.role {
        MemberRole::Voter if cluster.leader == Some(member.id) => "leader",
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
    };
    MemberDiagnosis {
        id: member.id,
        name: member.name.clone(),
        role,
        zone: member.zone.clone(),
        answers: report.is_some(),
        version: program(member, report).map(|program| program.version),
        fsync_ms: report.and_then(|report| report.status.fsync_ms),
        clock_offset_ms: offset,
        clock_error_ms: error.filter(|_| offset.is_some()),
        commit_ms: commit_ms(cluster, reports, member),
        expiry: report.map(|report| report.expiry).unwrap_or_default(),
    }
}

/// The round-trip time that one member has measured to another.
fn measured_rtt(reports: &BTreeMap<u64, MemberReport>, from: u64, to: u64) -> Option<f64> {
    let peers = &reports.get(&from)?.status.peers;
    peers.iter().find(|peer| peer.id == to)?.rtt_ms
}

/// The round-trip time between two members, whichever has measured it.
fn rtt_between(reports: &BTreeMap<u64, MemberReport>, one: u64, other: u64) -> Option<f64> {
    measured_rtt(reports, one, other).or_else(|| measured_rtt(reports, other, one))
}

/// Estimates the commit latency with this voter as leader: the time until a majority, including it, has fsynced.
fn commit_ms(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>, leader: &MemberInfo) -> Option<f64> {
    if leader.role != MemberRole::Voter {
        return None;
    }
    let fsync = |id: u64| reports.get(&id).and_then(|report| report.status.fsync_ms);
    // With several voters, a commit also waits for each member with local reads.
    let readers = readers(cluster, reports);
    let readers = readers.filter_map(|reader| Some(rtt_between(reports, leader.id, reader.id)? + fsync(reader.id)?));
    let own = fsync(leader.id)?;
    let voters = voters(cluster);
    let mut others: Vec<f64> = voters
        .iter()
        .filter(|voter| voter.id != leader.id)
        .filter_map(|voter| Some(rtt_between(reports, leader.id, voter.id)? + fsync(voter.id)?))
        .collect();
    others.sort_by(f64::total_cmp);
    match majority(voters.len()) - 1 {
        0 => Some(own),
        needed => others.get(needed - 1).map(|slowest| readers.fold(slowest.max(own), f64::max)),
    }
}

fn voters(cluster: &ClusterReply) -> Vec<&MemberInfo> {
    cluster.members.iter().filter(|member| member.role == MemberRole::Voter).collect()
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

fn warn_of_unreachable(
    warnings: &mut Vec<Warning>,
    cluster: &ClusterReply,
    diagnoses: &[MemberDiagnosis],
    alarms: &mut UnreportedAlarms<'_>,
) {
    if cluster.view == ViewSource::Local {
        let text = "no leader answers; this is the local view of the node that was asked".to_owned();
        warnings.push(alarms.merge(Warning::new(AlarmName::NoLeader.as_str(), text), AlarmName::NoLeader, |_| true));
    }
    for (member, diagnosis) in cluster.members.iter().zip(diagnoses).filter(|(_, diagnosis)| !diagnosis.answers) {
        let name = &diagnosis.name;
        let text = match member.client_url.as_str() {
            "" => format!("{name} can't be asked, because its client URL is unknown; add it to --endpoint"),
            url => format!("{name} does not answer at {url} from here; values that depend on it are unknown"),
        };
        warnings.push(Warning::new("no_answer", text));
    }
    for member in cluster.members.iter().filter(|member| !member.reachable) {
        let text = format!("{} can't be reached by the other members", member.name);
        let is_same = |alarm: &AlarmInfo| alarm.subject == member.name;
        warnings.push(alarms.merge(Warning::new("unreachable", text), AlarmName::MemberUnreachable, is_same));
    }
}

/// Compares the settings here too, because the alarm covers only the members that reach each other.
fn security_warning(reports: &BTreeMap<u64, MemberReport>, alarms: &mut UnreportedAlarms<'_>) -> Option<Warning> {
    let mut members = BTreeMap::new();
    for report in reports.values() {
        let settings = report.settings.as_ref().map(|reply| SecuritySettings::of(&reply.settings));
        members.insert(report.status.name.clone(), settings.unwrap_or_default());
    }
    let detail = SecuritySettings::differences(&members, false)?;
    let text = format!("the members' security settings differ: {detail}; {}", SecuritySettings::ACTION);
    let name = AlarmName::SecurityDiffers;
    Some(alarms.merge(Warning::new(name.as_str(), text), name, |_| true))
}

fn etcd_warning(report: &MemberReport) -> Option<Warning> {
    let name = &report.status.name;
    let dir = report.settings.as_ref()?.unretired_etcd_dir.as_ref()?;
    let dir = quoted(dir.as_ref());
    let text = format!(
        "etcd can still start on {name}, and would lack all writes since the migration; run this there: quorate \
         migrate --retire-etcd --from {dir}"
    );
    Some(Warning::new("etcd_not_retired", text))
}

fn warn_of_voters(warnings: &mut Vec<Warning>, cluster: &ClusterReply) {
    let voters = voters(cluster);
    let has_witness = cluster.quorum.voters > voters.len() as u64;
    let count = voters.len() + usize::from(has_witness);
    let needed = majority(count);
    if count > 0 && count.is_multiple_of(2) {
        let text = match count {
            _ if has_witness => {
                "a witness is for 2 or 4 voters; add a voter, or run 'quorate member remove witness'".to_owned()
            }
            2 => "2 voters tolerate no failure; use one or three, or add a witness".to_owned(),
            _ => format!(
                "{count} voters tolerate the loss of {}, no more than {} voters would; add a voter, or make one a learner",
                count - needed,
                count - 1
            ),
        };
        warnings.push(Warning::new("even_voters", text));
    }
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for voter in voters.iter().filter(|voter| !voter.zone.is_empty()) {
        *zones.entry(&voter.zone).or_default() += 1;
    }
    if zones.len() == 2 && zones.values().sum::<usize>() == count {
        let text = "the voters are in two zones; with one or two in each and a bucket as the witness, either zone can \
                    fail: see 'quorate member add --help'";
        warnings.push(Warning::new("witness_advised", text.to_owned()));
    }
    for (zone, inside) in zones {
        let warning = if inside >= needed {
            let text =
                format!("{inside} of {count} voters, a majority, are in {zone}: if it fails, the quorum is lost");
            Some(Warning::new("majority_in_one_zone", text))
        } else if count - inside < needed {
            let text =
                format!("if {zone} fails, {} of {count} voters are left, and the quorum is {needed}", count - inside);
            Some(Warning::new("zone_loses_quorum", text))
        } else {
            None
        };
        warnings.extend(warning.filter(|_| count > 1));
    }
}

/// The timers of a node that reports this minimum election timeout.
fn timers_with(election_min_ms: u64) -> crate::raft::Timers {
    crate::raft::Timers::for_rtt(Duration::from_millis(election_min_ms / ELECTION_PER_RTT))
}

/// The longest round trip that a node's timers are meant for.
pub(crate) fn suitable_rtt(timers: &Timers) -> Duration {
    timers_with(timers.election_min_ms).suitable_rtt()
}

fn warn_of_timers(
    warnings: &mut Vec<Warning>,
    cluster: &ClusterReply,
    reports: &BTreeMap<u64, MemberReport>,
    timers: &[Timers],
) {
    if timers.len() > 1 {
        let text = "the members have different timers; start all with the same --rtt".to_owned();
        warnings.push(Warning::new("timers_differ", text));
    }
    let members = &cluster.members;
    let pairs = members.iter().flat_map(|from| members.iter().map(move |to| (from, to)));
    let times = pairs.filter_map(|(from, to)| Some((measured_rtt(reports, from.id, to.id)?, from, to)));
    let Some((rtt, from, to)) = times.max_by(|(one, ..), (other, ..)| one.total_cmp(other)) else { return };
    let Some(shortest) = timers.iter().map(|timers| timers.election_min_ms).min() else { return };
    let tolerated = timers_with(shortest).rtt_max();
    if rtt > tolerated.as_secs_f64() * 1e3 {
        let advised = format_duration(advised_rtt(Duration::from_secs_f64(rtt / 1e3)));
        let text = format!(
            "the minimum election timeout of {shortest} ms is below {ELECTION_PER_RTT} round trips of {rtt:.1} ms from {} to {}; \
             start all nodes with --rtt {advised}",
            from.name, to.name
        );
        warnings.push(Warning::new("timers_too_short", text));
    }
}

/// Warns if two members' clocks differ too much even after the measurement error. This machine's clock is not compared,
/// because it may be the wrong one.
fn warn_of_clocks(warnings: &mut Vec<Warning>, diagnoses: &[MemberDiagnosis], alarms: &mut UnreportedAlarms<'_>) {
    let clock = |diagnosis: &MemberDiagnosis| Some((diagnosis.clock_offset_ms?, diagnosis.clock_error_ms?));
    let known = || diagnoses.iter().filter_map(|diagnosis| Some((diagnosis, clock(diagnosis)?)));
    let fastest = known().max_by(|(_, (one, _)), (_, (other, _))| one.total_cmp(other));
    let slowest = known().min_by(|(_, (one, _)), (_, (other, _))| one.total_cmp(other));
    let (Some((fast, (most, one_error))), Some((slow, (least, other_error)))) = (fastest, slowest) else { return };
    let apart = most - least;
    if apart - one_error - other_error > CLOCK_OFFSET_MAX_MS {
        let text = format!("the clocks of {} and {} are {apart:.0} ms apart; check NTP", fast.name, slow.name);
        let is_same = |alarm: &AlarmInfo| alarm.subject == fast.name || alarm.subject == slow.name;
        warnings.push(alarms.merge(Warning::new("clocks_differ", text), AlarmName::ClockDiffers, is_same));
    }
}

/// The version that a member runs: from its own status, or else from the cluster's member list.
fn program(member: &MemberInfo, report: Option<&MemberReport>) -> Option<Program> {
    let second_hand = || member.version.clone().map(|version| Program { version, newest_level: None });
    report.map(|report| Program::of(&report.status)).or_else(second_hand)
}

/// The warning, if the members are known to run different versions.
///
/// Members differ if their versions, commits or newest format levels do.
fn upgrade_warning(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>) -> Option<Warning> {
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

fn flag(reports: &BTreeMap<u64, MemberReport>, member: &MemberInfo, key: &str) -> Option<bool> {
    reports.get(&member.id)?.settings.as_ref()?.settings.get(key)?.as_bool()
}

/// The members that are known to have `--local-reads`.
fn readers<'a>(
    cluster: &'a ClusterReply,
    reports: &'a BTreeMap<u64, MemberReport>,
) -> impl Iterator<Item = &'a MemberInfo> {
    cluster.members.iter().filter(|member| flag(reports, member, "local_reads") == Some(true))
}

/// The first requirement of local reads that is not met.
fn local_reads_warning(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>) -> Option<Warning> {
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

/// Earlier than the alarm, because `doctor` is run only now and then.
const WARNING_TIME: Duration = Duration::from_hours(30 * 24);

/// The certificates that share one warning.
struct CertificateKind {
    name: &'static str,
    expiry: fn(CertificateExpiry) -> Option<WallTime>,
    /// The subjects of the alarm for them.
    links: &'static [ChainLink],
    remedy: &'static str,
}

const CERTIFICATE_KINDS: [CertificateKind; 2] = [
    CertificateKind {
        name: "certificate",
        expiry: |expiry| expiry.node,
        links: &[ChainLink::Node],
        remedy: "run 'quorate init CLUSTER --renew', or see docs/operate/tls.md#renewing-a-certificate",
    },
    CertificateKind {
        name: "CA",
        expiry: |expiry| expiry.ca,
        links: &[ChainLink::Intermediate, ChainLink::Root],
        remedy: "see docs/operate/tls.md#rotating-the-ca",
    },
];

fn certificate_warnings(reports: &BTreeMap<u64, MemberReport>, alarms: &mut UnreportedAlarms<'_>) -> Vec<Warning> {
    CERTIFICATE_KINDS.iter().filter_map(|kind| certificate_warning(reports, kind, alarms)).collect()
}

/// One warning for all members on which this kind of certificate expires soon.
fn certificate_warning(
    reports: &BTreeMap<u64, MemberReport>,
    kind: &CertificateKind,
    alarms: &mut UnreportedAlarms<'_>,
) -> Option<Warning> {
    let describe = |report: &MemberReport| {
        let at = (kind.expiry)(report.expiry)?;
        let left = Duration::from_millis(at.get()).saturating_sub(report.local_time);
        let verb = if left.is_zero() { "expired" } else { "expires" };
        (left < WARNING_TIME).then(|| format!("the {} of {} {verb} at {}", kind.name, report.status.name, rfc3339(at)))
    };
    let found: Vec<String> = reports.values().filter_map(describe).collect();
    if found.is_empty() {
        return None;
    }
    let is_same = |alarm: &AlarmInfo| {
        let is_listed = reports.get(&alarm.node_id).and_then(describe).is_some();
        is_listed && kind.links.iter().any(|link| link.name() == alarm.subject)
    };
    let name = AlarmName::CertificateExpiring;
    Some(alarms.merge(Warning::new(name.as_str(), format!("{}; {}", found.join(", "), kind.remedy)), name, is_same))
}

#[cfg(test)]
mod tests;
