//! The table of all alarms. After a change, run `UPDATE_DOCS=1 cargo test --lib generated_docs_are_current`.
//!
//! Names are released, and never change. An alarm's doc comment is its description in docs/reference/alarms.md.

use super::{Audience, Severity};

macro_rules! alarms {
    ($($(#[doc = $description:literal])+ $variant:ident = $name:literal {
        severity: $severity:ident,
        audience: $audience:ident,
        title: $title:literal,
        runbook: $runbook:literal,
    })*) => {
        /// An alarm that this version knows. A newer member may report other names, so messages carry names as text.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum AlarmName {
            $($(#[doc = $description])+ $variant,)*
        }

        impl AlarmName {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in the API, the metrics and the log.
            pub(crate) const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub(crate) const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            pub(super) const fn audience(self) -> Audience {
                match self { $(Self::$variant => Audience::$audience,)* }
            }

            /// The problem as a short sentence, without a full stop.
            pub(crate) const fn title(self) -> &'static str {
                match self { $(Self::$variant => $title,)* }
            }

            /// A heading in docs/runbooks.md.
            pub(super) const fn runbook(self) -> &'static str {
                match self { $(Self::$variant => $runbook,)* }
            }

            /// When the alarm is raised.
            #[cfg(test)]
            pub(super) const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($description),+).trim_ascii_start(),)* }
            }
        }
    };
}

alarms! {
    /// There has been no leader for 6 s (longer with an `--rtt` above 50 ms), and too few voters respond to elect one.
    /// The alarm names the missing voters.
    QuorumLost = "quorum_lost" {
        severity: Critical,
        audience: Users,
        title: "The quorum is lost",
        runbook: "No quorum, no leader",
    }
    /// There has been no leader for that long, although enough voters respond.
    NoLeader = "no_leader" {
        severity: Critical,
        audience: Users,
        title: "There is no leader",
        runbook: "No quorum, no leader",
    }
    /// A member has not responded to the leader for a minute.
    MemberUnreachable = "member_unreachable" {
        severity: Warning,
        audience: Users,
        title: "A member is unreachable",
        runbook: "A node is down",
    }
    /// A member came back without entries that it had acknowledged. Its disk lost flushed data, or was reset to an
    /// earlier copy. The entries were sent again. The alarm stays until the member is removed or the reporting node
    /// restarts. A member also raises it if the witness's record shows that it was rolled back, or if the leader's
    /// entries conflict with its own; a restart does not end those forms.
    MemberForgot = "member_forgot" {
        severity: Warning,
        audience: Users,
        title: "A member lost acknowledged entries",
        runbook: "A member lost acknowledged entries",
    }
    /// Another cluster runs at the address of a configured member, or has called this node as its member in the last
    /// minute. A new cluster may then [serve no data](../runbooks.md#two-clusters-share-addresses).
    OtherCluster = "other_cluster" {
        severity: Critical,
        audience: Administrators,
        title: "Another cluster uses a member's address",
        runbook: "Two clusters share addresses",
    }
    /// The [witness](../operate/topology.md#a-bucket-as-the-witness) is engaged, so new writes may be in one site only.
    /// There is no failover to the other site.
    WitnessEngaged = "witness_engaged" {
        severity: Warning,
        audience: Users,
        title: "Writes may be in one site only",
        runbook: "The witness is engaged",
    }
    /// This voter has not been able to use the witness for 10 s. The store fails, refuses new objects or fails [another
    /// check](../operate/topology.md#what-the-members-check), or the witness is fenced.
    WitnessUnreachable = "witness_unreachable" {
        severity: Warning,
        audience: Administrators,
        title: "The witness is unreachable",
        runbook: "The witness is unreachable",
    }
    /// [Verification](../operate/verification.md) has found that replicas differ, or that this replica is corrupt, and
    /// this member still serves.
    ReplicaMismatch = "replica_mismatch" {
        severity: Critical,
        audience: Administrators,
        title: "Replicas differ",
        runbook: "Replicas differ",
    }
    /// This replica is corrupt, or a majority has outvoted it. The member serves nothing until it is refilled.
    ReplicaQuarantined = "replica_quarantined" {
        severity: Critical,
        audience: Administrators,
        title: "A replica is quarantined",
        runbook: "A replica is quarantined",
    }
    /// This replica was refilled. The alarm stays until you remove `diverged/` in the data directory.
    ReplicaRepaired = "replica_repaired" {
        severity: Warning,
        audience: Administrators,
        title: "A replica was repaired",
        runbook: "A replica is quarantined",
    }
    /// The last scrub found a corrupt file in `log` or `snapshots`, or `values` that were repaired.
    ScrubCorruptFile = "scrub_corrupt_file" {
        severity: Warning,
        audience: Administrators,
        title: "The scrub found a corrupt file",
        runbook: "The scrub found a corrupt file",
    }
    /// No reachable member has an intact copy of a corrupt value. Requests that need it fail. The alarm is also active
    /// if a copy has arrived, but can't be stored.
    ValueLost = "value_lost" {
        severity: Critical,
        audience: Administrators,
        title: "A value is lost",
        runbook: "A value is lost",
    }
    /// A [sync](../operate/syncs.md) makes no progress. `detail` says why. The leader raises it.
    SyncStuck = "sync_stuck" {
        severity: Warning,
        audience: Administrators,
        title: "A mirror or feed is stuck",
        runbook: "A mirror or feed needs attention",
    }
    /// This node cannot use a token, secret or certificate file of a [sync](../operate/syncs.md#creating-a-mirror). The
    /// sync would stop if the node became leader. Every node raises it for itself.
    SyncFilesMissing = "sync_files_missing" {
        severity: Warning,
        audience: Administrators,
        title: "A node lacks the files of a mirror or feed",
        runbook: "A mirror or feed needs attention",
    }
    /// A sync is paused, by `sync pause`, `recover` or `restore`, by a webhook that answered 410, or briefly by a
    /// switchover. The leader raises it.
    SyncPaused = "sync_paused" {
        severity: Warning,
        audience: Administrators,
        title: "A mirror or feed is paused",
        runbook: "A mirror or feed needs attention",
    }
    /// In the last hour, a comparison overwrote keys that neither a majority nor a scrub of the source has confirmed. A
    /// restart clears it.
    SyncUnconfirmed = "sync_unconfirmed" {
        severity: Warning,
        audience: Administrators,
        title: "A mirror has repaired keys without a confirmation",
        runbook: "A mirror or feed needs attention",
    }
    /// A [switchover](../operate/syncs.md#switchover) was rolled back in the last hour. `detail` says why. The node
    /// that rolled it back raises it.
    SyncSwitchFailed = "sync_switch_failed" {
        severity: Warning,
        audience: Administrators,
        title: "A switchover was rolled back",
        runbook: "A mirror or feed needs attention",
    }
    /// Less than 20 % of the file system of `--data-dir` is free, or less than 1.25 times the node's
    /// [reserve](../operate/disk.md#reserved-disk-space). It is also active while a catch-up would not fit. If parts of
    /// the directory are on other disks, the fullest one counts. Too few free inodes count as too little space.
    DiskLow = "disk_low" {
        severity: Warning,
        audience: Users,
        title: "Disk space is low",
        runbook: "The disk is full",
    }
    /// Less than 5 % of that file system is free, or less than the node's reserve. It is also active while the leader's
    /// snapshot or the node's own state does not fit. It replaces `disk_low`, and measures the space in the same way.
    DiskNearlyFull = "disk_nearly_full" {
        severity: Critical,
        audience: Users,
        title: "A disk is nearly full",
        runbook: "The disk is full",
    }
    /// The history that is not compacted exceeds [etcd's quota](limits.md#the-backend-quota-and-nospace). The leader
    /// raises it.
    QuotaHistory = "quota_history" {
        severity: Warning,
        audience: QuotaReaders,
        title: "The history needs compaction",
        runbook: "The history exceeds the quota",
    }
    /// 80 % of a [quota](../use/api.md#quotas) is used. The leader raises it.
    QuotaNearlyFull = "quota_nearly_full" {
        severity: Warning,
        audience: QuotaReaders,
        title: "A quota is nearly full",
        runbook: "A quota is full",
    }
    /// 99 % of a quota is used. The leader raises it instead of `quota_nearly_full`.
    QuotaFull = "quota_full" {
        severity: Critical,
        audience: QuotaReaders,
        title: "A quota is full",
        runbook: "A quota is full",
    }
    /// At least half of the disk is used, and [steady growth](../operate/warnings.md#early-warnings) fills it within a
    /// day.
    DiskFilling = "disk_filling" {
        severity: Warning,
        audience: Users,
        title: "A disk is filling up",
        runbook: "A disk or a quota is filling up",
    }
    /// At least half of a quota is used, and [steady growth](../operate/warnings.md#early-warnings) fills it within a
    /// day. The leader raises it.
    QuotaFilling = "quota_filling" {
        severity: Warning,
        audience: QuotaReaders,
        title: "A quota is filling up",
        runbook: "A disk or a quota is filling up",
    }
    /// A file of this node's log was deleted, moved or replaced while it runs. A sole voter then rejects writes.
    LogMissing = "log_missing" {
        severity: Critical,
        audience: Administrators,
        title: "Files of a running node were deleted or moved",
        runbook: "Log files are missing",
    }
    /// This node cannot reload its [encryption key](../operate/encryption.md), so its next start would fail.
    EncryptionKeyUnavailable = "encryption_key_unavailable" {
        severity: Warning,
        audience: Administrators,
        title: "A node could not decrypt its data again",
        runbook: "The encryption key is unavailable",
    }
    /// A write or fsync of this node's log or state store has not ended after 10 s. The subject is `log` or `state`.
    DiskStalled = "disk_stalled" {
        severity: Critical,
        audience: Users,
        title: "A disk hangs",
        runbook: "A disk is slow",
    }
    /// Fsyncs of this node's log have been [much slower than usual](../operate/warnings.md#early-warnings) for minutes.
    DiskSlow = "disk_slow" {
        severity: Warning,
        audience: Users,
        title: "A disk is much slower than usual",
        runbook: "A disk is slow",
    }
    /// Round trips from this node to a member have been [much slower than usual](../operate/warnings.md#early-warnings)
    /// for minutes.
    MemberLinkSlow = "member_link_slow" {
        severity: Warning,
        audience: Users,
        title: "A link is much slower than usual",
        runbook: "The network between members is slow",
    }
    /// A member has [fallen further behind](../operate/warnings.md#early-warnings) for five minutes. The leader raises
    /// it for replication, and the member for applying.
    MemberLagGrowing = "member_lag_growing" {
        severity: Warning,
        audience: Users,
        title: "A member is falling behind",
        runbook: "A member lags",
    }
    /// The log needs so many files that [no file descriptors are left for clients](../operate/sizing.md#open-files).
    OpenFilesLow = "open_files_low" {
        severity: Critical,
        audience: Users,
        title: "A node is running out of file descriptors",
        runbook: "A node runs out of file descriptors",
    }
    /// A background task of this node has panicked in the last hour. The node restarts the task after a pause. The
    /// subject names the task.
    TaskPanicked = "task_panicked" {
        severity: Warning,
        audience: Administrators,
        title: "A background task panicked",
        runbook: "A background task panicked",
    }
    /// Authentication is disabled, and the node has `--require-auth` or other machines can reach it. See [the
    /// runbook](../runbooks.md#authentication-is-disabled).
    OpenAccess = "open_access" {
        severity: Warning,
        audience: Users,
        title: "Authentication is disabled",
        runbook: "Authentication is disabled",
    }
    /// The members' [security settings](../operate/security.md#settings-that-members-compare) differ. For example, one
    /// has no encryption key.
    SecurityDiffers = "security_differs" {
        severity: Warning,
        audience: Administrators,
        title: "The members' security settings differ",
        runbook: "Security settings differ",
    }
    /// A new connection to a member fails because of a certificate, or this node's certificate files are invalid.
    CertificateRejected = "certificate_rejected" {
        severity: Warning,
        audience: Users,
        title: "A certificate is rejected",
        runbook: "A certificate is rejected",
    }
    /// The node's certificate, an intermediate or the root [expires within two
    /// weeks](../operate/tls.md#certificate-expiry), or has expired.
    CertificateExpiring = "certificate_expiring" {
        severity: Warning,
        audience: Users,
        title: "A certificate expires soon, or has expired",
        runbook: "A certificate expires",
    }
    /// The [audit log](../operate/audit-log.md) cannot be written. Check the disk.
    AuditFailing = "audit_failing" {
        severity: Warning,
        audience: Users,
        title: "The audit log cannot be written",
        runbook: "The audit log cannot be written",
    }
    /// A member's clock is more than a second away from the others. Leaders follow the majority of the clocks. With two
    /// members there is no majority, so both are named.
    ClockDiffers = "clock_differs" {
        severity: Warning,
        audience: Users,
        title: "A clock is wrong",
        runbook: "A clock is wrong",
    }
    /// This node's requests to an object store have failed for 3 s, or have had no response for a minute. Or a backup
    /// directory [is not the recorded one](../operate/backups.md#a-directory-as-the-target), as when it is not mounted.
    BackupFailing = "backup_failing" {
        severity: Warning,
        audience: Administrators,
        title: "Backups are failing",
        runbook: "Backups are late or failing",
    }
    /// Writes have not been archived for a minute, or for ten flush intervals if that is longer. The leader raises it.
    BackupBehind = "backup_behind" {
        severity: Critical,
        audience: Administrators,
        title: "Backups are late",
        runbook: "Backups are late or failing",
    }
    /// Part of the log was purged before it was archived. The alarm stays for a day.
    BackupGap = "backup_gap" {
        severity: Warning,
        audience: Administrators,
        title: "An archive has a gap",
        runbook: "An archive is corrupt or incomplete",
    }
    /// An archive was emptied, replaced or broken while in use. Or its newest full snapshot, or the log after it, is
    /// incomplete. The alarm stays for a day.
    BackupLost = "backup_lost" {
        severity: Warning,
        audience: Administrators,
        title: "An archive has lost data",
        runbook: "An archive is corrupt or incomplete",
    }
    /// A manifest is missing, corrupt or replaced, so nothing can be archived to that target. See [the
    /// runbook](../operate/recovery.md#the-chain-of-an-archive-is-broken). Or the cluster was [rolled back to an older
    /// copy](../runbooks.md#a-node-has-lost-its-data), and lacks archived writes.
    BackupBroken = "backup_broken" {
        severity: Critical,
        audience: Administrators,
        title: "The chain of an archive is broken",
        runbook: "An archive is corrupt or incomplete",
    }
    /// Nodes use the same target name for different stores. Or a declared target has the same name or store as another
    /// target.
    BackupMismatch = "backup_mismatch" {
        severity: Warning,
        audience: Administrators,
        title: "Backup targets conflict",
        runbook: "A backup target is not used",
    }
    /// The target was declared in the cluster that this one was restored from. No node archives to it.
    BackupSuspended = "backup_suspended" {
        severity: Warning,
        audience: Administrators,
        title: "A backup target is suspended",
        runbook: "A backup target is not used",
    }
    /// This node cannot use a declared target. A newer version declared it, the declaration is corrupt, or it needs a
    /// setting that this node's `backup_declare_allow` lacks.
    BackupUnreadable = "backup_unreadable" {
        severity: Warning,
        audience: Administrators,
        title: "A node cannot use a backup target",
        runbook: "A backup target is not used",
    }
    /// The archive has not been verified for three days, or for two periods of a less frequent schedule.
    BackupUnverified = "backup_unverified" {
        severity: Warning,
        audience: Administrators,
        title: "The verification of an archive is overdue",
        runbook: "Backup maintenance is overdue",
    }
    /// There has been no restore drill for eight days.
    BackupUndrilled = "backup_undrilled" {
        severity: Warning,
        audience: Administrators,
        title: "A restore drill is overdue",
        runbook: "Backup maintenance is overdue",
    }
    /// A verification or drill failed, and no verification of the same depth has passed since.
    BackupDamaged = "backup_damaged" {
        severity: Warning,
        audience: Administrators,
        title: "An archive failed its verification",
        runbook: "An archive is corrupt or incomplete",
    }
    /// A scheduled drill could not run: too little disk space, no private key, or an unreachable store.
    BackupDrillFailing = "backup_drill_failing" {
        severity: Warning,
        audience: Administrators,
        title: "A restore drill cannot run",
        runbook: "Backup maintenance is overdue",
    }
    /// Obsolete objects are not being deleted. The last pruning failed, or manifests that the nodes may not delete are
    /// piling up.
    BackupUnpruned = "backup_unpruned" {
        severity: Warning,
        audience: Administrators,
        title: "An archive is not being pruned",
        runbook: "Backup maintenance is overdue",
    }
    /// A target has neither `recipients` nor `plaintext = true`. So this node does not write to it, or is encrypted and
    /// continues a [plaintext archive](../operate/backups.md#plaintext-archives). Or this node encrypts the archive,
    /// and another member would add plaintext to it.
    BackupPlaintext = "backup_plaintext" {
        severity: Warning,
        audience: Administrators,
        title: "A backup target has no recipients",
        runbook: "A backup target has no recipients",
    }
}
