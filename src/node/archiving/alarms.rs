//! Detects the conditions for the backup alarms.
//!
//! Each condition is reported for as long as it holds, with the action to take. `node::alarms` raises and clears the
//! alarms; `status_exchange` and `api` report them.

use std::time::Duration;

use super::declared::{IdleReason, IdleTarget};
use super::messages::ArchivingFailure;
use super::target::BackupTarget;
use super::verdict::{ADVICE, Verdict};
use crate::backup::archiver::{ArchiveError, ArchiveLoss, ArchiverFailure, ArchiverStatus, BrokenCause, Gap};
use crate::backup::maintain::maintenance::ArchiveHealth;
use crate::backup::maintain::schedule::Schedule;
use crate::clock;
use crate::node::alarms::cause::{Cause, Causes};
use crate::types::units::format_duration;
use crate::types::{AlarmName, WallTime};

/// A store that fails for less than this raises no alarm.
const FAILING_GRACE: Duration = Duration::from_secs(3);

/// A store that does not respond at all for this long counts as hung.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// How long the alarm for a gap stays active.
const GAP_ALARM_FOR: Duration = Duration::from_hours(24);

/// How long the alarm for lost objects stays active.
const LOST_ALARM_FOR: Duration = Duration::from_hours(24);

/// The alarm is raised once entries have been unarchived for this long, and for ten flush intervals.
const BEHIND_MAX: Duration = Duration::from_secs(60);
const BEHIND_FLUSHES_MAX: u32 = 10;

/// How long an archive may go without a verification (nightly by default) and without a restore drill (weekly).
/// `unverified_max` extends the first limit for a less frequent schedule.
const UNVERIFIED_MAX: Duration = Duration::from_hours(3 * 24);
const UNDRILLED_MAX: Duration = Duration::from_hours(8 * 24);

/// The names of the peers whose settings for a target differ from this node's.
pub(super) struct DifferingPeers {
    /// They use its name for a different store.
    pub(super) other_store: Vec<String>,
    /// They would archive in plaintext, while this node has recipients.
    pub(super) plaintext: Vec<String>,
}

/// The current alarm conditions. Each target comes with its RPO, if known. `idle` lists the declared targets that this
/// node does not archive to.
pub(super) fn detect<'a>(
    targets: impl Iterator<Item = (&'a BackupTarget, Option<Duration>, DifferingPeers)>,
    idle: &[(String, IdleTarget)],
) -> Causes {
    let of_targets = targets.flat_map(|(target, rpo, peers)| {
        let causes = causes(target, rpo, &peers.other_store).into_iter().chain(plaintext(target, &peers.plaintext));
        causes.map(|cause| (target.settings.name.clone(), cause))
    });
    let idle_cause = idle.iter().map(|(name, idle)| (name.clone(), idle_cause(idle)));
    of_targets.chain(idle_cause).collect()
}

fn age(since: WallTime) -> Duration {
    Duration::from_millis(clock::wall().get().saturating_sub(since.get()))
}

/// The alarm for a store whose requests fail or hang.
fn failing(target: &BackupTarget, status: &ArchiverStatus) -> Option<Cause> {
    let trouble = target.failure(status);
    // A broken archive and missing recipients have their own alarms.
    let is_broken = |error: &String| status.broken.as_ref().is_some_and(|(_, broken)| broken.error == *error);
    if let Some(ArchivingFailure { since, error }) = &trouble
        && target.age(*since) >= FAILING_GRACE
        && !is_broken(error)
        && *error != ArchiveError::NoRecipients.to_string()
    {
        return Some(Cause {
            name: AlarmName::BackupFailing,
            since: Some(*since),
            detail: format!("this node cannot archive to {}: {error}", target.url),
            action: "restore this node's access to the store; writes made in the meantime are then archived",
        });
    }
    let is_silent = !status.healthy && status.failing.is_none() && trouble.is_none();
    (is_silent && target.began.elapsed() > SILENT_MAX).then(|| Cause {
        name: AlarmName::BackupFailing,
        since: None,
        detail: format!("{} has not responded to this node's requests", target.url),
        action: "check that the object store, or the disk mounted at that path, responds",
    })
}

/// The alarm for an archive that gets, or would get, less protection than the operator has asked for.
fn plaintext(target: &BackupTarget, plaintext_peers: &[String]) -> Option<Cause> {
    let (verdict, since) = *target.verdict.borrow();
    let url = &target.url;
    let detail = match verdict {
        // The members apply a change of a declared target at slightly different times.
        _ if target.age(since) < FAILING_GRACE => return None,
        Verdict::Refused(reason) => format!("this node does not write to {url}: {reason}"),
        Verdict::Tolerated => format!("this node is encrypted, but continues the plaintext archive in {url}"),
        _ if plaintext_peers.is_empty() => return None,
        _ => format!("this node encrypts the archive in {url}, but {} would add plaintext", plaintext_peers.join(", ")),
    };
    Some(Cause { name: AlarmName::BackupPlaintext, since: None, detail, action: ADVICE })
}

fn causes(target: &BackupTarget, rpo: Option<Duration>, others: &[String]) -> Vec<Cause> {
    let status: ArchiverStatus = target.status();
    let settings = &target.settings;
    let mut causes: Vec<Cause> = failing(target, &status).into_iter().collect();
    if let Some(Gap { after, until, since }) = status.gap.filter(|gap| target.age(gap.since) < GAP_ALARM_FOR) {
        let end = until.map_or("the full snapshot that is being uploaded".to_owned(), |until| format!("entry {until}"));
        causes.push(Cause {
            name: AlarmName::BackupGap,
            since: Some(since),
            detail: format!(
                "the log after entry {after} was purged before it was archived; no point between that entry and {end} can \
                 be restored"
            ),
            action: "keep the object store reachable, or let the nodes keep more log (--snapshot-log-bytes)",
        });
    }
    causes.extend(broken_or_lost(status.broken.as_ref(), status.lost.as_ref(), &target.url, |since| target.age(since)));
    let bound = BEHIND_MAX.max(settings.flush_interval * BEHIND_FLUSHES_MAX);
    if let Some(rpo) = rpo.filter(|rpo| settings.log && *rpo > bound) {
        causes.push(Cause {
            name: AlarmName::BackupBehind,
            since: None,
            detail: format!("writes of the last {} are not archived", format_duration(Duration::from_secs(rpo.as_secs()))),
            action: "check the alarms of the other nodes and 'quorate backup status'; these writes would be lost if all nodes were lost now",
        });
    }
    let drills_here = settings.drill.is_some();
    if let Some(health) = target.health.borrow().as_ref() {
        causes.extend(failed_or_overdue_check(health, &settings.care.verify, &target.url, drills_here));
        causes.extend(unpruned(health, &target.url));
    }
    causes.extend(target.drill_failure().filter(|_| drills_here).map(|ArchivingFailure { since, error }| Cause {
        name: AlarmName::BackupDrillFailing,
        since: Some(since),
        detail: format!("a restore drill of the archive in {} could not run on this node: {error}", target.url),
        action: "fix the reported cause; the drill runs again at its next scheduled time, or run 'quorate backup drill NAME' now",
    }));
    if !others.is_empty() {
        causes.push(Cause {
            name: AlarmName::BackupMismatch,
            since: None,
            detail: format!("this backup target name refers to a different store on {}", others.join(", ")),
            action: "configure the same url on every node, or use different target names",
        });
    }
    causes
}

/// The alarm for an archive that is unreadable, or has lost objects.
fn broken_or_lost(
    broken: Option<&(BrokenCause, ArchiverFailure)>,
    lost: Option<&ArchiveLoss>,
    url: &str,
    age: impl Fn(WallTime) -> Duration,
) -> Option<Cause> {
    if let Some((BrokenCause::RolledBack, ArchiverFailure { since, error })) = broken {
        return Some(Cause {
            name: AlarmName::BackupBroken,
            since: Some(*since),
            detail: format!("archiving to {url} has stopped, because {error}"),
            action: "the archive has writes that the cluster has lost; get them back with 'quorate restore'. Export \
                     the writes since the rollback first: they are not archived. To keep the cluster's present data \
                     instead, archive to another prefix",
        });
    }
    if let Some((BrokenCause::Unreadable, ArchiverFailure { since, error })) = broken {
        return Some(Cause {
            name: AlarmName::BackupBroken,
            since: Some(*since),
            detail: format!("archiving to {url} has stopped, and the existing archive cannot be read: {error}"),
            action: "put that manifest back, from an older object version in the bucket or from a copy; archiving then resumes. No new archive is started at this prefix: if the manifest cannot be recovered, archive to another prefix",
        });
    }
    let ArchiveLoss { since, what, upto } = lost.filter(|lost| age(lost.since) < LOST_ALARM_FOR)?;
    let upto = upto.map_or(String::new(), |upto| format!(" (up to entry {upto})"));
    Some(Cause {
        name: AlarmName::BackupLost,
        since: Some(*since),
        detail: format!("the archive in {url}{upto} was emptied, replaced or broken: {what}"),
        action: "find out what changed the archive; lost objects can be recovered only from a copy or from older object versions in the bucket. Once the store is usable, a full snapshot is uploaded, and points after it can be restored",
    })
}

/// The alarm for obsolete objects that can't be deleted.
fn unpruned(health: &ArchiveHealth, url: &str) -> Option<Cause> {
    let (since, why) = health.unpruned.as_ref()?;
    Some(Cause {
        name: AlarmName::BackupUnpruned,
        since: Some(*since),
        detail: format!("obsolete objects in {url} are not being deleted: {why}"),
        action: "give the nodes permission to delete in that store, or run 'quorate backup prune' regularly with credentials that have it; until then the archive keeps growing",
    })
}

/// How long an archive may go without a verification that passes.
fn unverified_max(schedule: &Schedule, since: WallTime) -> Duration {
    let second = schedule.next_after(since).and_then(|next| schedule.next_after(next));
    let span = second.map_or(0, |second| second.get().saturating_sub(since.get()));
    UNVERIFIED_MAX.max(Duration::from_millis(span))
}

/// The alarm for a declared target that this node does not archive to.
fn idle_cause(idle: &IdleTarget) -> Cause {
    let (name, action) = match idle.why {
        IdleReason::Suspended(_) => (
            AlarmName::BackupSuspended,
            "run 'quorate backup set NAME' to resume archiving, into a separate folder for this cluster, or 'quorate backup remove NAME' to remove the target",
        ),
        IdleReason::Unreadable(_) => (
            AlarmName::BackupUnreadable,
            "run the same version on all nodes, allow what the target refers to in backup_declare_allow on every node, or declare the target again",
        ),
        IdleReason::SameStore(_) => (
            AlarmName::BackupMismatch,
            "remove this target with 'quorate backup remove NAME', or give it its own store",
        ),
        IdleReason::Shadowed(_) => (
            AlarmName::BackupMismatch,
            "remove the target from the configuration, or remove the declared one with 'quorate backup remove NAME'",
        ),
    };
    Cause { name, since: None, detail: idle.why.to_string(), action }
}

/// The most severe alarm that follows from the verification and drill reports.
fn failed_or_overdue_check(health: &ArchiveHealth, schedule: &Schedule, url: &str, drills_here: bool) -> Option<Cause> {
    let days = |at: WallTime| age(at).as_secs() / (24 * 3_600);
    let old = |at: Option<WallTime>, most: Duration| {
        let at = at.unwrap_or(health.since);
        (age(at) > most).then_some(at)
    };
    if let Some((at, finding)) = &health.failed {
        return Some(Cause {
            name: AlarmName::BackupDamaged,
            since: Some(*at),
            detail: format!("the archive in {url} failed its last verification or drill: {finding}"),
            action: "run 'quorate backup verify NAME --level 4' to list all findings, with --identity if the archive is \
                     encrypted; the alarm clears once it passes. 'quorate backup run NAME' uploads a full snapshot that \
                     does not depend on those objects",
        });
    }
    let most = unverified_max(schedule, health.verified.unwrap_or(health.since));
    if let Some(at) = old(health.verified, most) {
        return Some(Cause {
            name: AlarmName::BackupUnverified,
            since: Some(at),
            detail: format!("the archive in {url} has not been verified for {} days", days(at)),
            action: "check the nodes' logs for why the scheduled verification does not pass, or run 'quorate backup verify NAME'",
        });
    }
    old(health.drilled, UNDRILLED_MAX).map(|at| Cause {
        name: AlarmName::BackupUndrilled,
        since: Some(at),
        detail: format!("the archive in {url} has not passed a restore drill for {} days", days(at)),
        action: if drills_here {
            "check the nodes' logs for why the scheduled drill does not run, or run 'quorate backup drill NAME'"
        } else {
            "run 'quorate backup drill NAME' on a machine that has the private key, preferably with --every 7d"
        },
    })
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::histogram::Histogram;

    use super::*;
    use crate::backup::settings::TargetSettings;

    fn days_ago(days: u64) -> WallTime {
        WallTime::new(clock::wall().get() - days * 24 * 3_600 * 1_000)
    }

    #[test]
    fn a_broken_manifest_chain_raises_backup_broken_instead_of_backup_lost() {
        let failing = ArchiverFailure { since: days_ago(9), error: "manifest 7 is missing".to_owned() };
        let lost = ArchiveLoss { since: days_ago(0), what: "manifest 7 is missing".to_owned(), upto: None };
        let alarm = |broken, lost| {
            broken_or_lost(broken, lost, "file:///b", age).map(|cause| (cause.name.as_str(), cause.since, cause.action))
        };
        let unreadable = (BrokenCause::Unreadable, failing.clone());
        let (name, since, action) = alarm(Some(&unreadable), Some(&lost)).unwrap();
        assert_eq!((name, since), ("backup_broken", Some(failing.since)), "active for as long as the chain is broken");
        assert!(action.contains("put that manifest back") && action.contains("another prefix"), "{action}");
        let rolled_back = (BrokenCause::RolledBack, failing.clone());
        assert!(alarm(Some(&rolled_back), None).unwrap().2.contains("quorate restore"));
        assert_eq!(alarm(None, Some(&lost)).unwrap().0, "backup_lost");
        assert_eq!(alarm(None, Some(&ArchiveLoss { since: days_ago(2), ..lost.clone() })), None);
    }

    #[test]
    fn overdue_or_failed_checks_of_an_archive_raise_alarms() {
        let nightly: Schedule = "0 5 * * *".parse().unwrap();
        let name = |health: &ArchiveHealth| {
            failed_or_overdue_check(health, &nightly, "file:///b", false).map(|cause| cause.name.as_str())
        };
        let fresh = ArchiveHealth { since: days_ago(0), ..ArchiveHealth::default() };
        assert_eq!(name(&fresh), None, "no check is due yet");
        let verified = ArchiveHealth {
            since: days_ago(90),
            verified: Some(days_ago(1)),
            drilled: Some(days_ago(6)),
            ..fresh.clone()
        };
        assert_eq!(name(&verified), None);
        assert_eq!(name(&ArchiveHealth { since: days_ago(4), ..fresh.clone() }), Some("backup_unverified"));
        assert_eq!(name(&ArchiveHealth { verified: Some(days_ago(4)), ..verified.clone() }), Some("backup_unverified"));
        assert_eq!(name(&ArchiveHealth { drilled: Some(days_ago(9)), ..verified.clone() }), Some("backup_undrilled"));
        assert_eq!(name(&ArchiveHealth { drilled: None, ..verified.clone() }), Some("backup_undrilled"));
        let monthly: Schedule = "0 5 1 * *".parse().unwrap();
        let old = |days| ArchiveHealth { verified: Some(days_ago(days)), ..verified.clone() };
        let name_monthly = |health: &ArchiveHealth| {
            failed_or_overdue_check(health, &monthly, "file:///b", false).map(|cause| cause.name.as_str())
        };
        assert_eq!((name_monthly(&old(27)), name_monthly(&old(63))), (None, Some("backup_unverified")));
        let failed = Some((days_ago(1), "verify: x is missing".to_owned()));
        assert_eq!(name(&ArchiveHealth { failed, ..verified.clone() }), Some("backup_damaged"));
        let refused = ArchiveHealth { unpruned: Some((days_ago(2), "AccessDenied".to_owned())), ..verified };
        assert_eq!(name(&refused), None, "a failed prune does not affect verification");
        let alarm = unpruned(&refused, "file:///b").unwrap();
        assert!(alarm.name.as_str() == "backup_unpruned" && alarm.detail.contains("AccessDenied"), "{}", alarm.detail);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_began_in_the_future_raises_its_alarm() {
        let target = BackupTarget::new(TargetSettings::sample(), Histogram::new([1.0]));
        let since = WallTime::new(u64::MAX / 2);
        let failure = ArchiverFailure { since, error: "no space".to_owned() };
        let status = ArchiverStatus { failing: Some(failure), ..ArchiverStatus::default() };
        assert!(failing(&target, &status).is_none());
        tokio::time::advance(FAILING_GRACE).await;
        assert!(failing(&target, &status).is_some());
    }
}
