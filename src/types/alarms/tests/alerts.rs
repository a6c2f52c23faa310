//! The Prometheus alerts for the alarms, in the sections of docs/monitoring/alerts.yml.
//!
//! The name, labels and `for` of a released alert never change. A rule must come after the alerts that suppress it.

use super::rule::{Rule, current, firing, recent};
use crate::types::AlarmName::*;

const OUTAGE: &str = "cluster:quorate_outage:recent";

/// Each section by the name in its marker. The rules between the sections use metrics, and are written in the file.
pub(super) fn sections() -> Vec<(&'static str, Vec<Rule>)> {
    vec![
        ("leader", leader()),
        ("members", members()),
        ("storage", storage()),
        ("verification", verification()),
        ("backups", backups()),
        ("open_files", open_files()),
        ("slowdowns", slowdowns()),
        ("syncs", syncs()),
        ("security", security()),
    ]
}

/// Holds if at least as many targets are down as members are unreachable.
fn are_members_down() -> String {
    let down = r#"count by (cluster) (up{job=~".*quorate.*"} == 0)"#;
    format!("(\n  {down}\n  >= count by (cluster) ({})\n)", recent(&[MemberUnreachable]))
}

fn leader() -> Vec<Rule> {
    vec![
        Rule::new("QuorateQuorumLost", &[QuorumLost])
            .expr("max by (cluster) (instance:quorate_raft_has_leader:max) == 0")
            .line("unless on (cluster) cluster:quorate_raft_has_quorum:max == 1")
            .pending("1m")
            .summary("The cluster has lost its quorum.")
            .description(
                "{{ $labels.cluster }} rejects writes and linearizable reads, because no node reaches a majority of \
                 the voters.",
            ),
        Rule::new("QuorateNoLeader", &[NoLeader])
            .expr("max by (cluster) (instance:quorate_raft_has_leader:max) == 0")
            .line("and on (cluster) max_over_time(cluster:quorate_raft_has_quorum:max[1m]) == 1")
            .pending("2m")
            .summary("The cluster cannot elect a leader.")
            .description(
                "{{ $labels.cluster }} rejects writes and linearizable reads. Enough voters respond, but no election \
                 succeeds.",
            )
            .comment("It looks back a minute, so that a quorum that comes and goes is reported too."),
    ]
}

fn members() -> Vec<Rule> {
    vec![
        Rule::new("QuorateMemberUnreachable", &[MemberUnreachable])
            .unless("cluster", &are_members_down())
            .unless("cluster", OUTAGE)
            .pending("4m")
            .summary("The leader cannot reach a member.")
            .description("{{ $labels.subject }} of {{ $labels.cluster }} does not respond on its peer port.")
            .runbook("A member is partitioned")
            .comment("Members have names and targets have addresses, so only their numbers can be compared."),
    ]
}

fn storage() -> Vec<Rule> {
    vec![
        Rule::new("QuorateLogMissing", &[LogMissing])
            .current_by("cluster")
            .pending("30s")
            .summary("The log files of a running node were deleted or moved.")
            .description(
                r#"A node of {{ $labels.cluster }} loses its data when it stops. "quorate alarms" names the node."#,
            ),
        Rule::new("QuorateDiskStalled", &[DiskStalled])
            .current_by("cluster")
            .pending("30s")
            .summary("A log disk hangs.")
            .description(
                "A write or fsync of a log in {{ $labels.cluster }} does not end. \"quorate alarms\" names the node.",
            ),
        Rule::new("QuorateDiskSlowerThanUsual", &[DiskSlow])
            .current_by("cluster, instance")
            .unless("cluster, instance", &firing("QuorateDiskSlow"))
            .unless("cluster", &firing("QuorateDiskVerySlow"))
            .pending("10m")
            .summary("A log disk is much slower than it used to be.")
            .description(
                "Fsyncs on {{ $labels.instance }} of {{ $labels.cluster }} take much longer than their baseline.",
            ),
        Rule::new("QuorateDiskNearlyFull", &[DiskNearlyFull])
            .by("cluster")
            .pending("1m")
            .summary("A data disk is nearly full.")
            .description("Writes that add data may be rejected. In {{ $labels.cluster }}, the disk is nearly full on:")
            .with_instances(),
        Rule::new("QuorateDiskLow", &[DiskLow])
            .current_by("cluster, instance")
            .pending("5m")
            .summary("A data disk has little free space.")
            .description("The disk of {{ $labels.instance }} of {{ $labels.cluster }} is filling up."),
        Rule::new("QuorateDiskFilling", &[DiskFilling])
            .current_by("cluster, instance")
            .unless("cluster, instance", &current(&[DiskLow, DiskNearlyFull]))
            .pending("10m")
            .summary("A data disk will be full within a day.")
            .description("The disk of {{ $labels.instance }} of {{ $labels.cluster }} fills steadily."),
        Rule::new("QuorateQuotaFull", &[QuotaFull])
            .pending("1m")
            .description("{{ $labels.cluster }} rejects writes that exceed the quota of {{ $labels.subject }}."),
        Rule::new("QuorateQuotaNearlyFull", &[QuotaNearlyFull])
            .pending("5m")
            .description("At least 80 % of the quota of {{ $labels.subject }} in {{ $labels.cluster }} is used."),
        Rule::new("QuorateHistoryAboveQuota", &[QuotaHistory])
            .pending("5m")
            .description("The history of {{ $labels.cluster }} is larger than the quota of its store."),
        Rule::new("QuorateQuotaFilling", &[QuotaFilling])
            .unless("cluster, subject", &recent(&[QuotaNearlyFull, QuotaFull]))
            .pending("10m")
            .summary("A quota will be full within a day.")
            .description("The data under {{ $labels.subject }} in {{ $labels.cluster }} grows steadily."),
        Rule::new("QuorateMemberLostEntries", &[MemberForgot])
            .summary("A member lost log entries that it had acknowledged.")
            .description(
                "The disk of {{ $labels.subject }} of {{ $labels.cluster }} lost flushed data, or was rolled back.",
            ),
        Rule::new("QuorateOtherCluster", &[OtherCluster])
            .current_by("cluster")
            .pending("2m")
            .summary("Another cluster uses a member's address, so clients may see two different stores.")
            .description(r#"Run "quorate doctor" with all endpoints of {{ $labels.cluster }}."#),
        Rule::new("QuorateWitnessEngaged", &[WitnessEngaged])
            .pending("5m")
            .summary("New writes may be in one site only.")
            .description("One site of {{ $labels.cluster }} serves alone, and there is no failover to the other."),
        Rule::new("QuorateWitnessUnreachable", &[WitnessUnreachable])
            .pending("5m")
            .summary("A voter can't use the witness.")
            .description("{{ $labels.cluster }} may not survive the loss of a site."),
    ]
}

fn verification() -> Vec<Rule> {
    vec![
        Rule::new("QuorateReplicasDiffer", &[ReplicaMismatch])
            .by("cluster")
            .unless("cluster", &recent(&[ReplicaQuarantined]))
            .pending("3m")
            .summary("Replicas differ, and are not being repaired.")
            .description("Members of {{ $labels.cluster }} may return different data. Run 'quorate verify --status'.")
            .comment("The other members report a mismatch while one is quarantined."),
        Rule::new("QuorateReplicaQuarantined", &[ReplicaQuarantined])
            .by("cluster")
            .pending("10m")
            .summary("A quarantined replica has not been repaired in 10 minutes.")
            .description("A member of {{ $labels.cluster }} serves no requests. Run 'quorate verify --status'."),
        Rule::new("QuorateReplicaRepaired", &[ReplicaRepaired])
            .summary("A replica differed from the others, and was repaired.")
            .description(
                "Check the machine of {{ $labels.subject }} of {{ $labels.cluster }}, then remove its diverged/ \
                 directory.",
            ),
        Rule::new("QuorateValueLost", &[ValueLost])
            .by("cluster")
            .pending("1m")
            .summary("No reachable member has an intact copy of a value.")
            .description("Requests to {{ $labels.cluster }} that need it fail. 'quorate alarms' names the key."),
        Rule::new("QuorateScrubFoundCorruption", &[ScrubCorruptFile])
            .current_by("cluster, instance, subject")
            .description(
                "{{ $labels.instance }} of {{ $labels.cluster }} has a corrupt file in {{ $labels.subject }}/.",
            ),
    ]
}

fn backups() -> Vec<Rule> {
    vec![
        Rule::new("QuorateBackupBroken", &[BackupBroken])
            .pending("1m")
            .summary("Archiving has stopped, because the archive cannot be continued.")
            .description(
                "The backup target {{ $labels.subject }} of {{ $labels.cluster }} has a bad manifest, or newer data \
                 than the cluster.",
            ),
        Rule::new("QuorateBackupLate", &[BackupBehind])
            .unless("cluster, subject", &firing("QuorateBackupBroken"))
            .unless("cluster", OUTAGE)
            .pending("2m")
            .summary("Writes are not being archived.")
            .description(
                "Recent writes to {{ $labels.cluster }} are not in the backup target {{ $labels.subject }}. They would \
                 be lost if all nodes were lost now.",
            )
            .comment(
                "The alarm allows for the target's flush interval. A fixed limit on quorate_backup_rpo_seconds would \
                 not.",
            ),
        Rule::new("QuorateBackupFailing", &[BackupFailing])
            .unless("cluster, subject", &firing("QuorateBackupBroken|QuorateBackupLate"))
            .pending("10m")
            .summary("A node cannot use a backup target.")
            .description(
                "Requests to the backup target {{ $labels.subject }} fail on at least one node of {{ $labels.cluster \
                 }}.",
            ),
        Rule::new("QuorateBackupIncomplete", &[BackupDamaged, BackupGap, BackupLost])
            .by("cluster, subject")
            .unless("cluster, subject", &firing("QuorateBackupBroken"))
            .pending("2m")
            .summary("Some points in an archive cannot be restored.")
            .description(
                "The archive in the backup target {{ $labels.subject }} of {{ $labels.cluster }} has a gap, has lost \
                 objects, or failed its verification.",
            ),
        Rule::new("QuorateBackupMisconfigured", &[BackupMismatch, BackupSuspended, BackupUnreadable])
            .pending("10m")
            .summary("Some nodes do not archive to a backup target.")
            .description(
                "The backup target {{ $labels.subject }} of {{ $labels.cluster }} has the alarm {{ $labels.name }}.",
            ),
        Rule::new("QuorateBackupPlaintext", &[BackupPlaintext])
            .pending("5m")
            .summary("A node has no recipients for a backup target.")
            .description(
                "A node of {{ $labels.cluster }} does not archive to {{ $labels.subject }}, or archives in plaintext.",
            ),
        Rule::new("QuorateBackupUntested", &[BackupDrillFailing, BackupUndrilled, BackupUnverified])
            .by("cluster, subject")
            .pending("10m")
            .summary("A verification or a restore drill is overdue.")
            .description(
                "It is not known whether the backup target {{ $labels.subject }} of {{ $labels.cluster }} restores.",
            ),
        Rule::new("QuorateBackupUnpruned", &[BackupUnpruned])
            .pending("10m")
            .summary("Obsolete backup objects are not being deleted.")
            .description("The backup target {{ $labels.subject }} of {{ $labels.cluster }} keeps growing."),
    ]
}

fn open_files() -> Vec<Rule> {
    vec![
        Rule::new("QuorateOpenFilesLow", &[OpenFilesLow])
            .by("cluster")
            .pending("1m")
            .summary("A node refuses clients for lack of file descriptors.")
            .description("Raise the limit of open files in {{ $labels.cluster }} on:")
            .with_instances(),
    ]
}

fn slowdowns() -> Vec<Rule> {
    vec![
        Rule::new("QuorateRoundTripsSlowerThanUsual", &[MemberLinkSlow])
            .by("cluster")
            .unless("cluster", &firing("QuorateRoundTripsSlow"))
            .pending("10m")
            .summary("The network between members is much slower than it used to be.")
            .description("Round trips between members of {{ $labels.cluster }} take much longer than their baseline.")
            .comment("Both ends of a link raise the alarm, so it is counted once for the cluster."),
        Rule::new("QuorateMemberLagGrowing", &[MemberLagGrowing])
            .unless("cluster, subject", &recent(&[MemberUnreachable]))
            .unless("cluster", "cluster:quorate_slow_disk:recent")
            .pending("10m")
            .summary("A member falls further and further behind.")
            .description("The lag of {{ $labels.subject }} of {{ $labels.cluster }} keeps growing."),
    ]
}

fn syncs() -> Vec<Rule> {
    vec![
        Rule::new("QuorateSyncStuck", &[SyncStuck])
            .pending("5m")
            .summary("A mirror or feed makes no progress.")
            .description(
                "The sync {{ $labels.subject }} of {{ $labels.cluster }} is stuck. 'quorate sync list' shows why.",
            ),
        Rule::new("QuorateSyncPaused", &[SyncPaused])
            .pending("15m")
            .description("The sync {{ $labels.subject }} of {{ $labels.cluster }} has been paused for 15 minutes."),
        Rule::new("QuorateSyncFilesMissing", &[SyncFilesMissing])
            .unless("cluster, subject", &firing("QuorateSyncStuck"))
            .pending("10m")
            .description(
                "The sync {{ $labels.subject }} of {{ $labels.cluster }} would stop if that node became leader.",
            ),
        Rule::new("QuorateSwitchoverFailed", &[SyncSwitchFailed])
            .description("The mirror {{ $labels.subject }} of {{ $labels.cluster }} still follows its source."),
        Rule::new("QuorateSyncUnconfirmed", &[SyncUnconfirmed])
            .description("The source of the mirror {{ $labels.subject }} of {{ $labels.cluster }} may be corrupt."),
    ]
}

fn security() -> Vec<Rule> {
    vec![
        Rule::new("QuorateCertificateExpiring", &[CertificateExpiring])
            .unless("cluster", &firing("QuorateCertificateExpiryImminent"))
            .pending("5m")
            .summary("A certificate expires within two weeks.")
            .description("Replace the {{ $labels.subject }} certificate of {{ $labels.cluster }}."),
        Rule::new("QuorateCertificateRejected", &[CertificateRejected])
            .current_by("cluster")
            .pending("2m")
            .summary("A member's certificate is rejected, so a restart would cut a member off.")
            .description(r#"Run "quorate doctor" against {{ $labels.cluster }} to see which certificate."#),
        Rule::new("QuorateSecuritySettingsDiffer", &[SecurityDiffers]).by("cluster").pending("30m").description(
            r#"Run "quorate doctor" against {{ $labels.cluster }} to see which member lacks which setting."#,
        ),
        Rule::new("QuorateEncryptionKeyUnavailable", &[EncryptionKeyUnavailable])
            .expr("count by (cluster) (quorate_encryption_key_available == 0)")
            .pending("5m")
            .summary("A node cannot read its encryption key.")
            .description("{{ $value }} node(s) of {{ $labels.cluster }} would fail to start. Do not restart them."),
        Rule::new("QuorateAuthenticationDisabled", &[OpenAccess])
            .by("cluster")
            .pending("15m")
            .description("Any client that reaches {{ $labels.cluster }} can read and change everything."),
        Rule::new("QuorateAuditFailing", &[AuditFailing])
            .current_by("cluster, instance")
            .unless("cluster, instance", &current(&[DiskNearlyFull]))
            .pending("5m")
            .description("{{ $labels.instance }} of {{ $labels.cluster }} serves requests without recording them."),
        Rule::new("QuorateClockSkew", &[ClockDiffers])
            .pending("10m")
            .summary("A member's clock is wrong.")
            .description(
                "The clock of {{ $labels.subject }} of {{ $labels.cluster }} is more than a second from the others.",
            ),
    ]
}
