//! The retention flags of `backup prune`. They change the target's retention, which the archive records.

use std::time::Duration;

use crate::backup::retention::RetentionPolicy;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::config::Span;

const DAY: Duration = Duration::from_hours(24);

#[derive(Debug, Default, clap::Args)]
pub(super) struct RetentionArgs {
    /// Point-in-time recovery window: keep every point that is at most this old [default: the target's, or 7d]
    #[arg(long, value_name = "DURATION")]
    window: Option<Span>,
    /// Number of hourly full backups to keep [default: the target's, or 24]
    #[arg(long, value_name = "COUNT")]
    hourly: Option<u32>,
    /// Number of daily full backups to keep, by days in UTC [default: the target's, or 7]
    #[arg(long, value_name = "COUNT")]
    daily: Option<u32>,
    /// Number of weekly full backups to keep [default: the target's, or 4]
    #[arg(long, value_name = "COUNT")]
    weekly: Option<u32>,
    /// Number of monthly full backups to keep [default: the target's, or 12]
    #[arg(long, value_name = "COUNT")]
    monthly: Option<u32>,
    /// Object lock period of the store; younger objects are not removed [default: the target's, or 0s]
    #[arg(long, value_name = "DURATION")]
    object_lock: Option<Span>,
    /// Apply these flags even if they keep less than the target's [backup.keep]
    #[arg(long)]
    force: bool,
}

impl RetentionArgs {
    /// The policy to apply to an archive that records the target's retention as `recorded`.
    pub(super) fn policy(&self, recorded: Option<RetentionPolicy>) -> Result<RetentionPolicy, Failure> {
        let Some(recorded) = recorded else {
            if self.window.is_some() || [self.hourly, self.daily, self.weekly, self.monthly].iter().any(Option::is_some)
            {
                return Ok(self.applied_to(&RetentionPolicy::default()));
            }
            note("the archive records no retention, so every restore point is kept; to drop old ones, give --window");
            return Ok(self.applied_to(&RetentionPolicy { window: Duration::MAX, ..RetentionPolicy::default() }));
        };
        let policy = self.applied_to(&recorded);
        let lowered = lowered_settings(&policy, &recorded);
        if lowered.is_empty() || self.force {
            return Ok(policy);
        }
        Err(Failure::refused(format!(
            "the target keeps more than these flags: {}; nothing was removed. To apply the flags anyway, give --force",
            lowered.join(", ")
        )))
    }

    fn applied_to(&self, base: &RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            window: self.window.map_or(base.window, |span| span.0),
            hourly: self.hourly.unwrap_or(base.hourly),
            daily: self.daily.unwrap_or(base.daily),
            weekly: self.weekly.unwrap_or(base.weekly),
            monthly: self.monthly.unwrap_or(base.monthly),
            object_lock: self.object_lock.map_or(base.object_lock, |span| span.0),
        }
    }
}

/// Describes each setting in which `policy` keeps less than `recorded`.
fn lowered_settings(policy: &RetentionPolicy, recorded: &RetentionPolicy) -> Vec<String> {
    let span = |name, given, kept| (given < kept).then(|| format!("{name} is {}, not {}", shown(kept), shown(given)));
    let count = |name, given: u32, kept: u32| (given < kept).then(|| format!("{name} is {kept}, not {given}"));
    let settings = [
        span("window", policy.window, recorded.window),
        count("hourly", policy.hourly, recorded.hourly),
        count("daily", policy.daily, recorded.daily),
        count("weekly", policy.weekly, recorded.weekly),
        count("monthly", policy.monthly, recorded.monthly),
        span("object_lock", policy.object_lock, recorded.object_lock),
    ];
    settings.into_iter().flatten().collect()
}

/// Whole days stay days: `Span` shows 90 of them as months, days, hours, minutes and seconds.
fn shown(span: Duration) -> String {
    match span.as_secs() / DAY.as_secs() {
        days @ 1.. if span.as_millis().is_multiple_of(DAY.as_millis()) => format!("{days}d"),
        _ => Span(span).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_change_only_their_own_setting_and_lower_it_only_with_force() {
        let target = RetentionPolicy { window: 90 * DAY, monthly: 36, ..RetentionPolicy::default() };
        let policy = |flags: RetentionArgs| flags.policy(Some(target.clone())).map_err(|error| error.to_string());
        assert_eq!(policy(RetentionArgs::default()), Ok(target.clone()));
        let daily = |count| RetentionArgs { daily: Some(count), ..RetentionArgs::default() };
        assert_eq!(policy(daily(8)), Ok(RetentionPolicy { daily: 8, ..target }));
        assert!(policy(daily(6)).unwrap_err().contains("daily is 7, not 6"));
        assert_eq!(policy(RetentionArgs { force: true, ..daily(6) }), Ok(RetentionPolicy { daily: 6, ..target }));
    }

    #[test]
    fn without_a_recorded_retention_only_a_flag_drops_restore_points() {
        let locked = RetentionArgs { object_lock: Some(Span(DAY)), ..RetentionArgs::default() };
        assert_eq!(locked.policy(None).unwrap().window, Duration::MAX);
        let daily = RetentionArgs { daily: Some(1), ..RetentionArgs::default() };
        assert_eq!(daily.policy(None).unwrap(), RetentionPolicy { daily: 1, ..RetentionPolicy::default() });
    }
}
