//! The retention policy: decides what to keep from the catalogue and the current time alone.
//!
//! It keeps everything needed to restore any point within `window`. It keeps the newest snapshot of each of the
//! configured number of hours, days, weeks and months, without the log after it if it is older than the window. It
//! always keeps the newest snapshot with the log after it, and objects still under an object lock. Periods without a
//! snapshot do not count, so an idle archive does not shrink to nothing.
//!
//! Retained points stay restorable. Applying the policy again at the same time drops nothing more. `prune` does the
//! deleting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::manifest::{ManifestRetention, Object};
use crate::types::WallTime;
use crate::types::units::to_utc;

const DAY: Duration = Duration::from_hours(24);

/// Which snapshots and how much of the log an archive retains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// The point-in-time recovery window: every point that is at most this old stays restorable.
    pub window: Duration,
    /// The number of hourly snapshots.
    pub hourly: u32,
    /// The number of daily snapshots. Days are in UTC.
    pub daily: u32,
    /// The number of weekly snapshots. Weeks begin on Monday.
    pub weekly: u32,
    /// The number of monthly snapshots.
    pub monthly: u32,
    /// The store's object lock period. Younger objects are never deleted.
    pub object_lock: Duration,
}

impl Default for RetentionPolicy {
    /// Any point of 7 days; 24 hourly, 7 daily, 4 weekly and 12 monthly snapshots; no lock.
    fn default() -> Self {
        Self { window: 7 * DAY, hourly: 24, daily: 7, weekly: 4, monthly: 12, object_lock: Duration::ZERO }
    }
}

impl From<&RetentionPolicy> for ManifestRetention {
    fn from(keep: &RetentionPolicy) -> Self {
        let RetentionPolicy { window, hourly, daily, weekly, monthly, object_lock } = *keep;
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Self { window_ms: millis(window), hourly, daily, weekly, monthly, object_lock_ms: millis(object_lock) }
    }
}

impl From<ManifestRetention> for RetentionPolicy {
    fn from(keep: ManifestRetention) -> Self {
        let ManifestRetention { window_ms, hourly, daily, weekly, monthly, object_lock_ms } = keep;
        let window = Duration::from_millis(window_ms);
        Self { window, hourly, daily, weekly, monthly, object_lock: Duration::from_millis(object_lock_ms) }
    }
}

/// Why an object is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// A point in the recovery window needs it.
    Window,
    /// The newest snapshot of an hour.
    Hourly,
    /// The newest snapshot of a day.
    Daily,
    /// The newest snapshot of a week.
    Weekly,
    /// The newest snapshot of a month.
    Monthly,
    /// A restore of the newest state needs it.
    Newest,
    /// It is younger than the object lock.
    Locked,
}

impl Reason {
    /// The name shown to operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Window => "window",
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
            Self::Newest => "newest",
            Self::Locked => "locked",
        }
    }
}

/// The objects that a retention policy keeps and drops.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetentionPlan {
    /// What is kept, by name, and why.
    pub kept: BTreeMap<String, BTreeSet<Reason>>,
    /// The objects to drop, in log order.
    pub drops: Vec<Object>,
}

impl RetentionPlan {
    fn keep(&mut self, object: &Object, reason: Reason) {
        self.kept.entry(object.name.clone()).or_default().insert(reason);
    }
}

/// Decides what is kept of an archive.
#[must_use]
pub fn plan(catalogue: &Catalogue, keep: &RetentionPolicy, now: WallTime) -> RetentionPlan {
    let fulls = catalogue.fulls();
    let segments = catalogue.segments();
    let mut plan = RetentionPlan::default();
    let ago = |span: Duration| now.get().saturating_sub(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    let times = times_of(&fulls, now);
    // The window needs the last snapshot before its start, or all snapshots if none is that old. Search from the
    // oldest, so that a newer snapshot with a wrong timestamp is not mistaken for an old one.
    let window = times.iter().position(|time| *time > ago(keep.window));
    let window = window.unwrap_or(fulls.len()).saturating_sub(1);
    for (full, at) in fulls.iter().zip(0..) {
        if at >= window {
            plan.keep(full, Reason::Window);
        }
    }
    for (number, reason) in [
        (keep.hourly, Reason::Hourly),
        (keep.daily, Reason::Daily),
        (keep.weekly, Reason::Weekly),
        (keep.monthly, Reason::Monthly),
    ] {
        // Either the snapshots from the future are right, or the others. So each kind gets the whole number.
        let mut periods = [BTreeSet::new(), BTreeSet::new()];
        for full in fulls.iter().rev() {
            let time = full.times.map_or(0, |(_, last)| last);
            let periods = &mut periods[usize::from(WallTime::new(time).is_future_at(now))];
            if periods.len() < number as usize && periods.insert(period(reason, time)) {
                plan.keep(full, reason);
            }
        }
    }
    if let Some(newest) = fulls.last() {
        plan.keep(newest, Reason::Newest);
    }
    let begin = fulls.get(window);
    let newest = fulls.last();
    for segment in &segments {
        let is_after = |full: Option<&&Object>| full.is_none_or(|full| segment.last.index > full.last.index);
        if is_after(begin) {
            plan.keep(segment, Reason::Window);
        }
        if is_after(newest) {
            plan.keep(segment, Reason::Newest);
        }
    }
    let mut all: Vec<&Object> = fulls.into_iter().chain(segments).collect();
    all.sort_by_key(|object| object.last.index);
    // An object without timestamps, or from the future, counts as being as old as the next one.
    let mut at = now.get();
    for object in all.iter().rev() {
        at = object.times.map(|(_, last)| last).filter(|last| !WallTime::new(*last).is_future_at(now)).unwrap_or(at);
        if !keep.object_lock.is_zero() && at > ago(keep.object_lock) {
            plan.keep(object, Reason::Locked);
        }
    }
    plan.drops = all.into_iter().filter(|object| !plan.kept.contains_key(&object.name)).cloned().collect();
    plan
}

/// When each snapshot was made. One from the future would keep all later ones in the window. It gets the time of the
/// next one that is not from the future, which is the latest that it can have been made.
fn times_of(fulls: &[&Object], now: WallTime) -> Vec<u64> {
    let mut times: Vec<u64> = fulls.iter().map(|full| full.times.map_or(0, |(_, last)| last)).collect();
    let mut next = None;
    for time in times.iter_mut().rev() {
        match WallTime::new(*time).is_future_at(now) {
            true => *time = next.unwrap_or(*time),
            false => next = Some(*time),
        }
    }
    times
}

/// Which hour, day, week or month a time belongs to.
fn period(reason: Reason, millis: u64) -> (i16, i16, i8) {
    let time = to_utc(WallTime::new(millis));
    match reason {
        Reason::Monthly => (time.year(), 0, time.month()),
        Reason::Weekly => (time.iso_week_date().year(), 0, time.iso_week_date().week()),
        Reason::Daily => (time.year(), time.day_of_year(), 0),
        _ => (time.year(), time.day_of_year(), time.hour()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::backup::format::layout::Kind;
    use crate::backup::format::manifest::{ManifestPosition, Sha};
    use crate::types::{ClusterId, LogPosition};

    const HOUR_MS: u64 = 3_600_000;
    /// Monday, 2023-11-13, 00:00 UTC.
    const MONDAY: u64 = 1_699_833_600_000;

    fn object(kind: Kind, previous: Option<u64>, last: u64, at: Option<u64>) -> Object {
        let position = |index| ManifestPosition { term: 1, leader: 1, index };
        Object {
            name: format!("{kind}-{previous:?}-{last}"),
            kind,
            bytes: 1,
            sha256: Sha([0; 32]),
            plain_bytes: 1,
            previous: previous.map(position),
            last: position(last),
            state: None,
            times: at.map(|at| (at, at)),
        }
    }

    fn catalogue(objects: impl IntoIterator<Item = Object>) -> Catalogue {
        Catalogue::of(ClusterId::new(7), objects)
    }

    fn hours(hours: u64) -> Duration {
        Duration::from_secs(hours * 3600)
    }

    fn newest_only() -> RetentionPolicy {
        RetentionPolicy {
            window: Duration::ZERO,
            hourly: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
            object_lock: Duration::ZERO,
        }
    }

    /// `count` snapshots, `every` hours apart, each followed by a segment of ten entries.
    fn history(count: u64, every: u64) -> Vec<Object> {
        let at = |n: u64| MONDAY + n * every * HOUR_MS;
        let full = |n: u64| object(Kind::Full, None, n * 10, Some(at(n)));
        let log = |n: u64| object(Kind::Log, Some(n * 10), n * 10 + 10, Some(at(n) + HOUR_MS / 2));
        (0..count).flat_map(|n| [full(n), log(n)]).collect()
    }

    fn fulls_kept(plan: &RetentionPlan, catalogue: &Catalogue) -> Vec<u64> {
        let kept = |object: &&&Object| plan.kept.contains_key(&object.name);
        catalogue.fulls().iter().filter(kept).map(|object| object.last.index / 10).collect()
    }

    #[test]
    fn retention_keeps_the_last_snapshot_before_the_window_and_all_later_objects() {
        let catalogue = catalogue(history(10, 1));
        let now = WallTime::new(MONDAY + 10 * HOUR_MS);
        let plan =
            plan(&catalogue, &RetentionPolicy { window: hours(3) + Duration::from_secs(1), ..newest_only() }, now);
        assert_eq!(fulls_kept(&plan, &catalogue), [6, 7, 8, 9]);
        let logs: Vec<u64> = plan.drops.iter().filter(|o| o.kind == Kind::Log).map(|o| o.last.index).collect();
        assert_eq!(logs, [10, 20, 30, 40, 50, 60]);
    }

    #[test]
    fn a_snapshot_with_a_wrong_timestamp_does_not_shrink_the_window() {
        let mut objects = history(10, 1);
        objects.push(object(Kind::Full, None, 100, Some(0)));
        let catalogue = catalogue(objects);
        let now = WallTime::new(MONDAY + 10 * HOUR_MS);
        let plan =
            plan(&catalogue, &RetentionPolicy { window: hours(3) + Duration::from_secs(1), ..newest_only() }, now);
        assert_eq!(fulls_kept(&plan, &catalogue), [6, 7, 8, 9, 10]);
    }

    #[test]
    fn a_snapshot_from_the_future_is_kept_no_longer_than_the_next_one() {
        let mut objects = history(10, 1);
        objects[4] = object(Kind::Full, None, 20, Some(MONDAY + 50_000 * HOUR_MS));
        let catalogue = catalogue(objects);
        let now = WallTime::new(MONDAY + 10 * HOUR_MS);
        let kept = |keep: RetentionPolicy| fulls_kept(&plan(&catalogue, &keep, now), &catalogue);
        assert_eq!(kept(RetentionPolicy { window: hours(3), object_lock: hours(1), ..newest_only() }), [7, 8, 9]);
        assert_eq!(kept(RetentionPolicy { window: hours(8), ..newest_only() }), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    }

    #[test]
    fn a_clock_that_is_set_back_drops_no_periodic_snapshot() {
        let mut objects = history(5, 24 * 31);
        objects.push(object(Kind::Full, None, 50, Some(MONDAY + HOUR_MS)));
        let catalogue = catalogue(objects);
        let plan = plan(&catalogue, &RetentionPolicy { monthly: 12, ..newest_only() }, WallTime::new(MONDAY + HOUR_MS));
        assert_eq!(fulls_kept(&plan, &catalogue), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn hourly_to_monthly_retention_counts_only_periods_that_have_a_snapshot() {
        let catalogue = catalogue(history(24 * 60, 1));
        // A year later: nothing was written since.
        let now = WallTime::new(MONDAY + (24 * 60 + 8760) * HOUR_MS);
        let kept = |keep: RetentionPolicy| fulls_kept(&plan(&catalogue, &keep, now), &catalogue);
        let last = 24 * 60 - 1;
        assert_eq!(kept(newest_only()), [last]);
        assert_eq!(kept(RetentionPolicy { hourly: 3, ..newest_only() }), [last - 2, last - 1, last]);
        assert_eq!(kept(RetentionPolicy { daily: 2, ..newest_only() }), [last - 24, last]);
        // From a Monday on, day 59 is a Thursday; the week before ended with day 55.
        assert_eq!(kept(RetentionPolicy { weekly: 2, ..newest_only() }), [56 * 24 - 1, last]);
        // 13 November to 11 January.
        assert_eq!(kept(RetentionPolicy { monthly: 9, ..newest_only() }), [18 * 24 - 1, 49 * 24 - 1, last]);
    }

    #[test]
    fn locked_objects_are_kept() {
        let catalogue = catalogue(history(10, 1));
        let now = WallTime::new(MONDAY + 10 * HOUR_MS);
        let plan = plan(&catalogue, &RetentionPolicy { object_lock: hours(5), ..newest_only() }, now);
        assert_eq!(plan.drops.iter().filter_map(|o| o.times).map(|(_, at)| at).max(), Some(MONDAY + 5 * HOUR_MS));
        assert_eq!(plan.drops.len(), 5 * 2 + 1);
    }

    #[test]
    fn without_a_snapshot_nothing_is_dropped() {
        let catalogue = catalogue([object(Kind::Log, None, 10, None), object(Kind::Log, Some(10), 20, None)]);
        assert_eq!(plan(&catalogue, &newest_only(), WallTime::new(MONDAY)).drops, []);
    }

    /// Log segments with some overlaps and gaps, and occasional snapshots.
    fn archives() -> impl Strategy<Value = Vec<Object>> {
        let segment = (0_u64..4, 1_u64..6, any::<bool>(), prop::bool::weighted(0.4), prop::bool::weighted(0.1));
        prop::collection::vec(segment, 1..40).prop_map(|segments| {
            let mut objects = Vec::new();
            let mut at = 0_u64;
            for (number, (overlap, length, has_time, full, gap)) in (1_u64..).zip(segments) {
                let time = MONDAY + number * 7 * HOUR_MS;
                if gap {
                    at += 3;
                }
                let begin = at.saturating_sub(overlap);
                let end = at + length;
                objects.push(object(Kind::Log, Some(begin), end, has_time.then_some(time)));
                at = end;
                if full || gap {
                    objects.push(object(Kind::Full, None, at, Some(time + 1)));
                }
            }
            objects
        })
    }

    fn restorable(catalogue: &Catalogue, index: u64) -> bool {
        let begins = catalogue.fulls().into_iter().filter(|full| full.last.index <= index).map(|full| full.last);
        begins.map(LogPosition::from).any(|begin| catalogue.follow(begin).0.index.get() >= index)
    }

    proptest! {
        #[test]
        fn retained_points_stay_restorable_and_a_second_run_drops_nothing(
            objects in archives(),
            window in 0_u64..200,
            (hourly, daily, weekly, monthly) in (0_u32..4, 0_u32..4, 0_u32..4, 0_u32..4),
            lock in 0_u64..100,
        ) {
            let keep = RetentionPolicy { window: hours(window), hourly, daily, weekly, monthly, object_lock: hours(lock) };
            let before = catalogue(objects.clone());
            let now = WallTime::new(MONDAY + objects.len() as u64 * 7 * HOUR_MS);
            let made = plan(&before, &keep, now);
            let after = catalogue(objects.iter().filter(|o| made.kept.contains_key(&o.name)).cloned());
            prop_assert_eq!(made.kept.len() + made.drops.len(), before.objects().count());
            prop_assert_eq!(after.fulls().last().copied(), before.fulls().last().copied());
            prop_assert_eq!(after.end(), before.end());
            let since = now.get() - window * HOUR_MS;
            for object in objects.iter().filter(|object| object.times.is_some_and(|(_, at)| at >= since)) {
                let index = object.last.index;
                prop_assert_eq!(restorable(&after, index), restorable(&before, index), "entry {}", index);
            }
            for full in after.fulls() {
                prop_assert!(restorable(&after, full.last.index));
            }
            for dropped in &made.drops {
                prop_assert!(lock == 0 || dropped.times.is_none_or(|(_, at)| at + lock * HOUR_MS <= now.get()));
            }
            prop_assert_eq!(plan(&after, &keep, now).drops, vec![]);
        }
    }
}
