# Prometheus rules for Quorate. docs/operate/monitoring.md explains how to install them; alerts.test.yml has their unit tests.
#
# The rules need targets with a `cluster` label, in a job whose name contains "quorate", scraped at least every 30 s.
#
# One fault pages once:
# - A critical alert has no `instance` label, so it fires once however many nodes have the fault.
# - An alert for a symptom ends with `unless` and the alerts for its causes. The symptom's `for` must be the longer one.
#
# The rules for alarms are generated from src/types/alarms/, each section from "made from the code" to "end".
# In the repository, change them there, and run: UPDATE_DOCS=1 cargo test --lib generated_docs_are_current
groups:
  - name: quorate-availability
    interval: 15s
    rules:
      # The leader raises many alarms. The extra 45 s keep their alerts active during a failover.
      - record: cluster:quorate_alarm:active
        expr: group by (cluster, name, subject) (max_over_time(quorate_alarm[45s]))
      # A node has no Raft metrics while it bootstraps or joins, and it can be stuck there.
      - record: instance:quorate_raft_has_leader:max
        expr: max by (cluster, instance) (quorate_raft_has_leader or 0 * quorate_build_info)
      - record: cluster:quorate_raft_has_quorum:max
        expr: max by (cluster) (quorate_raft_has_quorum)
      - record: cluster:quorate_raft_term:max
        expr: max by (cluster) (quorate_raft_term)

      - alert: QuorateClusterDown
        expr: max by (cluster) (up{job=~".*quorate.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of the cluster can be scraped.
          description: All nodes of {{ $labels.cluster }} are down, unreachable, or reject the credentials of Prometheus.
          runbook_url: docs/runbooks.md#prometheus-cannot-scrape-the-cluster

      # made from the code: leader
      - alert: QuorateQuorumLost
        expr: |
          max by (cluster) (instance:quorate_raft_has_leader:max) == 0
          unless on (cluster) cluster:quorate_raft_has_quorum:max == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has lost its quorum.
          description: >-
            {{ $labels.cluster }} rejects writes and linearizable reads, because no node reaches a majority of the
            voters.
          runbook_url: docs/runbooks.md#no-quorum-no-leader

      # It looks back a minute, so that a quorum that comes and goes is reported too.
      - alert: QuorateNoLeader
        expr: |
          max by (cluster) (instance:quorate_raft_has_leader:max) == 0
          and on (cluster) max_over_time(cluster:quorate_raft_has_quorum:max[1m]) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The cluster cannot elect a leader.
          description: >-
            {{ $labels.cluster }} rejects writes and linearizable reads. Enough voters respond, but no election
            succeeds.
          runbook_url: docs/runbooks.md#no-quorum-no-leader
      # end

      # It lasts as long as an outage shows in the rates of other rules.
      - record: cluster:quorate_outage:recent
        expr: |
          group by (cluster) (max_over_time(
            ALERTS{alertname=~"QuorateClusterDown|QuorateQuorumLost|QuorateNoLeader", alertstate="firing"}[5m]
          ))

      - alert: QuorateMemberDown
        expr: |
          max by (cluster, instance) (up{job=~".*quorate.*"}) == 0
          unless on (cluster) cluster:quorate_outage:recent
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node cannot be scraped.
          description: '{{ $labels.instance }} of {{ $labels.cluster }} is down, or Prometheus cannot reach it.'
          runbook_url: docs/runbooks.md#a-node-is-down

      # made from the code: members
      # Members have names and targets have addresses, so only their numbers can be compared.
      - alert: QuorateMemberUnreachable
        expr: |
          cluster:quorate_alarm:active{name="member_unreachable"}
          unless on (cluster) (
            count by (cluster) (up{job=~".*quorate.*"} == 0)
            >= count by (cluster) (cluster:quorate_alarm:active{name="member_unreachable"})
          )
          unless on (cluster) cluster:quorate_outage:recent
        for: 4m
        labels: {severity: warning}
        annotations:
          summary: The leader cannot reach a member.
          description: >-
            {{ $labels.subject }} of {{ $labels.cluster }} does not respond on its peer port.
          runbook_url: docs/runbooks.md#a-member-is-partitioned
      # end

      - alert: QuorateMemberWithoutLeader
        expr: |
          instance:quorate_raft_has_leader:max == 0
          unless on (cluster) cluster:quorate_alarm:active{name="member_unreachable"}
          unless on (cluster) cluster:quorate_outage:recent
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node has no leader, although the cluster has one.
          description: '{{ $labels.instance }} of {{ $labels.cluster }} rejects writes and linearizable reads.'
          runbook_url: docs/runbooks.md#a-member-is-partitioned

      - alert: QuorateFrequentElections
        expr: |
          changes(cluster:quorate_raft_term:max[15m]) >= 4
          unless on (cluster) max_over_time(cluster:quorate_outage:recent[10m])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader changes often.
          description: '{{ $labels.cluster }} had at least {{ $value }} elections in 15 minutes.'
          runbook_url: docs/runbooks.md#the-leader-changes-often

      - alert: QuorateTargetsMissing
        expr: |
          group by (cluster) (max_over_time(up{job=~".*quorate.*"}[1h]))
          unless on (cluster) up{job=~".*quorate.*"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A cluster is no longer monitored.
          description: Prometheus had targets for {{ $labels.cluster }} within the last hour, and has none now.
          runbook_url: docs/runbooks.md#prometheus-cannot-scrape-the-cluster

      - alert: QuorateScrapeMisconfigured
        expr: group by (job) (quorate_raft_term{cluster=""} or quorate_raft_term{job!~".*quorate.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The alert rules cannot work with this scrape job.
          description: The job {{ $labels.job }} needs "quorate" in its name, and a cluster label on every target.
          runbook_url: docs/runbooks.md#prometheus-cannot-scrape-the-cluster

  - name: quorate-storage
    interval: 15s
    rules:
      - record: instance:quorate_raft_log_flush_seconds:p99
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(quorate_raft_log_flush_seconds_bucket[2m])))

      - alert: QuorateDiskVerySlow
        expr: |
          max by (cluster) (instance:quorate_raft_log_flush_seconds:p99 > 1)
          unless on (cluster) cluster:quorate_outage:recent
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: A log disk takes more than a second to fsync.
          description: >-
            The 99th percentile of log flushes in {{ $labels.cluster }} is above 1 s on:
            {{- range printf "instance:quorate_raft_log_flush_seconds:p99{cluster=%q} > 1" $labels.cluster
            | query | sortByLabel "instance" }} {{ .Labels.instance }}{{ end }}
          runbook_url: docs/runbooks.md#a-disk-is-slow

      - alert: QuorateDiskSlow
        expr: |
          instance:quorate_raft_log_flush_seconds:p99 > 0.5
          unless on (cluster) ALERTS{alertname="QuorateDiskVerySlow", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A log disk is slow.
          description: >-
            The 99th percentile of log flushes on {{ $labels.instance }} of {{ $labels.cluster }} is
            {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks.md#a-disk-is-slow

      - record: cluster:quorate_slow_disk:recent
        expr: |
          group by (cluster) (max_over_time(
            ALERTS{alertname=~"QuorateDiskVerySlow|QuorateDiskSlow", alertstate="firing"}[5m]
          ))

      - alert: QuorateApplySlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(quorate_apply_seconds_bucket[5m]))) > 0.25
          unless on (cluster) cluster:quorate_slow_disk:recent
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A node applies writes slowly.
          description: >-
            The 99th percentile of applies on {{ $labels.instance }} of {{ $labels.cluster }} is
            {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks.md#a-member-lags

      # made from the code: storage
      - alert: QuorateLogMissing
        expr: group by (cluster) (quorate_alarm{name="log_missing"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The log files of a running node were deleted or moved.
          description: A node of {{ $labels.cluster }} loses its data when it stops. "quorate alarms" names the node.
          runbook_url: docs/runbooks.md#log-files-are-missing

      - alert: QuorateDiskStalled
        expr: group by (cluster) (quorate_alarm{name="disk_stalled"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: A log disk hangs.
          description: >-
            A write or fsync of a log in {{ $labels.cluster }} does not end. "quorate alarms" names the node.
          runbook_url: docs/runbooks.md#a-disk-is-slow

      - alert: QuorateDiskSlowerThanUsual
        expr: |
          group by (cluster, instance) (quorate_alarm{name="disk_slow"})
          unless on (cluster, instance) ALERTS{alertname="QuorateDiskSlow", alertstate="firing"}
          unless on (cluster) ALERTS{alertname="QuorateDiskVerySlow", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A log disk is much slower than it used to be.
          description: Fsyncs on {{ $labels.instance }} of {{ $labels.cluster }} take much longer than their baseline.
          runbook_url: docs/runbooks.md#a-disk-is-slow

      - alert: QuorateDiskNearlyFull
        expr: group by (cluster) (cluster:quorate_alarm:active{name="disk_nearly_full"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A data disk is nearly full.
          description: >-
            Writes that add data may be rejected. In {{ $labels.cluster }}, the disk is nearly full on: {{- range
            printf "quorate_alarm{cluster=%q, name='disk_nearly_full'}" $labels.cluster | query | sortByLabel
            "instance" }} {{ .Labels.instance }}{{ end }}
          runbook_url: docs/runbooks.md#the-disk-is-full

      - alert: QuorateDiskLow
        expr: group by (cluster, instance) (quorate_alarm{name="disk_low"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A data disk has little free space.
          description: The disk of {{ $labels.instance }} of {{ $labels.cluster }} is filling up.
          runbook_url: docs/runbooks.md#the-disk-is-full

      - alert: QuorateDiskFilling
        expr: |
          group by (cluster, instance) (quorate_alarm{name="disk_filling"})
          unless on (cluster, instance) quorate_alarm{name=~"disk_low|disk_nearly_full"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A data disk will be full within a day.
          description: The disk of {{ $labels.instance }} of {{ $labels.cluster }} fills steadily.
          runbook_url: docs/runbooks.md#a-disk-or-a-quota-is-filling-up

      - alert: QuorateQuotaFull
        expr: cluster:quorate_alarm:active{name="quota_full"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A quota is full.
          description: >-
            {{ $labels.cluster }} rejects writes that exceed the quota of {{ $labels.subject }}.
          runbook_url: docs/runbooks.md#a-quota-is-full

      - alert: QuorateQuotaNearlyFull
        expr: cluster:quorate_alarm:active{name="quota_nearly_full"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A quota is nearly full.
          description: At least 80 % of the quota of {{ $labels.subject }} in {{ $labels.cluster }} is used.
          runbook_url: docs/runbooks.md#a-quota-is-full

      - alert: QuorateHistoryAboveQuota
        expr: cluster:quorate_alarm:active{name="quota_history"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The history needs compaction.
          description: The history of {{ $labels.cluster }} is larger than the quota of its store.
          runbook_url: docs/runbooks.md#the-history-exceeds-the-quota

      - alert: QuorateQuotaFilling
        expr: |
          cluster:quorate_alarm:active{name="quota_filling"}
          unless on (cluster, subject) cluster:quorate_alarm:active{name=~"quota_nearly_full|quota_full"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A quota will be full within a day.
          description: The data under {{ $labels.subject }} in {{ $labels.cluster }} grows steadily.
          runbook_url: docs/runbooks.md#a-disk-or-a-quota-is-filling-up

      - alert: QuorateMemberLostEntries
        expr: cluster:quorate_alarm:active{name="member_forgot"}
        labels: {severity: warning}
        annotations:
          summary: A member lost log entries that it had acknowledged.
          description: >-
            The disk of {{ $labels.subject }} of {{ $labels.cluster }} lost flushed data, or was rolled back.
          runbook_url: docs/runbooks.md#a-member-lost-acknowledged-entries

      - alert: QuorateOtherCluster
        expr: group by (cluster) (quorate_alarm{name="other_cluster"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Another cluster uses a member's address, so clients may see two different stores.
          description: Run "quorate doctor" with all endpoints of {{ $labels.cluster }}.
          runbook_url: docs/runbooks.md#two-clusters-share-addresses

      - alert: QuorateWitnessEngaged
        expr: cluster:quorate_alarm:active{name="witness_engaged"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: New writes may be in one site only.
          description: One site of {{ $labels.cluster }} serves alone, and there is no failover to the other.
          runbook_url: docs/runbooks.md#the-witness-is-engaged

      - alert: QuorateWitnessUnreachable
        expr: cluster:quorate_alarm:active{name="witness_unreachable"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A voter can't use the witness.
          description: >-
            {{ $labels.cluster }} may not survive the loss of a site.
          runbook_url: docs/runbooks.md#the-witness-is-unreachable
      # end

      - alert: QuorateDataQuarantined
        expr: max by (cluster, instance) (quorate_node_damaged_folders) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node has quarantined corrupt data.
          description: >-
            Check the disk of {{ $labels.instance }} of {{ $labels.cluster }}, then remove its damaged-* directories.
          runbook_url: docs/runbooks.md#a-node-has-lost-its-data

  - name: quorate-verification
    interval: 15s
    rules:
      # made from the code: verification
      # The other members report a mismatch while one is quarantined.
      - alert: QuorateReplicasDiffer
        expr: |
          group by (cluster) (cluster:quorate_alarm:active{name="replica_mismatch"})
          unless on (cluster) cluster:quorate_alarm:active{name="replica_quarantined"}
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Replicas differ, and are not being repaired.
          description: Members of {{ $labels.cluster }} may return different data. Run 'quorate verify --status'.
          runbook_url: docs/runbooks.md#replicas-differ

      - alert: QuorateReplicaQuarantined
        expr: group by (cluster) (cluster:quorate_alarm:active{name="replica_quarantined"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A quarantined replica has not been repaired in 10 minutes.
          description: A member of {{ $labels.cluster }} serves no requests. Run 'quorate verify --status'.
          runbook_url: docs/runbooks.md#a-replica-is-quarantined

      - alert: QuorateReplicaRepaired
        expr: cluster:quorate_alarm:active{name="replica_repaired"}
        labels: {severity: warning}
        annotations:
          summary: A replica differed from the others, and was repaired.
          description: >-
            Check the machine of {{ $labels.subject }} of {{ $labels.cluster }}, then remove its diverged/ directory.
          runbook_url: docs/runbooks.md#a-replica-is-quarantined

      - alert: QuorateValueLost
        expr: group by (cluster) (cluster:quorate_alarm:active{name="value_lost"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No reachable member has an intact copy of a value.
          description: Requests to {{ $labels.cluster }} that need it fail. 'quorate alarms' names the key.
          runbook_url: docs/runbooks.md#a-value-is-lost

      - alert: QuorateScrubFoundCorruption
        expr: group by (cluster, instance, subject) (quorate_alarm{name="scrub_corrupt_file"})
        labels: {severity: warning}
        annotations:
          summary: The scrub found a corrupt file.
          description: >-
            {{ $labels.instance }} of {{ $labels.cluster }} has a corrupt file in {{ $labels.subject }}/.
          runbook_url: docs/runbooks.md#the-scrub-found-a-corrupt-file
      # end

  - name: quorate-backups
    interval: 15s
    rules:
      # made from the code: backups
      - alert: QuorateBackupBroken
        expr: cluster:quorate_alarm:active{name="backup_broken"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Archiving has stopped, because the archive cannot be continued.
          description: >-
            The backup target {{ $labels.subject }} of {{ $labels.cluster }} has a bad manifest, or newer data than
            the cluster.
          runbook_url: docs/runbooks.md#an-archive-is-corrupt-or-incomplete

      # The alarm allows for the target's flush interval. A fixed limit on quorate_backup_rpo_seconds would not.
      - alert: QuorateBackupLate
        expr: |
          cluster:quorate_alarm:active{name="backup_behind"}
          unless on (cluster, subject) ALERTS{alertname="QuorateBackupBroken", alertstate="firing"}
          unless on (cluster) cluster:quorate_outage:recent
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Writes are not being archived.
          description: >-
            Recent writes to {{ $labels.cluster }} are not in the backup target {{ $labels.subject }}. They would be
            lost if all nodes were lost now.
          runbook_url: docs/runbooks.md#backups-are-late-or-failing

      - alert: QuorateBackupFailing
        expr: |
          cluster:quorate_alarm:active{name="backup_failing"}
          unless on (cluster, subject) ALERTS{alertname=~"QuorateBackupBroken|QuorateBackupLate", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node cannot use a backup target.
          description: >-
            Requests to the backup target {{ $labels.subject }} fail on at least one node of {{ $labels.cluster }}.
          runbook_url: docs/runbooks.md#backups-are-late-or-failing

      - alert: QuorateBackupIncomplete
        expr: |
          group by (cluster, subject) (cluster:quorate_alarm:active{name=~"backup_damaged|backup_gap|backup_lost"})
          unless on (cluster, subject) ALERTS{alertname="QuorateBackupBroken", alertstate="firing"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Some points in an archive cannot be restored.
          description: >-
            The archive in the backup target {{ $labels.subject }} of {{ $labels.cluster }} has a gap, has lost
            objects, or failed its verification.
          runbook_url: docs/runbooks.md#an-archive-is-corrupt-or-incomplete

      - alert: QuorateBackupMisconfigured
        expr: cluster:quorate_alarm:active{name=~"backup_mismatch|backup_suspended|backup_unreadable"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Some nodes do not archive to a backup target.
          description: >-
            The backup target {{ $labels.subject }} of {{ $labels.cluster }} has the alarm {{ $labels.name }}.
          runbook_url: docs/runbooks.md#a-backup-target-is-not-used

      - alert: QuorateBackupPlaintext
        expr: cluster:quorate_alarm:active{name="backup_plaintext"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node has no recipients for a backup target.
          description: >-
            A node of {{ $labels.cluster }} does not archive to {{ $labels.subject }}, or archives in plaintext.
          runbook_url: docs/runbooks.md#a-backup-target-has-no-recipients

      - alert: QuorateBackupUntested
        expr: group by (cluster, subject) (cluster:quorate_alarm:active{name=~"backup_drill_failing|backup_undrilled|backup_unverified"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A verification or a restore drill is overdue.
          description: >-
            It is not known whether the backup target {{ $labels.subject }} of {{ $labels.cluster }} restores.
          runbook_url: docs/runbooks.md#backup-maintenance-is-overdue

      - alert: QuorateBackupUnpruned
        expr: cluster:quorate_alarm:active{name="backup_unpruned"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Obsolete backup objects are not being deleted.
          description: The backup target {{ $labels.subject }} of {{ $labels.cluster }} keeps growing.
          runbook_url: docs/runbooks.md#backup-maintenance-is-overdue
      # end

  - name: quorate-requests
    interval: 15s
    rules:
      # Probes are left out, because a node that is not ready fails them on purpose. So are streams, locks and elections
      # of etcd's API, whose error codes also report normal events.
      - record: cluster:quorate_requests:rate5m
        expr: |
          sum by (cluster) (
            rate(quorate_http_requests_total{route=~"/v1/.*"}[5m])
            or rate(quorate_grpc_requests_total{method=~"etcdserverpb.*", method!~".*/(Watch|LeaseKeepAlive|Snapshot)"}[5m])
          )
      - record: cluster:quorate_request_errors:rate5m
        expr: |
          sum by (cluster) (
            rate(quorate_http_requests_total{route=~"/v1/.*", status=~"500|503|504"}[5m])
            or rate(quorate_grpc_requests_total{
              method=~"etcdserverpb.*", method!~".*/(Watch|LeaseKeepAlive|Snapshot)",
              code=~"Unavailable|DeadlineExceeded|Unknown|Internal|DataLoss"
            }[5m])
          )

      # made from the code: open_files
      - alert: QuorateOpenFilesLow
        expr: group by (cluster) (cluster:quorate_alarm:active{name="open_files_low"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A node refuses clients for lack of file descriptors.
          description: >-
            Raise the limit of open files in {{ $labels.cluster }} on: {{- range printf "quorate_alarm{cluster=%q,
            name='open_files_low'}" $labels.cluster | query | sortByLabel "instance" }} {{ .Labels.instance }}{{ end
            }}
          runbook_url: docs/runbooks.md#a-node-runs-out-of-file-descriptors
      # end

      # Causes of failing requests that page by themselves. Off-site writes fail while a backup is late.
      - record: cluster:quorate_error_cause:recent
        expr: |
          group by (cluster) (
            cluster:quorate_outage:recent
            or max_over_time(cluster:quorate_alarm:active{name="replica_quarantined"}[5m])
            or max_over_time(ALERTS{
              alertname=~"QuorateDiskVerySlow|QuorateBackupBroken|QuorateBackupLate|QuorateOpenFilesLow", alertstate="firing"
            }[5m])
          )

      # A short burst stays in the rate for 5 minutes. The longer `for` keeps it from paging.
      - alert: QuorateRequestErrorsHigh
        expr: |
          (cluster:quorate_request_errors:rate5m > 0.02) / cluster:quorate_requests:rate5m > 0.05
          unless on (cluster) cluster:quorate_error_cause:recent
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of requests fail or have an unknown outcome.
          description: '{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} get a server error.'
          runbook_url: docs/runbooks.md#requests-fail

      - alert: QuorateRequestErrors
        expr: |
          (cluster:quorate_request_errors:rate5m > 0.02) / cluster:quorate_requests:rate5m > 0.01
          unless on (cluster) cluster:quorate_error_cause:recent
          unless on (cluster) cluster:quorate_slow_disk:recent
          unless on (cluster) ALERTS{alertname="QuorateRequestErrorsHigh", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1 % of requests fail or have an unknown outcome.
          description: '{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} get a server error.'
          runbook_url: docs/runbooks.md#requests-fail

      # Many successful reads can hide these from the error ratio. A Txn may be a read.
      - alert: QuorateWriteErrors
        expr: |
          sum by (cluster) (
            rate(quorate_http_requests_total{
              route=~"/v1/(kv|txn).*", method=~"PUT|POST|DELETE", status=~"500|503|504"
            }[5m])
            or rate(quorate_grpc_requests_total{
              method=~"etcdserverpb.KV/(Put|DeleteRange|Txn)", code=~"Unavailable|DeadlineExceeded|Unknown|Internal"
            }[5m])
          ) > 0.1
          unless on (cluster) cluster:quorate_error_cause:recent
          unless on (cluster) cluster:quorate_slow_disk:recent
          unless on (cluster) ALERTS{alertname=~"QuorateRequestErrors(High)?", alertstate="firing"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Writes keep failing or having an unknown outcome.
          description: '{{ $value | humanize }} writes per second to {{ $labels.cluster }} get a server error.'
          runbook_url: docs/runbooks.md#requests-fail

      # Rate limits and throttled sign-ins are aimed at one client, and do not mean overload.
      - alert: QuorateOverloaded
        expr: |
          sum by (cluster) (rate(quorate_http_requests_refused_total{reason!~"rate|sign_ins"}[5m]))
            / cluster:quorate_requests:rate5m > 0.01
          unless on (cluster) cluster:quorate_outage:recent
          unless on (cluster) cluster:quorate_slow_disk:recent
          unless on (cluster) ALERTS{alertname="QuorateOpenFilesLow", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1 % of requests are rejected for overload.
          description: '{{ $labels.cluster }} rejects {{ $value | humanizePercentage }} of its requests.'
          runbook_url: docs/runbooks.md#requests-are-refused-with-429

      # The gauge keeps its last value when a member stops responding.
      - record: cluster:quorate_peer_round_trip_seconds:max
        expr: |
          max by (cluster) (
            quorate_peer_round_trip_seconds and on (cluster, instance, peer) rate(quorate_peer_calls_total[2m]) > 0
          )

      # A cluster whose members are far apart by design has a higher --rtt. Older versions do not export that setting.
      - alert: QuorateRoundTripsSlow
        expr: |
          cluster:quorate_peer_round_trip_seconds:max > 0.15
          unless cluster:quorate_peer_round_trip_seconds:max <= 1.5 * max by (cluster) (quorate_peer_round_trip_limit_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The network between members is slow.
          description: Round trips between members of {{ $labels.cluster }} take up to {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks.md#the-network-between-members-is-slow

      # made from the code: slowdowns
      # Both ends of a link raise the alarm, so it is counted once for the cluster.
      - alert: QuorateRoundTripsSlowerThanUsual
        expr: |
          group by (cluster) (cluster:quorate_alarm:active{name="member_link_slow"})
          unless on (cluster) ALERTS{alertname="QuorateRoundTripsSlow", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The network between members is much slower than it used to be.
          description: Round trips between members of {{ $labels.cluster }} take much longer than their baseline.
          runbook_url: docs/runbooks.md#the-network-between-members-is-slow

      - alert: QuorateMemberLagGrowing
        expr: |
          cluster:quorate_alarm:active{name="member_lag_growing"}
          unless on (cluster, subject) cluster:quorate_alarm:active{name="member_unreachable"}
          unless on (cluster) cluster:quorate_slow_disk:recent
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member falls further and further behind.
          description: The lag of {{ $labels.subject }} of {{ $labels.cluster }} keeps growing.
          runbook_url: docs/runbooks.md#a-member-lags
      # end

      - alert: QuorateRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, le) (
            rate(quorate_http_request_duration_seconds_bucket{route=~"/v1/kv/.+|/v1/txn"}[5m])
            or rate(quorate_grpc_request_duration_seconds_bucket{method=~"etcdserverpb.KV/(Range|Put|DeleteRange|Txn)"}[5m])
          ))
          > on (cluster) (
            0.25 + 4 * max by (cluster) (quorate_peer_round_trip_limit_seconds)
            or 0.25 * group by (cluster) (quorate_raft_term)
          )
          unless on (cluster) cluster:quorate_outage:recent
          unless on (cluster) cluster:quorate_slow_disk:recent
          unless on (cluster) ALERTS{
            alertname=~"QuorateOverloaded|QuorateRoundTripsSlow|QuorateApplySlow|QuorateRequestErrors(High)?", alertstate="firing"
          }
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Requests are slow.
          description: The 99th percentile of key requests to {{ $labels.cluster }} is {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks.md#requests-are-slow

  - name: quorate-syncs
    interval: 15s
    rules:
      # made from the code: syncs
      - alert: QuorateSyncStuck
        expr: cluster:quorate_alarm:active{name="sync_stuck"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A mirror or feed makes no progress.
          description: >-
            The sync {{ $labels.subject }} of {{ $labels.cluster }} is stuck. 'quorate sync list' shows why.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

      - alert: QuorateSyncPaused
        expr: cluster:quorate_alarm:active{name="sync_paused"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A mirror or feed is paused.
          description: The sync {{ $labels.subject }} of {{ $labels.cluster }} has been paused for 15 minutes.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

      - alert: QuorateSyncFilesMissing
        expr: |
          cluster:quorate_alarm:active{name="sync_files_missing"}
          unless on (cluster, subject) ALERTS{alertname="QuorateSyncStuck", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node lacks the files of a mirror or feed.
          description: The sync {{ $labels.subject }} of {{ $labels.cluster }} would stop if that node became leader.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

      - alert: QuorateSwitchoverFailed
        expr: cluster:quorate_alarm:active{name="sync_switch_failed"}
        labels: {severity: warning}
        annotations:
          summary: A switchover was rolled back.
          description: The mirror {{ $labels.subject }} of {{ $labels.cluster }} still follows its source.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

      - alert: QuorateSyncUnconfirmed
        expr: cluster:quorate_alarm:active{name="sync_unconfirmed"}
        labels: {severity: warning}
        annotations:
          summary: A mirror has repaired keys without a confirmation.
          description: The source of the mirror {{ $labels.subject }} of {{ $labels.cluster }} may be corrupt.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention
      # end

      - alert: QuorateSyncLagging
        expr: |
          max by (cluster, subject) (label_replace(quorate_sync_behind_seconds, "subject", "$1", "sync", "(.*)")) > 300
          unless on (cluster, subject) cluster:quorate_alarm:active{name=~"sync_stuck|sync_paused"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A mirror or feed lags.
          description: The sync {{ $labels.subject }} of {{ $labels.cluster }} lags by {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

      # The gauge counts from 0 at each leader change, like a counter at a restart.
      - alert: QuorateFeedGap
        expr: sum by (cluster, subject) (label_replace(increase(quorate_sync_gaps[1h]), "subject", "$1", "sync", "(.*)")) > 0
        labels: {severity: warning}
        annotations:
          summary: A feed has lost changes.
          description: Changes were compacted before the feed {{ $labels.subject }} of {{ $labels.cluster }} delivered them.
          runbook_url: docs/runbooks.md#a-mirror-or-feed-needs-attention

  - name: quorate-security
    interval: 15s
    rules:
      # An expired certificate ends all scrapes. That pages as QuorateClusterDown.
      - alert: QuorateCertificateExpiryImminent
        expr: min by (cluster) (quorate_certificate_expires_timestamp_seconds) - time() < 2 * 86400
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A certificate expires within two days.
          description: A node or CA certificate of {{ $labels.cluster }} has {{ $value | humanizeDuration }} left.
          runbook_url: docs/runbooks.md#a-certificate-expires

      # made from the code: security
      - alert: QuorateCertificateExpiring
        expr: |
          cluster:quorate_alarm:active{name="certificate_expiring"}
          unless on (cluster) ALERTS{alertname="QuorateCertificateExpiryImminent", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within two weeks.
          description: Replace the {{ $labels.subject }} certificate of {{ $labels.cluster }}.
          runbook_url: docs/runbooks.md#a-certificate-expires

      - alert: QuorateCertificateRejected
        expr: group by (cluster) (quorate_alarm{name="certificate_rejected"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A member's certificate is rejected, so a restart would cut a member off.
          description: Run "quorate doctor" against {{ $labels.cluster }} to see which certificate.
          runbook_url: docs/runbooks.md#a-certificate-is-rejected

      - alert: QuorateSecuritySettingsDiffer
        expr: group by (cluster) (cluster:quorate_alarm:active{name="security_differs"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The members' security settings differ.
          description: Run "quorate doctor" against {{ $labels.cluster }} to see which member lacks which setting.
          runbook_url: docs/runbooks.md#security-settings-differ

      - alert: QuorateEncryptionKeyUnavailable
        expr: count by (cluster) (quorate_encryption_key_available == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node cannot read its encryption key.
          description: >-
            {{ $value }} node(s) of {{ $labels.cluster }} would fail to start. Do not restart them.
          runbook_url: docs/runbooks.md#the-encryption-key-is-unavailable

      - alert: QuorateAuthenticationDisabled
        expr: group by (cluster) (cluster:quorate_alarm:active{name="open_access"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Authentication is disabled.
          description: Any client that reaches {{ $labels.cluster }} can read and change everything.
          runbook_url: docs/runbooks.md#authentication-is-disabled

      - alert: QuorateAuditFailing
        expr: |
          group by (cluster, instance) (quorate_alarm{name="audit_failing"})
          unless on (cluster, instance) quorate_alarm{name="disk_nearly_full"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The audit log cannot be written.
          description: >-
            {{ $labels.instance }} of {{ $labels.cluster }} serves requests without recording them.
          runbook_url: docs/runbooks.md#the-audit-log-cannot-be-written

      - alert: QuorateClockSkew
        expr: cluster:quorate_alarm:active{name="clock_differs"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member's clock is wrong.
          description: >-
            The clock of {{ $labels.subject }} of {{ $labels.cluster }} is more than a second from the others.
          runbook_url: docs/runbooks.md#a-clock-is-wrong
      # end

  - name: quorate-other
    interval: 15s
    rules:
      # made from the code: unknown
      # For nodes that are newer than this file.
      - alert: QuorateUnknownAlarm
        expr: |
          cluster:quorate_alarm:active{
            name!~"quorum_lost|no_leader|member_unreachable|member_forgot|other_cluster|witness_engaged",
            name!~"witness_unreachable|replica_mismatch|replica_quarantined|replica_repaired|scrub_corrupt_file",
            name!~"value_lost|sync_stuck|sync_files_missing|sync_paused|sync_unconfirmed|sync_switch_failed",
            name!~"disk_low|disk_nearly_full|quota_history|quota_nearly_full|quota_full|disk_filling|quota_filling",
            name!~"log_missing|encryption_key_unavailable|disk_stalled|disk_slow|member_link_slow",
            name!~"member_lag_growing|open_files_low|open_access|security_differs|certificate_rejected",
            name!~"certificate_expiring|audit_failing|clock_differs|backup_failing|backup_behind|backup_gap",
            name!~"backup_lost|backup_broken|backup_mismatch|backup_suspended|backup_unreadable|backup_unverified",
            name!~"backup_undrilled|backup_damaged|backup_drill_failing|backup_unpruned|backup_plaintext"
          }
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An alarm is active that these rules do not know.
          description: >-
            {{ $labels.cluster }} has the alarm {{ $labels.name }} for {{ $labels.subject }}.
          runbook_url: docs/runbooks.md#an-alarm-has-no-alert-rule
      # end
