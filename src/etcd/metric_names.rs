//! The metrics that have a counterpart in etcd, under etcd's names.
//!
//! They are derived from the text of Quorate's own series at each scrape. So they cost a request nothing, and the two
//! names of a value never disagree. An unknown value is omitted.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::methods::Handler;
use super::{VERSION, table};
use crate::node::Role;
use crate::service::Service;

const EOF: &str = "# EOF\n";
const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";
const HISTOGRAM: &str = "histogram";
/// For etcd's gauges that end in `_total`, and its counters that don't: `promtool` rejects both.
const UNTYPED: &str = "unknown";

/// The methods whose requests are a stream too. The descriptors know that, but take long to load.
const BIDIRECTIONAL: [&str; 3] = ["etcdserverpb.Watch/Watch", "/LeaseKeepAlive", "/ServerReflectionInfo"];

/// The labels of one of etcd's families. Samples that get the same labels are added up.
#[derive(Clone, Copy)]
enum Labels {
    None,
    /// The member id under this name. It is 0 for the peer listener, which does not count by member.
    Peer(&'static str),
    /// `To`, for the heartbeat channel only.
    Heartbeat,
    /// The type, service and name of the method, and the status code.
    Grpc,
    /// None, for the samples that have all of these. Without such a sample, the value is 0.
    Only(&'static [(&'static str, &'static str)]),
}

const RANGES: Labels = Labels::Only(&[("method", "etcdserverpb.KV/Range")]);
const HASHES: Labels = Labels::Only(&[("method", "etcdserverpb.Maintenance/Hash")]);
const KEY_HASHES: Labels = Labels::Only(&[("method", "etcdserverpb.Maintenance/HashKV")]);
const PROMOTIONS: Labels = Labels::Only(&[("method", "etcdserverpb.Cluster/MemberPromote"), ("code", "OK")]);
const HEARTBEATS: Labels = Labels::Only(&[("channel", "heartbeat")]);

/// etcd's name, type and labels of a family, and the families that it is the sum of, without `quorate_`.
const FAMILIES: &[(&str, &str, Labels, &[&str])] = &[
    ("etcd_server_leader_changes_seen", COUNTER, Labels::None, &["raft_leader_changes"]),
    ("etcd_server_proposals_committed", COUNTER, Labels::None, &["raft_committed_index"]),
    ("etcd_server_proposals_applied", COUNTER, Labels::None, &["raft_applied_index"]),
    ("etcd_server_proposals_pending", GAUGE, Labels::None, &["propose_pending_commands"]),
    ("etcd_server_proposals_failed", COUNTER, Labels::None, &["propose_failed_commands"]),
    ("etcd_server_heartbeat_send_failures", COUNTER, HEARTBEATS, &["peer_call_errors"]),
    ("etcd_server_learner_promote_successes", UNTYPED, PROMOTIONS, &["grpc_requests_total"]),
    ("etcd_server_apply_duration_seconds", HISTOGRAM, Labels::None, &["apply_seconds"]),
    ("etcd_server_range_duration_seconds", HISTOGRAM, RANGES, &["grpc_request_duration_seconds"]),
    ("etcd_mvcc_range", COUNTER, RANGES, &["grpc_requests"]),
    ("etcd_mvcc_hash_duration_seconds", HISTOGRAM, HASHES, &["grpc_request_duration_seconds"]),
    ("etcd_mvcc_hash_rev_duration_seconds", HISTOGRAM, KEY_HASHES, &["grpc_request_duration_seconds"]),
    ("etcd_disk_wal_fsync_duration_seconds", HISTOGRAM, Labels::None, &["raft_log_flush_seconds"]),
    ("etcd_disk_backend_commit_duration_seconds", HISTOGRAM, Labels::None, &["checkpoint_seconds"]),
    ("etcd_debugging_mvcc_current_revision", GAUGE, Labels::None, &["store_revision"]),
    ("etcd_mvcc_put", COUNTER, Labels::None, &["apply_puts"]),
    ("etcd_mvcc_delete", COUNTER, Labels::None, &["apply_deletes"]),
    ("etcd_mvcc_txn", COUNTER, Labels::None, &["apply_txns"]),
    ("etcd_debugging_mvcc_total_put_size_in_bytes", GAUGE, Labels::None, &["apply_put_bytes_total"]),
    ("etcd_debugging_mvcc_keys_total", UNTYPED, Labels::None, &["store_keys"]),
    ("etcd_debugging_mvcc_compact_revision", GAUGE, Labels::None, &["store_compacted_revision"]),
    ("etcd_debugging_mvcc_db_compaction_keys", COUNTER, Labels::None, &["compacted_versions"]),
    ("etcd_debugging_mvcc_watcher_total", UNTYPED, Labels::None, &["http_watches"]),
    ("etcd_debugging_lease_granted", COUNTER, Labels::None, &["apply_lease_grants"]),
    ("etcd_debugging_lease_revoked", COUNTER, Labels::None, &["apply_lease_revocations"]),
    ("etcd_debugging_lease_renewed", COUNTER, Labels::None, &["lease_renewals"]),
    ("etcd_debugging_server_lease_expired", COUNTER, Labels::None, &["lease_expiries"]),
    ("etcd_debugging_snap_save_total_duration_seconds", HISTOGRAM, Labels::None, &["snapshot_build_seconds"]),
    ("etcd_server_snapshot_apply_in_progress_total", UNTYPED, Labels::None, &["snapshot_installing"]),
    ("etcd_disk_wal_write_bytes", COUNTER, Labels::None, &["raft_log_written_bytes"]),
    ("etcd_network_client_grpc_received_bytes", COUNTER, Labels::None, &["grpc_received_bytes"]),
    ("etcd_network_client_grpc_sent_bytes", COUNTER, Labels::None, &["grpc_sent_bytes"]),
    ("etcd_network_peer_sent_bytes", COUNTER, Labels::Peer("To"), &["peer_sent_bytes", "peer_listener_sent_bytes"]),
    (
        "etcd_network_peer_received_bytes",
        COUNTER,
        Labels::Peer("From"),
        &["peer_received_bytes", "peer_listener_received_bytes"],
    ),
    ("etcd_network_peer_sent_failures", COUNTER, Labels::Peer("To"), &["peer_call_errors"]),
    ("etcd_network_peer_round_trip_time_seconds", HISTOGRAM, Labels::Heartbeat, &["peer_call_duration_seconds"]),
    ("grpc_server_started", COUNTER, Labels::Grpc, &["grpc_requests_started"]),
    ("grpc_server_handled", COUNTER, Labels::Grpc, &["grpc_requests"]),
    ("grpc_server_handling_seconds", HISTOGRAM, Labels::Grpc, &["grpc_request_duration_seconds"]),
];

/// One line of Quorate's metrics.
struct Sample<'a> {
    /// Without `quorate_`.
    name: &'a str,
    labels: &'a str,
    value: f64,
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (series, value) = line.strip_prefix("quorate_")?.rsplit_once(' ')?;
        let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
        Some(Self { name, labels, value: value.parse().ok()? })
    }

    /// The labels that are read here have no commas or escapes.
    fn label(&self, name: &str) -> Option<&'a str> {
        self.labels.split(',').find_map(|label| label.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
    }

    /// The end of its name, if it belongs to this family.
    fn suffix_in(&self, family: &str) -> Option<&'a str> {
        self.name.strip_prefix(family).filter(|suffix| ["", "_total", "_sum", "_count", "_bucket"].contains(suffix))
    }

    /// Its labels as etcd has them. `None` omits the sample, as for an unknown method or a former member.
    fn relabel(&self, labels: Labels, members: &BTreeMap<String, u64>) -> Option<String> {
        let member = || self.label("peer").map_or(Some(0), |address| members.get(address).copied());
        let mut pairs = match labels {
            Labels::Only(wanted) if wanted.iter().any(|(name, value)| self.label(name) != Some(value)) => return None,
            Labels::None | Labels::Only(_) => Vec::new(),
            Labels::Peer(name) => vec![format!("{name}=\"{:x}\"", member()?)],
            Labels::Heartbeat if self.label("channel") != Some("heartbeat") => return None,
            Labels::Heartbeat => vec![format!("To=\"{:x}\"", member()?)],
            Labels::Grpc => {
                let code = self.label("code").map(|code| format!("grpc_code=\"{code}\""));
                code.into_iter().chain([method_labels(self.label("method")?)?]).collect()
            }
        };
        pairs.extend(self.label("le").map(|bound| format!("le=\"{bound}\"")));
        Some(if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) })
    }
}

fn method_labels(name: &str) -> Option<String> {
    let kind = match table::find(&format!("/{name}"))?.handler {
        Handler::Unary(_) => "unary",
        _ if BIDIRECTIONAL.iter().any(|end| name.ends_with(end)) => "bidi_stream",
        _ => "server_stream",
    };
    let (service, method) = name.split_once('/')?;
    Some(format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\""))
}

/// The text of [`FAMILIES`]. `members` has the member ids by peer address.
fn derived_families(samples: &[Sample<'_>], members: &BTreeMap<String, u64>) -> String {
    let mut text = String::new();
    for &(name, kind, labels, sources) in FAMILIES {
        // Buckets must keep their order.
        let mut sums: Vec<(String, f64)> = Vec::new();
        for sample in samples {
            let Some(suffix) = sources.iter().find_map(|source| sample.suffix_in(source)) else { continue };
            let Some(labels) = sample.relabel(labels, members) else { continue };
            let series = format!("{}{labels}", if kind == COUNTER { "_total" } else { suffix });
            match sums.iter_mut().find(|(known, _)| *known == series) {
                Some((_, sum)) => *sum += sample.value,
                None => sums.push((series, sample.value)),
            }
        }
        if sums.is_empty() && matches!(labels, Labels::Only(_)) {
            let suffixes: &[&str] = match kind {
                COUNTER => &["_total"],
                HISTOGRAM => &["_sum", "_count", "_bucket{le=\"+Inf\"}"],
                _ => &[""],
            };
            sums.extend(suffixes.iter().map(|suffix| ((*suffix).to_owned(), 0.0)));
        }
        write_family(&mut text, (name, kind), &format!("From quorate_{}", sources.join(" and quorate_")), &sums);
    }
    text
}

/// Each of `series` has the text that follows the family's name, and a value.
fn write_family(text: &mut String, (name, kind): (&str, &str), help: &str, series: &[(String, f64)]) {
    // Writing to a string can't fail.
    let _ = writeln!(text, "# HELP {name} {help}.\n# TYPE {name} {kind}");
    for (rest, value) in series {
        let _ = writeln!(text, "{name}{rest} {value}");
    }
}

/// The size of the store with its history, and its limit. etcd's alerts divide them.
fn store_usage(samples: &[Sample<'_>], quota: Option<u64>) -> Option<(f64, f64)> {
    let value = |name: &str, labels: &str| {
        samples.iter().find(|sample| sample.name == name && sample.labels == labels).map(|sample| sample.value)
    };
    let size = value("store_engine_bytes", "")? + value("store_overlay_bytes", "")?;
    if let Some(quota) = quota {
        // Compression can make the files smaller than the bytes that fill the quota.
        return Some((size.max(value("quota_used_bytes", "prefix=\"(all)\"").unwrap_or(0.0)), quota as f64));
    }
    Some((size, size + value("disk_free_bytes", "")?))
}

/// The watch streams that have started and not ended.
fn watch_streams(samples: &[Sample<'_>]) -> f64 {
    let calls = |name: &str| {
        let named = samples.iter().filter(|sample| sample.name == name);
        let watches = named.filter(|sample| sample.label("method") == Some("etcdserverpb.Watch/Watch"));
        watches.fold(0.0_f64, |sum, sample| sum + sample.value)
    };
    // The two counters are not read at the same instant.
    (calls("grpc_requests_started_total") - calls("grpc_requests_total")).max(0.0)
}

/// Adds etcd's series to the OpenMetrics text of a member.
pub(crate) fn with_etcd_names(text: String, service: &Service) -> String {
    let Some(own) = text.strip_suffix(EOF) else { return text };
    let samples: Vec<_> = own.lines().filter_map(Sample::parse).collect();
    let monitoring = &service.monitoring;
    let listed = monitoring.members();
    let members = listed.iter().map(|(id, member)| (member.peer_addr.clone(), id.get())).collect();
    let mut added = derived_families(&samples, &members);
    let mut gauge =
        |name, help, labels: String, value| write_family(&mut added, (name, GAUGE), help, &[(labels, value)]);
    // These exist from the start, so that a member that never finds a leader raises an alert.
    let role = monitoring.role();
    for (name, help, is_true) in [
        ("etcd_server_has_leader", "Whether this member has a leader", monitoring.has_leader()),
        ("etcd_server_is_leader", "Whether this member is the leader", role == Role::Leader),
        ("etcd_server_is_learner", "Whether this member is a learner", role == Role::Learner),
    ] {
        gauge(name, help, String::new(), f64::from(u8::from(is_true)));
    }
    let (_, id, _) = monitoring.responder();
    gauge("etcd_server_id", "The member id", format!("{{server_id=\"{id:x}\"}}"), 1.0);
    gauge("etcd_server_version", "The reported version of etcd", format!("{{server_version=\"{VERSION}\"}}"), 1.0);
    let minor = VERSION.rsplit_once('.').map_or(VERSION, |(minor, _)| minor);
    gauge("etcd_cluster_version", "The reported cluster version", format!("{{cluster_version=\"{minor}\"}}"), 1.0);
    for (name, help, source) in [
        ("os_fd_used", "Open file descriptors", "process_open_fds "),
        ("os_fd_limit", "Maximum number of open file descriptors", "process_max_fds "),
    ] {
        if let Some(value) = own.lines().find_map(|line| line.strip_prefix(source)?.parse::<f64>().ok()) {
            gauge(name, help, String::new(), value);
        }
    }
    if let Some((size, limit)) = store_usage(&samples, service.quotas.store_limit()) {
        gauge("etcd_server_quota_backend_bytes", "The size to which the store can grow", String::new(), limit);
        for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
            gauge(name, "The size of the store, with its history", String::new(), size);
        }
    }
    let peers: Vec<_> =
        members.values().map(|peer| (format!("{{Local=\"{id:x}\",Remote=\"{peer:x}\"}}"), 1.0)).collect();
    write_family(&mut added, ("etcd_network_known_peers", GAUGE), "The members of the cluster", &peers);
    let active = listed.iter().filter(|(peer, _)| peer.get() != id).filter_map(|(peer, member)| {
        let mut reachable = samples.iter().filter(|sample| sample.name == "member_reachable");
        let value = reachable.find(|sample| sample.label("member") == Some(&member.name))?.value;
        Some((format!("{{Local=\"{id:x}\",Remote=\"{:x}\"}}", peer.get()), value))
    });
    let active: Vec<_> = active.collect();
    write_family(&mut added, ("etcd_network_active_peers", GAUGE), "Whether another member responds", &active);
    let streams = [(String::new(), watch_streams(&samples))];
    write_family(&mut added, ("etcd_debugging_mvcc_watch_stream_total", UNTYPED), "Open watch streams", &streams);
    [own, added.as_str(), EOF].concat()
}

#[cfg(test)]
mod tests {
    use super::super::json;
    use super::*;

    #[test]
    fn peer_series_are_summed_by_member_id_and_former_members_are_omitted() {
        let own = r#"
quorate_peer_call_errors_total{peer="a:1",channel="append",error="unreachable"} 2
quorate_peer_call_errors_total{peer="gone:1",channel="append",error="unreachable"} 9
quorate_peer_call_errors_total{peer="a:1",channel="heartbeat",error="no_answer"} 3
quorate_peer_call_duration_seconds_bucket{le="0.5",peer="a:1",channel="heartbeat"} 4
quorate_peer_call_duration_seconds_bucket{le="0.5",peer="a:1",channel="snapshot"} 1
quorate_peer_listener_received_bytes_total 70
"#;
        let samples: Vec<_> = own.lines().filter_map(Sample::parse).collect();
        let text = derived_families(&samples, &BTreeMap::from([("a:1".to_owned(), 26)]));
        let expected = [
            r#"etcd_network_peer_received_bytes_total{From="0"} 70"#,
            r#"etcd_network_peer_sent_failures_total{To="1a"} 5"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="1a",le="0.5"} 4"#,
        ];
        assert_eq!(text.lines().filter(|line| line.starts_with("etcd_network")).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_family_for_one_method_or_channel_counts_only_that_one_and_starts_at_zero() {
        let own = r#"
quorate_peer_call_errors_total{peer="a:1",channel="append",error="unreachable"} 2
quorate_peer_call_errors_total{peer="a:1",channel="heartbeat",error="no_answer"} 3
quorate_grpc_requests_total{method="etcdserverpb.KV/Range",code="OK"} 4
quorate_grpc_requests_total{method="etcdserverpb.KV/Range",code="OutOfRange"} 1
quorate_grpc_requests_total{method="etcdserverpb.Cluster/MemberPromote",code="OK"} 1
quorate_grpc_requests_total{method="etcdserverpb.Cluster/MemberPromote",code="FailedPrecondition"} 7
"#;
        let samples: Vec<_> = own.lines().filter_map(Sample::parse).collect();
        let text = derived_families(&samples, &BTreeMap::new());
        for line in [
            "etcd_server_heartbeat_send_failures_total 3",
            "etcd_mvcc_range_total 5",
            "etcd_server_learner_promote_successes 1",
            "etcd_mvcc_hash_duration_seconds_count 0",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }

    #[test]
    fn the_grpc_type_of_each_method_matches_its_descriptor() {
        for method in table::all() {
            let labels = method_labels(method.name()).unwrap();
            let descriptor = json::descriptor(method.path).unwrap();
            assert_eq!(labels.contains("bidi_stream"), descriptor.is_client_streaming(), "{labels}");
            assert_eq!(labels.contains("_stream"), descriptor.is_server_streaming(), "{labels}");
        }
    }
}
