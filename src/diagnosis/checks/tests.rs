//! Tests of the estimates and of each warning, on clusters that are described by a table of round-trip times.

use serde_json::json;

use super::*;
use crate::diagnosis::CertificateExpiry;

/// A member: its name, zone, whether it votes, and its fsync time and clock offset in milliseconds.
type Row = (&'static str, &'static str, bool, f64, i64);

/// Ids are 1, 2, …, in the order of the rows; `rtt` gives the time between two of them.
fn cluster_of(rows: &[Row], rtt: impl Fn(usize, usize) -> f64) -> (ClusterReply, BTreeMap<u64, MemberReport>) {
    let member = |(at, row): (usize, &Row)| {
        json!({"id": at + 1, "name": row.0, "role": if row.2 { "voter" } else { "learner" }, "zone": row.1,
            "peer_addr": format!("{}:7481", row.0), "client_url": format!("http://{}:7480", row.0), "reachable": true,
            "matched_index": 1, "lag_entries": 0, "rtt_ms": null})
    };
    let members: Vec<_> = rows.iter().enumerate().map(member).collect();
    let cluster = json!({"cluster_id": 5, "term": 2, "leader": 1, "view": "leader", "members": members,
        "quorum": {"voters": 0, "needed": 0, "reachable": 0, "spare": 0}});
    let status = |(at, row): (usize, &Row)| {
        let peers = (0..rows.len()).filter(|to| *to != at).map(|to| json!({"id": to + 1, "rtt_ms": rtt(at, to)}));
        let status = json!({"name": row.0, "id": at + 1, "cluster_id": 5, "version": "0.1.0", "role": "follower",
            "leader": null, "term": 2, "last_log_index": 1, "commit_index": 1, "applied_index": 1, "snapshot_index": null,
            "purged_index": null, "revision": 1, "compacted_revision": 0, "state_hash": "00",
            "sizes": {"log_bytes": 1, "state_bytes": 1, "overlay_bytes": 1, "snapshot_bytes": 1}, "ready": true,
            "not_ready_reason": null, "peer_addr": "", "client_url": "", "zone": row.1,
            "timers": {"heartbeat_ms": 240, "election_min_ms": 800, "election_max_ms": 1600, "rtt_ms": 80},
            "peers": peers.collect::<Vec<_>>(), "fsync_ms": row.3, "time_unix_ms": 1_000_000 + row.4});
        let status = serde_json::from_value(status).unwrap();
        let local_time = Duration::from_millis(1_000_000);
        let clock_error = Duration::from_millis(2);
        (
            at as u64 + 1,
            MemberReport { status, settings: None, expiry: CertificateExpiry::default(), local_time, clock_error },
        )
    };
    (serde_json::from_value(cluster).unwrap(), rows.iter().enumerate().map(status).collect())
}

/// The diagnosis if no alarms are relayed.
fn diagnose(cluster: &ClusterReply, reports: &BTreeMap<u64, MemberReport>) -> Diagnosis {
    super::diagnose(cluster, reports, &[])
}

fn codes(diagnosis: &Diagnosis) -> Vec<&str> {
    diagnosis.warnings.iter().map(|warning| warning.code.as_str()).collect()
}

fn text(diagnosis: &Diagnosis, code: &str) -> String {
    diagnosis.warnings.iter().find(|warning| warning.code == code).unwrap().text.clone()
}

/// 2+2+1 voters. Round trips take 1 ms inside a zone, 30 ms between a and b, and 70 ms to c.
fn three_zones() -> (ClusterReply, BTreeMap<u64, MemberReport>) {
    let rows =
        [("a1", "a", true, 1.0, 0), ("a2", "a", true, 1.0, 0), ("b1", "b", true, 2.0, 0), ("b2", "b", true, 3.0, 0)];
    let rows = [&rows[..], &[("c1", "c", true, 50.0, 0)]].concat();
    cluster_of(&rows, |one, other| match (one.min(other), one.max(other)) {
        (0, 1) | (2, 3) => 1.0,
        (_, 4) => 70.0,
        _ => 30.0,
    })
}

#[test]
fn the_commit_estimate_adds_the_round_trip_and_fsync_of_a_majority() {
    let (cluster, reports) = three_zones();
    let diagnosis = diagnose(&cluster, &reports);
    let commit: Vec<_> = diagnosis.members.iter().map(|member| member.commit_ms.unwrap()).collect();
    // A leader in zone a waits for the other voter in a and for b1. A leader in b waits for the other voter in b and
    // for one in a. The leader in c waits for two of the four equally distant voters.
    assert_eq!(commit, [32.0, 32.0, 31.0, 31.0, 71.0]);
    assert_eq!(diagnosis.rtt_ms[0], [None, Some(1.0), Some(30.0), Some(30.0), Some(70.0)]);
    assert_eq!(codes(&diagnosis), Vec::<&str>::new());
    assert_eq!(diagnosis.timers.map(|timers| timers.election_min_ms), Some(800));
}

#[test]
fn the_commit_estimate_includes_the_leaders_fsync_and_ignores_learners() {
    let rows =
        [("n1", "", true, 9.0, 0), ("n2", "", true, 1.0, 0), ("n3", "", true, 1.0, 0), ("l1", "", false, 0.1, 0)];
    let (cluster, reports) = cluster_of(&rows, |_, _| 0.5);
    let commit: Vec<_> = diagnose(&cluster, &reports).members.iter().map(|member| member.commit_ms).collect();
    assert_eq!(commit, [Some(9.0), Some(1.5), Some(1.5), None]);
    let (cluster, reports) = cluster_of(&rows[..1], |_, _| 0.0);
    let alone = diagnose(&cluster, &reports);
    assert_eq!((alone.members[0].commit_ms, codes(&alone).len()), (Some(9.0), 0));
}

#[test]
fn values_that_depend_on_an_unreachable_member_are_unknown() {
    let (cluster, mut reports) = three_zones();
    reports.remove(&3);
    let diagnosis = diagnose(&cluster, &reports);
    let commit: Vec<_> = diagnosis.members.iter().map(|member| member.commit_ms).collect();
    assert_eq!(commit, [Some(33.0), Some(33.0), None, Some(31.0), Some(71.0)]);
    assert_eq!(diagnosis.rtt_ms[2], [None; 5]);
    assert_eq!(
        text(&diagnosis, "no_answer"),
        "b1 does not answer at http://b1:7480 from here; values that depend on it are unknown"
    );
    for id in [2, 4] {
        reports.remove(&id);
    }
    assert_eq!(diagnose(&cluster, &reports).members[0].commit_ms, None);
}

#[test]
fn risky_voter_counts_and_zone_placements_cause_warnings() {
    let check = |zones: &[&'static str]| {
        let rows: Vec<Row> = zones.iter().map(|zone| ("n", *zone, true, 1.0, 0)).collect();
        let (cluster, reports) = cluster_of(&rows, |_, _| 1.0);
        diagnose(&cluster, &reports).warnings.into_iter().map(|warning| warning.code).collect::<Vec<_>>()
    };
    assert_eq!(check(&["a", "b", "c"]), Vec::<&str>::new());
    assert_eq!(check(&["", "", ""]), Vec::<&str>::new());
    assert_eq!(check(&["a"]), Vec::<&str>::new());
    assert_eq!(check(&["a", "a", "b"]), ["witness_advised", "majority_in_one_zone"]);
    assert_eq!(
        check(&["a", "a", "b", "b"]),
        ["even_voters", "witness_advised", "zone_loses_quorum", "zone_loses_quorum"]
    );
    assert_eq!(check(&["a", "b"]), ["even_voters", "witness_advised", "zone_loses_quorum", "zone_loses_quorum"]);
    assert_eq!(check(&["a", "a", "a", "b", "c"]), ["majority_in_one_zone"]);
}

#[test]
fn timers_that_are_too_short_cause_a_warning_with_the_rtt_to_set() {
    let rows = [("n1", "a", true, 1.0, 0), ("n2", "b", true, 1.0, 0), ("n3", "c", true, 1.0, 0)];
    let check = |farthest: f64| {
        let (cluster, reports) = cluster_of(&rows, |one, other| if one + other == 3 { farthest } else { 1.0 });
        diagnose(&cluster, &reports)
    };
    assert_eq!(codes(&check(124.0)), Vec::<&str>::new());
    let warning = text(&check(126.5), "timers_too_short");
    assert!(
        warning.contains("800 ms is below 10 round trips of 126.5 ms from n") && warning.ends_with("--rtt 130ms"),
        "{warning}"
    );
    let (cluster, mut reports) = cluster_of(&rows, |_, _| 1.0);
    reports.get_mut(&2).unwrap().status.timers.election_min_ms = 500;
    let differ = diagnose(&cluster, &reports);
    assert_eq!((codes(&differ), differ.timers), (vec!["timers_differ"], None));
}

#[test]
fn differing_clocks_and_versions_cause_warnings() {
    let rows = |offset| [("n1", "a", true, 1.0, -3), ("n2", "b", true, 1.0, offset), ("n3", "c", true, 1.0, 0)];
    let (cluster, reports) = cluster_of(&rows(500), |_, _| 1.0);
    let diagnosis = diagnose(&cluster, &reports);
    // The clocks are 503 ms apart, but each measurement has an error of up to 3 ms.
    assert_eq!(codes(&diagnosis), Vec::<&str>::new());
    assert_eq!((diagnosis.members[1].clock_offset_ms, diagnosis.members[1].clock_error_ms), (Some(500.0), Some(3.0)));
    let (cluster, mut reports) = cluster_of(&rows(510), |_, _| 1.0);
    reports.get_mut(&3).unwrap().status.version = "0.2.0".into();
    let diagnosis = diagnose(&cluster, &reports);
    assert_eq!(codes(&diagnosis), ["clocks_differ", "versions_differ"]);
    assert_eq!(text(&diagnosis, "clocks_differ"), "the clocks of n2 and n1 are 513 ms apart; check NTP");
}

#[test]
fn the_default_timers_suit_100_ms_and_others_a_tenth_of_their_election_timeout() {
    let suitable = |election_min_ms: u64| {
        let timers =
            json!({"heartbeat_ms": 50, "election_min_ms": election_min_ms, "election_max_ms": 2 * election_min_ms});
        suitable_rtt(&serde_json::from_value(timers).unwrap()).as_millis()
    };
    assert_eq!([500, 3_000].map(suitable), [100, 300]);
}

#[test]
fn an_open_access_alarm_on_one_member_causes_a_warning() {
    let rows = [("n1", "a", true, 1.0, 0), ("n2", "b", true, 1.0, 0), ("n3", "c", true, 1.0, 0)];
    let (cluster, mut reports) = cluster_of(&rows, |_, _| 1.0);
    let alarm = r#"{"name": "open_access", "subject": "clients", "node": "n2", "node_id": 2, "since_unix_ms": 0,
        "detail": "any client can do everything", "action": "enable authentication"}"#;
    reports.get_mut(&2).unwrap().status.alarms.push(serde_json::from_str(alarm).unwrap());
    let expected = "authentication is disabled (alarm open_access, subject clients), reported by n2: any client can do \
                    everything; enable authentication; see docs/runbooks.md#authentication-is-disabled";
    assert_eq!(text(&diagnose(&cluster, &reports), "open_access"), expected);
}

/// The warning for three members with these versions and newest format levels. The third may be out of reach from here.
fn upgrade_warning(programs: [(&str, Option<u8>); 3], third_answers: bool) -> Option<String> {
    let rows = [("n1", "a", true, 1.0, 0), ("n2", "b", true, 1.0, 0), ("n3", "c", true, 1.0, 0)];
    let (mut cluster, mut reports) = cluster_of(&rows, |_, _| 1.0);
    for (member, (version, newest)) in cluster.members.iter_mut().zip(programs) {
        member.version = Some(version.to_owned());
        let status = &mut reports.get_mut(&member.id).unwrap().status;
        status.version = version.to_owned();
        status.format = newest.map(|newest| crate::wire::FormatInfo { level: 1, newest, held_back_by: Vec::new() });
    }
    reports.retain(|id, _| third_answers || *id != 3);
    let warnings = diagnose(&cluster, &reports).warnings;
    warnings.into_iter().find(|warning| warning.code == "versions_differ").map(|warning| warning.text)
}

#[test]
fn the_upgrade_warning_names_the_version_of_each_member() {
    let second = ("0.1.0", Some(8));
    let current = ("0.2.0+abc1234", Some(9));
    assert_eq!(
        upgrade_warning([current, second, current], true).unwrap(),
        "the members run different versions: 0.1.0 (format level 8) on n2; 0.2.0 (commit abc1234, format level 9) on \
         n1, n3; finish the rolling upgrade or downgrade"
    );
    let commits = upgrade_warning([current, current, ("0.2.0+def5678", Some(9))], true).unwrap();
    assert!(commits.contains("(commit def5678, format level 9) on n3"), "{commits}");
    assert_eq!(upgrade_warning([current; 3], true), None);
}

#[test]
fn the_upgrade_warning_includes_a_member_that_only_its_peers_can_reach() {
    let old = ("0.1.0", Some(8));
    let current = ("0.2.0+abc1234", Some(9));
    assert!(upgrade_warning([current, current, old], false).unwrap().contains(": 0.1.0 on n3; "));
    assert_eq!(upgrade_warning([current; 3], false), None);
}

#[test]
fn local_reads_need_read_leases_on_every_voter() {
    let rows = [("a", "", true, 1.0, 0), ("b", "", true, 1.0, 0), ("c", "", true, 1.0, 0), ("d", "", false, 1.0, 0)];
    let diagnosed = |reader: u64, with_leases: &[u64]| {
        let (cluster, mut reports) = cluster_of(&rows, |_, _| 1.0);
        for (id, report) in &mut reports {
            let settings = json!({"settings": {"local_reads": *id == reader, "read_leases": with_leases.contains(id)}});
            report.settings = serde_json::from_value(settings).unwrap();
        }
        diagnose(&cluster, &reports)
    };
    assert!(codes(&diagnosed(0, &[2])).is_empty() && codes(&diagnosed(4, &[1, 2, 3])).is_empty());
    assert_eq!(
        text(&diagnosed(4, &[2]), "read_leases_missing"),
        "d has --local-reads, which works only under a leader with --read-leases; add --read-leases to a, c"
    );
}

/// Every member has both flags. The third is a distant learner.
fn diagnose_readers(has_two_voters: bool) -> Diagnosis {
    let rows = [("a", "", true, 1.0, 0), ("b", "", has_two_voters, 1.0, 0), ("c", "", false, 1.0, 0)];
    let (cluster, mut reports) = cluster_of(&rows, |from, to| if from.max(to) == 2 { 70.0 } else { 2.0 });
    for report in reports.values_mut() {
        report.settings =
            serde_json::from_value(json!({"settings": {"local_reads": true, "read_leases": true}})).unwrap();
    }
    diagnose(&cluster, &reports)
}

#[test]
fn local_reads_need_two_voters() {
    let code = "local_reads_unavailable";
    assert!(text(&diagnose_readers(false), code).contains("at least two voters"));
    assert!(!codes(&diagnose_readers(true)).contains(&code));
}

#[test]
fn the_commit_estimate_includes_the_slowest_reader() {
    assert_eq!(diagnose_readers(true).members[0].commit_ms, Some(71.0));
    assert_eq!(diagnose_readers(false).members[0].commit_ms, Some(1.0));
}

#[test]
fn certificate_expiries_are_always_reported_and_cause_a_warning_in_their_last_thirty_days() {
    let (cluster, mut reports) = three_zones();
    let in_days = |days: u64| Some(crate::types::WallTime::new(1_000_000 + days * 24 * 60 * 60 * 1_000));
    let mut diagnose_with = |node, ca| {
        reports.get_mut(&2).unwrap().expiry = CertificateExpiry { node: in_days(node), ca: in_days(ca) };
        diagnose(&cluster, &reports)
    };
    let far = diagnose_with(30, 3_650);
    let members = &serde_json::to_value(&far).unwrap()["members"];
    assert_eq!(members[1]["certificate_expires_unix_ms"], 2_593_000_000_u64);
    assert!(members[1]["ca_expires_unix_ms"].is_u64() && members[0]["ca_expires_unix_ms"].is_null());
    assert_eq!(codes(&far), Vec::<&str>::new());
    let near = text(&diagnose_with(29, 3_650), "certificate_expiring");
    assert!(near.starts_with("the certificate of a2 expires at 1970-01-30"), "{near}");
    assert!(near.contains("'quorate init CLUSTER --renew'"), "{near}");
    assert!(text(&diagnose_with(365, 0), "certificate_expiring").starts_with("the CA of a2 expired at"));
}

/// An alarm of the member with this id in [`three_zones`].
fn alarm(id: u64, name: &str, subject: &str) -> AlarmInfo {
    AlarmInfo {
        name: name.to_owned(),
        subject: subject.to_owned(),
        node: ["a1", "a2", "b1", "b2", "c1"][id as usize - 1].to_owned(),
        node_id: id,
        since_unix_ms: id,
        detail: "details".to_owned(),
        action: "action".to_owned(),
    }
}

fn raise(reports: &mut BTreeMap<u64, MemberReport>, alarm: AlarmInfo) {
    reports.get_mut(&alarm.node_id).unwrap().status.alarms.push(alarm);
}

#[test]
fn every_alarm_causes_one_warning_with_its_name() {
    for name in AlarmName::ALL.iter().map(|name| name.as_str()).chain(["from_a_newer_version"]) {
        let (cluster, mut reports) = three_zones();
        raise(&mut reports, alarm(2, name, "x"));
        let diagnosis = diagnose(&cluster, &reports);
        assert_eq!(codes(&diagnosis), [name]);
        assert_eq!(diagnosis.warnings[0].alarm.as_deref(), Some(name));
        assert!(text(&diagnosis, name).contains(&format!("alarm {name}, subject x), reported by a2: details; action")));
    }
}

#[test]
fn equal_alarms_share_a_warning_and_critical_ones_come_first() {
    let (cluster, mut reports) = three_zones();
    for id in [1, 2] {
        raise(&mut reports, alarm(id, "backup_failing", "main"));
    }
    raise(&mut reports, alarm(2, "backup_failing", "second"));
    raise(&mut reports, AlarmInfo { detail: "other details".to_owned(), ..alarm(3, "backup_failing", "main") });
    raise(&mut reports, alarm(4, "quota_full", "t/"));
    let warnings = diagnose(&cluster, &reports).warnings;
    let starts: Vec<_> = warnings.iter().map(|warning| warning.text.split("; ").next().unwrap()).collect();
    let expected = [
        "a quota is full (critical alarm quota_full, subject t/), reported by b2: details",
        "backups are failing (alarm backup_failing, subject main), reported by a1, a2: details",
        "backups are failing (alarm backup_failing, subject main), reported by b1: other details",
        "backups are failing (alarm backup_failing, subject second), reported by a2: details",
    ];
    assert_eq!(starts, expected);
}

#[test]
fn relayed_alarms_count_only_for_the_members_that_did_not_respond() {
    let (cluster, mut reports) = three_zones();
    reports.remove(&1);
    let diagnosis = super::diagnose(&cluster, &reports, &[alarm(1, "quota_full", "t/"), alarm(2, "disk_low", "/")]);
    assert_eq!(codes(&diagnosis), ["no_answer", "quota_full"]);
}

#[test]
fn a_check_keeps_its_code_and_names_the_alarm_for_the_same_problem() {
    type Fault = fn(&mut ClusterReply, &mut MemberReport);
    let leaderless: Fault = |cluster, _| cluster.view = ViewSource::Local;
    let unreachable: Fault = |cluster, _| cluster.members[2].reachable = false;
    let skewed: Fault = |_, report| report.status.time_unix_ms = Some(1_005_000);
    let expiring: Fault = |_, report| report.expiry.node = Some(crate::types::WallTime::new(2_000_000));
    // The fault is at a2, which also raises the alarm.
    for (fault, name, subject, expected) in [
        (leaderless, "no_leader", "cluster", &["no_leader"][..]),
        (leaderless, "quorum_lost", "cluster", &["no_leader", "quorum_lost"]),
        (unreachable, "member_unreachable", "b1", &["unreachable"]),
        (unreachable, "member_unreachable", "b2", &["unreachable", "member_unreachable"]),
        (skewed, "clock_differs", "a2", &["clocks_differ"]),
        (expiring, "certificate_expiring", "node", &["certificate_expiring"]),
        (expiring, "certificate_expiring", "client CA", &["certificate_expiring", "certificate_expiring"]),
    ] {
        let (mut cluster, mut reports) = three_zones();
        fault(&mut cluster, reports.get_mut(&2).unwrap());
        raise(&mut reports, alarm(2, name, subject));
        let diagnosis = diagnose(&cluster, &reports);
        assert_eq!(codes(&diagnosis), expected, "{name} of {subject}");
        let naming: Vec<_> = diagnosis.warnings.iter().filter(|warning| warning.alarm.is_some()).collect();
        let [warning] = naming[..] else { panic!("{naming:?}") };
        assert!(
            warning.alarm.as_deref() == Some(name) && warning.text.contains(&format!("alarm {name}")),
            "{warning:?}"
        );
        let AlarmInfo { detail, action, .. } = alarm(2, name, subject);
        assert!(warning.text.contains(&format!("{detail}; {action}")), "{warning:?}");
    }
}
