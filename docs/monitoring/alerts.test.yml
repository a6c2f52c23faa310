# Unit tests of alerts.yml: promtool test rules docs/monitoring/alerts.test.yml
#
# Samples are 30 s apart. Cluster "a" has the fault. Cluster "b" comes close to it, and must stay quiet.
# `promql_expr_test` lists all alerts that fire, so a second alert for the same fault fails the test.
rule_files: [alerts.yml]
evaluation_interval: 30s
group_eval_order:
  - quorate-availability
  - quorate-storage
  - quorate-verification
  - quorate-backups
  - quorate-requests
  - quorate-syncs
  - quorate-security
  - quorate-other
tests:
  - name: a cluster that is down pages once; one node that is down is a warning
    interval: 30s
    input_series:
      - {series: 'up{cluster="a", instance="a1", job="quorate"}', values: 0x20}
      - {series: 'up{cluster="a", instance="a2", job="quorate"}', values: 0x20}
      - {series: 'up{cluster="b", instance="b1", job="quorate"}', values: 0x20}
      - {series: 'up{cluster="b", instance="b2", job="quorate"}', values: 1x20}
      - {series: 'up{cluster="c", instance="c1", job="other"}', values: 0x20}
    promql_expr_test:
      - expr: &firing sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="QuorateClusterDown", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateClusterDown", severity="critical", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateMemberDown", severity="warning", cluster="b", instance="b1"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateClusterDown, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateMemberDown, eval_time: 4m, exp_alerts: []}

  - name: a lost quorum pages once, and its symptoms stay quiet during it and afterwards
    interval: 30s
    input_series:
      - {series: 'up{cluster="a", instance="a1", job="quorate"}', values: 1x60}
      - {series: 'up{cluster="a", instance="a2", job="quorate"}', values: 0x30 1x30}
      - {series: 'up{cluster="a", instance="a3", job="quorate"}', values: 0x30 1x30}
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 0x30 1x30}
      - {series: 'quorate_raft_has_quorum{cluster="a", instance="a1"}', values: 0x30 1x30}
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1+1x30 31x30}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="quorum_lost", subject="cluster"}', values: 1x30 stale}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_behind", subject="main"}', values: 1x30 stale}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="503"}'
        values: 0+30x30 900x30
      - {series: 'quorate_raft_has_leader{cluster="b", instance="b1"}', values: 1x60}
      - {series: 'quorate_raft_has_quorum{cluster="b", instance="b1"}', values: 1x60}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="QuorateQuorumLost", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateQuorumLost", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples: []
      - expr: *firing
        eval_time: 22m
        exp_samples: []
      - expr: *firing
        eval_time: 29m
        exp_samples: []
    alert_rule_test:
      - {alertname: QuorateQuorumLost, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateNoLeader, eval_time: 15m, exp_alerts: []}

  - name: failing elections page once, also while the quorum comes and goes
    interval: 30s
    input_series:
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 0x10}
      - {series: 'quorate_raft_has_quorum{cluster="a", instance="a1"}', values: 1 0 1 0 1 0 1 0 1 0 1}
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a2"}', values: 0x10}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="no_leader", subject="cluster"}', values: 1x40}
      - {series: 'quorate_raft_has_leader{cluster="b", instance="b1"}', values: 1 0 0 1x7}
      - {series: 'quorate_raft_has_quorum{cluster="b", instance="b1"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 90s
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="QuorateNoLeader", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateQuorumLost, eval_time: 210s, exp_alerts: []}

  - name: nodes that never finish their bootstrap page; one that never finishes joining is a warning
    interval: 30s
    input_series:
      - {series: 'quorate_build_info{cluster="a", instance="a1", version="1"}', values: 1x20}
      - {series: 'quorate_build_info{cluster="b", instance="b1", version="1"}', values: 1x20}
      - {series: 'quorate_raft_has_leader{cluster="b", instance="b1"}', values: 1x20}
      - {series: 'quorate_build_info{cluster="b", instance="b2", version="1"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateQuorumLost", severity="critical", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateMemberWithoutLeader", severity="warning", cluster="b", instance="b2"}', value: 1}

  - name: slow disks that prevent elections page once
    interval: 30s
    input_series:
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 0x20}
      - {series: 'quorate_raft_has_quorum{cluster="a", instance="a1"}', values: 1x20}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="1.6384"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="3.2768"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateNoLeader", severity="critical", cluster="a"}', value: 1}

  - name: a partitioned member is one warning, and so is a member that is down
    interval: 30s
    input_series:
      - {series: 'up{cluster="a", instance="a1", job="quorate"}', values: 1x20}
      - {series: 'up{cluster="a", instance="a2", job="quorate"}', values: 1x20}
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 1x20}
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a2"}', values: 0x20}
      - {series: 'quorate_raft_has_quorum{cluster="a", instance="a2"}', values: 0x20}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_unreachable", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="quorum_lost", subject="cluster"}', values: 1x40}
      - {series: 'up{cluster="b", instance="b1", job="quorate"}', values: 1x20}
      - {series: 'up{cluster="b", instance="b2", job="quorate"}', values: 0x20}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="member_unreachable", subject="n2"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateMemberUnreachable", severity="warning", cluster="a", name="member_unreachable", subject="n2"}', value: 1}
          - {labels: '{alertname="QuorateMemberDown", severity="warning", cluster="b", instance="b2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateMemberUnreachable, eval_time: 3m, exp_alerts: []}
      - {alertname: QuorateMemberWithoutLeader, eval_time: 6m, exp_alerts: []}

  - name: a node without a leader that the leader still reaches
    interval: 30s
    input_series:
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 1x20}
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a2"}', values: 0x20}
      - {series: 'quorate_raft_has_leader{cluster="b", instance="b1"}', values: 1x20}
      - {series: 'quorate_raft_has_leader{cluster="b", instance="b2"}', values: 0x5 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateMemberWithoutLeader", severity="warning", cluster="a", instance="a2"}', value: 1}

  - name: four elections in 15 minutes, but not three
    interval: 30s
    input_series:
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1+1x4 5x20}
      - {series: 'quorate_raft_term{cluster="a", instance="a2", job="quorate"}', values: 1+1x4 5x20}
      - {series: 'quorate_raft_term{cluster="b", instance="b1", job="quorate"}', values: 1+1x3 4x20}
      - {series: 'quorate_raft_term{cluster="b", instance="b2", job="quorate"}', values: 1 1 1 4x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="QuorateFrequentElections", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateFrequentElections, eval_time: 5m, exp_alerts: []}

  - name: all targets of a cluster disappear, but not one of them
    interval: 30s
    input_series:
      - {series: 'up{cluster="a", instance="a1", job="quorate"}', values: 1 1 stale}
      - {series: 'up{cluster="b", instance="b1", job="quorate"}', values: 1 1 stale}
      - {series: 'up{cluster="b", instance="b2", job="quorate"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="QuorateTargetsMissing", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateTargetsMissing, eval_time: 5m, exp_alerts: []}

  - name: a job without cluster labels, or with another name
    interval: 30s
    input_series:
      - {series: 'quorate_raft_term{job="quorate-old", instance="a1"}', values: 1x20}
      - {series: 'quorate_raft_term{cluster="a", instance="a2", job="kv"}', values: 1x20}
      - {series: 'quorate_raft_term{cluster="b", instance="b1", job="quorate"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateScrapeMisconfigured", severity="warning", job="quorate-old"}', value: 1}
          - {labels: '{alertname="QuorateScrapeMisconfigured", severity="warning", job="kv"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateScrapeMisconfigured, eval_time: 4m, exp_alerts: []}

  - name: two very slow disks page once, and their symptoms stay quiet
    interval: 30s
    input_series:
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="1.6384"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="3.2768"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a2", le="1.6384"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a2", le="3.2768"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a2", le="+Inf"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="b", instance="b1", le="0.2048"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="b", instance="b1", le="0.4096"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="b", instance="b1", le="+Inf"}', values: 0+100x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_slow", subject="log"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_lag_growing", subject="n2"}', values: 1x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="504"}'
        values: 0+30x40
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1x40}
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="0.5"}'
        values: 0x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="1.0"}'
        values: 0+100x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="+Inf"}'
        values: 0+100x40
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="0.5"}', values: 0x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="1.0"}', values: 0+100x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="QuorateDiskVerySlow", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="QuorateDiskVerySlow", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateDiskVerySlow, eval_time: 3m, exp_alerts: []}
      - {alertname: QuorateDiskSlow, eval_time: 18m, exp_alerts: []}
      - alertname: QuorateDiskVerySlow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical}
            exp_annotations:
              summary: A log disk takes more than a second to fsync.
              description: 'The 99th percentile of log flushes in a is above 1 s on: a1 a2'
              runbook_url: docs/runbooks.md#a-disk-is-slow

  - name: a slow disk, and one that is only slower than usual
    interval: 30s
    input_series:
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="0.4096"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="0.8192"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_slow", subject="log"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="disk_slow", subject="log"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="disk_slow", subject="log"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateDiskSlow", severity="warning", cluster="a", instance="a1"}', value: 1}
          - {labels: '{alertname="QuorateDiskSlowerThanUsual", severity="warning", cluster="a", instance="a2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateDiskVerySlow, eval_time: 12m, exp_alerts: []}
      - {alertname: QuorateDiskSlowerThanUsual, eval_time: 9m, exp_alerts: []}

  - name: slow applies
    interval: 30s
    input_series:
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="0.25"}', values: 0x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="0.5"}', values: 0+100x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="b", instance="b1", le="0.125"}', values: 0x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="b", instance="b1", le="0.25"}', values: 0+100x40}
      - {series: 'quorate_apply_seconds_bucket{cluster="b", instance="b1", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateApplySlow", severity="warning", cluster="a", instance="a1"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateApplySlow, eval_time: 14m, exp_alerts: []}

  - name: two nearly full disks page once
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_nearly_full", subject="/data"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="disk_nearly_full", subject="/srv"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_filling", subject="/data"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="audit_failing", subject="audit"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="disk_nearly_full", subject="/data"}', values: 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="QuorateDiskNearlyFull", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateDiskNearlyFull", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateDiskNearlyFull, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateDiskFilling, eval_time: 11m, exp_alerts: []}
      - {alertname: QuorateAuditFailing, eval_time: 11m, exp_alerts: []}
      - alertname: QuorateDiskNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical}
            exp_annotations:
              summary: A data disk is nearly full.
              description: 'Writes that add data may be rejected. In a, the disk is nearly full on: a1 a2'
              runbook_url: docs/runbooks.md#the-disk-is-full

  - name: a disk with little space, and one that fills
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_low", subject="/data"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="disk_filling", subject="/data"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="disk_filling", subject="/data"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="disk_low", subject="/data"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateDiskLow", severity="warning", cluster="a", instance="a1"}', value: 1}
          - {labels: '{alertname="QuorateDiskFilling", severity="warning", cluster="a", instance="a2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateDiskLow, eval_time: 4m, exp_alerts: []}

  - name: a full quota keeps its alert through a failover
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="quota_full", subject="app/"}', values: 1x5 stale}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="quota_full", subject="app/"}', values: _x7 1x30}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="quota_filling", subject="app/"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="quota_full", subject="app/"}', values: 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaFull", severity="critical", cluster="a", name="quota_full", subject="app/"}', value: 1}
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaFull", severity="critical", cluster="a", name="quota_full", subject="app/"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaFull", severity="critical", cluster="a", name="quota_full", subject="app/"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateQuotaFull, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateQuotaFilling, eval_time: 11m, exp_alerts: []}

  - name: a history above the quota
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="quota_history", subject="(all)"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateHistoryAboveQuota", severity="warning", cluster="a", name="quota_history", subject="(all)"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateHistoryAboveQuota, eval_time: 4m, exp_alerts: []}

  - name: a nearly full quota that Prometheus may not read, and a quota that fills
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="quota_nearly_full", subject="(hidden)"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="quota_filling", subject="app/"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="quota_nearly_full", subject="app/"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaNearlyFull", severity="warning", cluster="a", name="quota_nearly_full", subject="(hidden)"}', value: 1}
          - {labels: '{alertname="QuorateQuotaFilling", severity="warning", cluster="a", name="quota_filling", subject="app/"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateQuotaNearlyFull, eval_time: 4m, exp_alerts: []}

  - name: a member that lost entries
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_forgot", subject="n2"}', values: 1x4 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="QuorateMemberLostEntries", severity="warning", cluster="a", name="member_forgot", subject="n2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateMemberLostEntries, eval_time: 4m, exp_alerts: []}

  - name: a witness that is engaged or unreachable for longer than a restart
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="witness_engaged", subject="witness"}', values: 1x14}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="witness_unreachable", subject="witness"}', values: 1x14}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="QuorateWitnessEngaged", severity="warning", cluster="a", name="witness_engaged", subject="witness"}', value: 1}
          - {labels: '{alertname="QuorateWitnessUnreachable", severity="warning", cluster="b", name="witness_unreachable", subject="witness"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateWitnessEngaged, eval_time: 4m, exp_alerts: []}
      - {alertname: QuorateWitnessUnreachable, eval_time: 4m, exp_alerts: []}

  - name: quarantined data
    interval: 30s
    input_series:
      - {series: 'quorate_node_damaged_folders{cluster="a", instance="a1"}', values: 1x20}
      - {series: 'quorate_node_damaged_folders{cluster="b", instance="b1"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateDataQuarantined", severity="warning", cluster="a", instance="a1"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateDataQuarantined, eval_time: 4m, exp_alerts: []}

  - name: replicas that differ page once; a quick repair is only a warning
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="replica_mismatch", subject="n1"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="replica_mismatch", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="replica_mismatch", subject="n1"}', values: 1x12 stale}
      - {series: 'quorate_alarm{cluster="b", instance="b2", name="replica_quarantined", subject="n2"}', values: _ 1x11 stale}
      - {series: 'quorate_alarm{cluster="b", instance="b2", name="replica_repaired", subject="n2"}', values: _x13 1x20}
      - series: 'quorate_http_requests_total{cluster="b", instance="b2", route="/v1/txn", method="POST", status="503"}'
        values: 0+30x12 360x28
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="QuorateReplicasDiffer", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateReplicasDiffer", severity="critical", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateReplicaRepaired", severity="warning", cluster="b", name="replica_repaired", subject="n2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateReplicasDiffer, eval_time: 2m, exp_alerts: []}
      - {alertname: QuorateReplicaRepaired, eval_time: 4m, exp_alerts: []}
      - {alertname: QuorateReplicaQuarantined, eval_time: 11m, exp_alerts: []}

  - name: a repair that is stuck pages once
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="replica_mismatch", subject="n1"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="replica_quarantined", subject="n2"}', values: 1x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a2", route="/v1/txn", method="POST", status="503"}'
        values: 0+30x40
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateReplicaQuarantined", severity="critical", cluster="a"}', value: 1}

  - name: a lost value
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="value_lost", subject="n1"}', values: 1x6 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="QuorateValueLost", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateValueLost, eval_time: 30s, exp_alerts: []}

  - name: a corrupt file
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="scrub_corrupt_file", subject="log"}', values: 1x4 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="QuorateScrubFoundCorruption", severity="warning", cluster="a", instance="a1", subject="log"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateScrubFoundCorruption, eval_time: 4m, exp_alerts: []}

  - name: a broken archive pages once
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_broken", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_broken", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_behind", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_failing", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_lost", subject="main"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateBackupBroken", severity="critical", cluster="a", name="backup_broken", subject="main"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupBroken, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateBackupLate, eval_time: 11m, exp_alerts: []}
      - {alertname: QuorateBackupIncomplete, eval_time: 11m, exp_alerts: []}

  - name: a late backup pages once, although off-site writes fail too
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_behind", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_failing", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_failing", subject="main"}', values: 1x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="504"}'
        values: 0+30x40
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="backup_behind", subject="main"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="QuorateBackupLate", severity="critical", cluster="a", name="backup_behind", subject="main"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="QuorateBackupLate", severity="critical", cluster="a", name="backup_behind", subject="main"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupFailing, eval_time: 11m, exp_alerts: []}

  - name: a store that fails for some nodes
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_failing", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_failing", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="backup_failing", subject="main"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateBackupFailing", severity="warning", cluster="a", name="backup_failing", subject="main"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupFailing, eval_time: 9m, exp_alerts: []}

  - name: each incomplete archive is one warning
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_gap", subject="one"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_lost", subject="one"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_lost", subject="two"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_damaged", subject="three"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_gap", subject="four"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="QuorateBackupIncomplete", severity="warning", cluster="a", subject="one"}', value: 1}
          - {labels: '{alertname="QuorateBackupIncomplete", severity="warning", cluster="a", subject="two"}', value: 1}
          - {labels: '{alertname="QuorateBackupIncomplete", severity="warning", cluster="a", subject="three"}', value: 1}
          - {labels: '{alertname="QuorateBackupIncomplete", severity="warning", cluster="a", subject="four"}', value: 1}

  - name: backup targets that are not used
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_mismatch", subject="one"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_mismatch", subject="one"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_suspended", subject="two"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_unreadable", subject="three"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="backup_mismatch", subject="one"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateBackupMisconfigured", severity="warning", cluster="a", name="backup_mismatch", subject="one"}', value: 1}
          - {labels: '{alertname="QuorateBackupMisconfigured", severity="warning", cluster="a", name="backup_suspended", subject="two"}', value: 1}
          - {labels: '{alertname="QuorateBackupMisconfigured", severity="warning", cluster="a", name="backup_unreadable", subject="three"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupMisconfigured, eval_time: 9m, exp_alerts: []}

  - name: a backup target without recipients
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_plaintext", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_plaintext", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="backup_plaintext", subject="main"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateBackupPlaintext", severity="warning", cluster="a", name="backup_plaintext", subject="main"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupPlaintext, eval_time: 4m, exp_alerts: []}

  - name: each untested archive is one warning
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_undrilled", subject="one"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_drill_failing", subject="two"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_undrilled", subject="two"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_unverified", subject="three"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_drill_failing", subject="four"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateBackupUntested", severity="warning", cluster="a", subject="one"}', value: 1}
          - {labels: '{alertname="QuorateBackupUntested", severity="warning", cluster="a", subject="two"}', value: 1}
          - {labels: '{alertname="QuorateBackupUntested", severity="warning", cluster="a", subject="three"}', value: 1}
          - {labels: '{alertname="QuorateBackupUntested", severity="warning", cluster="a", subject="four"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupUntested, eval_time: 9m, exp_alerts: []}

  - name: an archive that is not pruned
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="backup_unpruned", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="backup_unpruned", subject="main"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="backup_unpruned", subject="main"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateBackupUnpruned", severity="warning", cluster="a", name="backup_unpruned", subject="main"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateBackupUnpruned, eval_time: 9m, exp_alerts: []}

  - name: too few file descriptors page once
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="open_files_low", subject="process"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="open_files_low", subject="process"}', values: 1x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="429"}'
        values: 0+30x40
      - {series: 'quorate_http_requests_refused_total{cluster="a", instance="a1", reason="connections"}', values: 0+30x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateOpenFilesLow", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateOpenFilesLow, eval_time: 30s, exp_alerts: []}
      - alertname: QuorateOpenFilesLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical}
            exp_annotations:
              summary: A node refuses clients for lack of file descriptors.
              description: 'Raise the limit of open files in a on: a1 a2'
              runbook_url: docs/runbooks.md#a-node-runs-out-of-file-descriptors

  - name: 10 % errors over gRPC page once; failed probes, client errors and ended streams do not count
    interval: 30s
    input_series:
      - series: 'quorate_grpc_requests_total{cluster="a", instance="a1", method="etcdserverpb.KV/Put", code="OK"}'
        values: 0+900x40
      - series: 'quorate_grpc_requests_total{cluster="a", instance="a1", method="etcdserverpb.KV/Put", code="Unavailable"}'
        values: 0+50x40
      - series: 'quorate_grpc_requests_total{cluster="a", instance="a2", method="etcdserverpb.KV/Put", code="DeadlineExceeded"}'
        values: 0+50x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="200"}'
        values: 0+100x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="404"}'
        values: 0+100x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/readyz", method="GET", status="503"}'
        values: 0+100x40
      - series: 'quorate_grpc_requests_total{cluster="b", instance="b1", method="etcdserverpb.Watch/Watch", code="Unavailable"}'
        values: 0+100x40
      - series: 'quorate_grpc_requests_total{cluster="b", instance="b1", method="v3electionpb.Election/Leader", code="Unknown"}'
        values: 0+100x40
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="QuorateRequestErrorsHigh", severity="critical", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="QuorateRequestErrorsHigh", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateRequestErrorsHigh, eval_time: 5m, exp_alerts: []}
      - {alertname: QuorateRequestErrors, eval_time: 17m, exp_alerts: []}
      - {alertname: QuorateWriteErrors, eval_time: 17m, exp_alerts: []}
      - alertname: QuorateRequestErrorsHigh
        eval_time: 7m
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical}
            exp_annotations:
              summary: More than 5 % of requests fail or have an unknown outcome.
              description: '10% of the requests to a get a server error.'
              runbook_url: docs/runbooks.md#requests-fail

  - name: 2 % errors over HTTP are a warning; one burst, or a rare error in an idle cluster, is none
    interval: 30s
    input_series:
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="200"}'
        values: 0+980x40
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="504"}'
        values: 0+20x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="200"}'
        values: 0+10x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="503"}'
        values: 0 0 500x38
      - series: 'quorate_http_requests_total{cluster="c", instance="c1", route="/v1/txn", method="POST", status="503"}'
        values: 0x3 1x7 2x7 3x7 4x7
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
      - expr: *firing
        eval_time: 7m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateRequestErrors", severity="warning", cluster="a"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="QuorateRequestErrors", severity="warning", cluster="a"}', value: 1}

  - name: failing writes among many reads
    interval: 30s
    input_series:
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/kv/{key}", method="GET", status="200"}'
        values: 0+9000x40
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/kv/{key}", method="PUT", status="504"}'
        values: 0+6x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="200"}'
        values: 0+9000x40
      - series: 'quorate_grpc_requests_total{cluster="b", instance="b1", method="etcdserverpb.KV/Put", code="Unavailable"}'
        values: 0+2x40
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="QuorateWriteErrors", severity="warning", cluster="a"}', value: 1}

  - name: overload, but not a rate limit
    interval: 30s
    input_series:
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="200"}'
        values: 0+1000x40
      - {series: 'quorate_http_requests_refused_total{cluster="a", instance="a1", reason="write_time"}', values: 0+20x40}
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1x40}
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="0.5"}'
        values: 0x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="1.0"}'
        values: 0+100x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="+Inf"}'
        values: 0+100x40
      - series: 'quorate_http_requests_total{cluster="b", instance="b1", route="/v1/txn", method="POST", status="200"}'
        values: 0+1000x40
      - {series: 'quorate_http_requests_refused_total{cluster="b", instance="b1", reason="rate"}', values: 0+500x40}
      - {series: 'quorate_http_requests_refused_total{cluster="b", instance="b1", reason="requests"}', values: 0+5x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="QuorateOverloaded", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateOverloaded, eval_time: 9m, exp_alerts: []}
      - {alertname: QuorateRequestsSlow, eval_time: 17m, exp_alerts: []}

  - name: errors and overload that a slow disk causes stay quiet
    interval: 30s
    input_series:
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="0.4096"}', values: 0x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="0.8192"}', values: 0+100x40}
      - {series: 'quorate_raft_log_flush_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+100x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="200"}'
        values: 0+980x40
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="504"}'
        values: 0+20x40
      - {series: 'quorate_http_requests_refused_total{cluster="a", instance="a1", reason="write_time"}', values: 0+50x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="QuorateDiskSlow", severity="warning", cluster="a", instance="a1"}', value: 1}

  - name: overload, slow requests and unreachable members stay quiet during an outage
    interval: 30s
    input_series:
      - {series: 'quorate_raft_has_leader{cluster="a", instance="a1"}', values: 0x40}
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1x40}
      - series: 'quorate_http_requests_total{cluster="a", instance="a1", route="/v1/txn", method="POST", status="503"}'
        values: 0+100x40
      - {series: 'quorate_http_requests_refused_total{cluster="a", instance="a1", reason="requests"}', values: 0+50x40}
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="0.5"}'
        values: 0x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="1.0"}'
        values: 0+100x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="+Inf"}'
        values: 0+100x40
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_unreachable", subject="n2"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="QuorateQuorumLost", severity="critical", cluster="a"}', value: 1}

  - name: the lag of an unreachable member stays quiet
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_unreachable", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_lag_growing", subject="n2"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateMemberUnreachable", severity="warning", cluster="a", name="member_unreachable", subject="n2"}', value: 1}

  - name: slow round trips, but not those that --rtt allows or of a member that is gone
    interval: 30s
    input_series:
      - {series: 'quorate_peer_round_trip_seconds{cluster="a", instance="a1", peer="p"}', values: 0.2x40}
      - {series: 'quorate_peer_calls_total{cluster="a", instance="a1", peer="p"}', values: 0+10x40}
      - {series: 'quorate_peer_round_trip_seconds{cluster="a", instance="a2", peer="p"}', values: 0.2x40}
      - {series: 'quorate_peer_calls_total{cluster="a", instance="a2", peer="p"}', values: 0+10x40}
      - {series: 'quorate_peer_round_trip_limit_seconds{cluster="a", instance="a1"}', values: 0.01x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_link_slow", subject="n2"}', values: 1x40}
      - {series: 'quorate_peer_round_trip_seconds{cluster="b", instance="b1", peer="p"}', values: 0.2x40}
      - {series: 'quorate_peer_calls_total{cluster="b", instance="b1", peer="p"}', values: 0+10x40}
      - {series: 'quorate_peer_round_trip_limit_seconds{cluster="b", instance="b1"}', values: 0.2x40}
      - {series: 'quorate_peer_round_trip_seconds{cluster="c", instance="c1", peer="p"}', values: 0.9x40}
      - {series: 'quorate_peer_calls_total{cluster="c", instance="c1", peer="p"}', values: 5x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateRoundTripsSlow", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateRoundTripsSlow, eval_time: 9m, exp_alerts: []}
      - {alertname: QuorateRoundTripsSlowerThanUsual, eval_time: 12m, exp_alerts: []}

  - name: slow round trips on a version that does not export --rtt
    interval: 30s
    input_series:
      - {series: 'quorate_peer_round_trip_seconds{cluster="a", instance="a1", peer="p"}', values: 0.2x40}
      - {series: 'quorate_peer_calls_total{cluster="a", instance="a1", peer="p"}', values: 0+10x40}
      - {series: 'quorate_peer_round_trip_seconds{cluster="b", instance="b1", peer="p"}', values: 0.1x40}
      - {series: 'quorate_peer_calls_total{cluster="b", instance="b1", peer="p"}', values: 0+10x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateRoundTripsSlow", severity="warning", cluster="a"}', value: 1}

  - name: a link that is slower than usual is one warning
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_link_slow", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="member_link_slow", subject="n1"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="member_link_slow", subject="n2"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateRoundTripsSlowerThanUsual", severity="warning", cluster="a"}', value: 1}

  - name: slow requests over either API, but not those that --rtt explains
    interval: 30s
    input_series:
      - {series: 'quorate_raft_term{cluster="a", instance="a1", job="quorate"}', values: 1x40}
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="0.5"}'
        values: 0x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="1.0"}'
        values: 0+100x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="a", instance="a1", route="/v1/txn", le="+Inf"}'
        values: 0+100x40
      - {series: 'quorate_raft_term{cluster="b", instance="b1", job="quorate"}', values: 1x40}
      - {series: 'quorate_peer_round_trip_limit_seconds{cluster="b", instance="b1"}', values: 0.2x40}
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="b", instance="b1", route="/v1/txn", le="0.5"}'
        values: 0x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="b", instance="b1", route="/v1/txn", le="1.0"}'
        values: 0+100x40
      - series: 'quorate_http_request_duration_seconds_bucket{cluster="b", instance="b1", route="/v1/txn", le="+Inf"}'
        values: 0+100x40
      - {series: 'quorate_raft_term{cluster="c", instance="c1", job="quorate"}', values: 1x40}
      - {series: 'quorate_peer_round_trip_limit_seconds{cluster="c", instance="c1"}', values: 0.01x40}
      - series: 'quorate_grpc_request_duration_seconds_bucket{cluster="c", instance="c1", method="etcdserverpb.KV/Range", le="0.25"}'
        values: 0x40
      - series: 'quorate_grpc_request_duration_seconds_bucket{cluster="c", instance="c1", method="etcdserverpb.KV/Range", le="0.5"}'
        values: 0+100x40
      - series: 'quorate_grpc_request_duration_seconds_bucket{cluster="c", instance="c1", method="etcdserverpb.KV/Range", le="+Inf"}'
        values: 0+100x40
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateRequestsSlow", severity="warning", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateRequestsSlow", severity="warning", cluster="c"}', value: 1}

  - name: growing lag
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="member_lag_growing", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="member_lag_growing", subject="n2"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="member_lag_growing", subject="n2"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateMemberLagGrowing", severity="warning", cluster="a", name="member_lag_growing", subject="n2"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateMemberLagGrowing, eval_time: 9m, exp_alerts: []}

  - name: a stuck sync is one warning
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_stuck", subject="shop"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_files_missing", subject="shop"}', values: 1x40}
      - {series: 'quorate_sync_behind_seconds{cluster="a", instance="a1", sync="shop"}', values: 600+30x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="sync_stuck", subject="shop"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateSyncStuck", severity="warning", cluster="a", name="sync_stuck", subject="shop"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateSyncStuck, eval_time: 4m, exp_alerts: []}
      - {alertname: QuorateSyncLagging, eval_time: 12m, exp_alerts: []}
      - {alertname: QuorateSyncFilesMissing, eval_time: 12m, exp_alerts: []}

  - name: a paused sync
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_paused", subject="shop"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="sync_paused", subject="shop"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="sync_paused", subject="shop"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateSyncPaused", severity="warning", cluster="a", name="sync_paused", subject="shop"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateSyncPaused, eval_time: 14m, exp_alerts: []}

  - name: a lagging sync
    interval: 30s
    input_series:
      - {series: 'quorate_sync_behind_seconds{cluster="a", instance="a1", sync="shop"}', values: 400x40}
      - {series: 'quorate_sync_behind_seconds{cluster="b", instance="b1", sync="shop"}', values: 200x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateSyncLagging", severity="warning", cluster="a", subject="shop"}', value: 1}

  - name: a gap in a feed, but not the reset after a leader change
    interval: 30s
    input_series:
      - {series: 'quorate_sync_gaps{cluster="a", instance="a1", sync="hook"}', values: 0x4 1x10}
      - {series: 'quorate_sync_gaps{cluster="b", instance="b1", sync="hook"}', values: 2x4 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="QuorateFeedGap", severity="warning", cluster="a", subject="hook"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateFeedGap, eval_time: 2m, exp_alerts: []}

  - name: missing files of a sync
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_files_missing", subject="shop"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="sync_files_missing", subject="shop"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="sync_files_missing", subject="shop"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateSyncFilesMissing", severity="warning", cluster="a", name="sync_files_missing", subject="shop"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateSyncFilesMissing, eval_time: 9m, exp_alerts: []}

  - name: a switchover that was rolled back
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_switch_failed", subject="shop"}', values: 1x4 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="QuorateSwitchoverFailed", severity="warning", cluster="a", name="sync_switch_failed", subject="shop"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateSwitchoverFailed, eval_time: 4m, exp_alerts: []}

  - name: an unconfirmed repair by a mirror is a warning at once
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="sync_unconfirmed", subject="shop"}', values: 1x4 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="QuorateSyncUnconfirmed", severity="warning", cluster="a", name="sync_unconfirmed", subject="shop"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateSyncUnconfirmed, eval_time: 4m, exp_alerts: []}

  - name: certificates that expire in a day page once; in ten days they are a warning
    interval: 30s
    input_series:
      - {series: 'quorate_certificate_expires_timestamp_seconds{cluster="a", instance="a1"}', values: 86400x40}
      - {series: 'quorate_certificate_expires_timestamp_seconds{cluster="a", instance="a2"}', values: 86400x40}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="certificate_expiring", subject="node"}', values: 1x40}
      - {series: 'quorate_certificate_expires_timestamp_seconds{cluster="b", instance="b1"}', values: 864000x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="certificate_expiring", subject="root"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b2", name="certificate_expiring", subject="root"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateCertificateExpiryImminent", severity="critical", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateCertificateExpiring", severity="warning", cluster="b", name="certificate_expiring", subject="root"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateCertificateExpiryImminent, eval_time: 30s, exp_alerts: []}
      - {alertname: QuorateCertificateExpiring, eval_time: 4m, exp_alerts: []}

  - name: a rejected certificate, and a disk that hangs
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="certificate_rejected", subject="n2"}', values: 1x20}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="certificate_rejected", subject="n1"}', values: 1x20}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="disk_stalled", subject="log"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="QuorateCertificateRejected", severity="warning", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateDiskStalled", severity="critical", cluster="b"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateCertificateRejected, eval_time: 1m, exp_alerts: []}
      - {alertname: QuorateDiskStalled, eval_time: 15s, exp_alerts: []}

  - name: a second cluster, and a member without an encryption key
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="other_cluster", subject="members"}', values: 1x80}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="security_differs", subject="members"}', values: 1x80}
      - {series: 'quorate_alarm{cluster="b", instance="b2", name="security_differs", subject="members"}', values: 1x80}
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="QuorateOtherCluster", severity="critical", cluster="a"}', value: 1}
          - {labels: '{alertname="QuorateSecuritySettingsDiffer", severity="warning", cluster="b"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateOtherCluster, eval_time: 1m, exp_alerts: []}
      - {alertname: QuorateSecuritySettingsDiffer, eval_time: 25m, exp_alerts: []}

  - name: log files that were deleted
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="log_missing", subject="log"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateLogMissing", severity="critical", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateLogMissing, eval_time: 15s, exp_alerts: []}

  - name: an encryption key that cannot be read
    interval: 30s
    input_series:
      - {series: 'quorate_encryption_key_available{cluster="a", instance="a1", fingerprint="f"}', values: 0x20}
      - {series: 'quorate_encryption_key_available{cluster="a", instance="a2", fingerprint="f"}', values: 0x20}
      - {series: 'quorate_encryption_key_available{cluster="b", instance="b1", fingerprint="f"}', values: 1x20}
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="encryption_key_unavailable", subject="key"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateEncryptionKeyUnavailable", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateEncryptionKeyUnavailable, eval_time: 4m, exp_alerts: []}

  - name: disabled authentication
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="open_access", subject="clients"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="open_access", subject="clients"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="open_access", subject="clients"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="QuorateAuthenticationDisabled", severity="warning", cluster="a"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateAuthenticationDisabled, eval_time: 14m, exp_alerts: []}

  - name: a failing audit log
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="audit_failing", subject="audit"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="audit_failing", subject="audit"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateAuditFailing", severity="warning", cluster="a", instance="a1"}', value: 1}

  - name: a wrong clock
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="clock_differs", subject="n1"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="clock_differs", subject="n1"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="clock_differs", subject="n1"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="QuorateClockSkew", severity="warning", cluster="a", name="clock_differs", subject="n1"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateClockSkew, eval_time: 9m, exp_alerts: []}

  - name: an alarm of a newer version
    interval: 30s
    input_series:
      - {series: 'quorate_alarm{cluster="a", instance="a1", name="from_the_future", subject="x"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="a", instance="a2", name="from_the_future", subject="x"}', values: 1x40}
      - {series: 'quorate_alarm{cluster="b", instance="b1", name="from_the_future", subject="x"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateUnknownAlarm", severity="warning", cluster="a", name="from_the_future", subject="x"}', value: 1}
    alert_rule_test:
      - {alertname: QuorateUnknownAlarm, eval_time: 4m, exp_alerts: []}
