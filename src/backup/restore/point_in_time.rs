//! Finds the log position for a point in time, tolerating wrong leader clocks.
//!
//! Entries carry their leader's timestamp. When timestamps go backwards, the log does not show whether the earlier
//! clock was ahead or the later one was behind. The position chosen is the one with the fewest seconds of writes on the
//! wrong side of it.
//!
//! If timestamps only rise, or go back by less than five seconds, that position is just before the first later command.
//! If more was written under correct clocks than under the wrong one, the correct clocks decide.

use super::plan::{PointInfo, mark};
use crate::backup::format::manifest::Object;
use crate::state::{LogContent, LogEntry};
use crate::types::{LogIndex, WallTime};

/// Clock differences between leaders below this many milliseconds are normal skew.
const SKEW_TOLERANCE_MS: u64 = 5_000;

/// Older releases merged entries with future timestamps and the hours of entries after them into one object, and
/// recorded only its first and last time. An object is therefore read if the time gap before it exceeds this many
/// milliseconds.
const SUSPICIOUS_GAP_MS: u64 = 5 * 60 * 1_000;

/// A range of log entries whose timestamps are later than those of the entries after it. It makes a restore to a nearby
/// time ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockAnomaly {
    /// The last point before the range.
    pub from: PointInfo,
    /// The last point of the range.
    pub to: PointInfo,
    /// How far its timestamps are ahead of the following ones, in milliseconds.
    pub ahead_ms: u64,
    /// The last point after the range whose timestamp is before the requested time.
    pub until: PointInfo,
}

/// The earliest and the latest timestamp, in milliseconds since the Unix epoch.
pub(in crate::backup) type TimeRange = (u64, u64);

/// When the commands of these entries were proposed; `None` without any.
pub(in crate::backup) fn span<'a>(entries: impl IntoIterator<Item = &'a LogEntry>) -> Option<TimeRange> {
    let times = entries.into_iter().filter_map(proposed_at).map(|at| (at.get(), at.get()));
    times.fold(None, |all, one| join(all, Some(one)))
}

/// The smallest range that covers both.
pub(in crate::backup) fn join(one: Option<TimeRange>, other: Option<TimeRange>) -> Option<TimeRange> {
    let both = one.zip(other).map(|(one, other)| (one.0.min(other.0), one.1.max(other.1)));
    both.or(one).or(other)
}

pub(in crate::backup) fn proposed_at(entry: &LogEntry) -> Option<WallTime> {
    match &entry.content {
        LogContent::Commands(batch) => batch.proposed_at(),
        LogContent::Blank | LogContent::Membership(_) => None,
    }
}

/// The time range of an object. Older releases recorded the first and last time, which may be out of order.
fn span_of(object: &Object) -> Option<TimeRange> {
    object.times.map(|(one, other)| (one.min(other), one.max(other)))
}

/// Whether every command in `object` was certainly proposed before `time`.
pub(super) fn is_before(object: &Object, time: WallTime) -> bool {
    span_of(object).is_none_or(|(_, latest)| latest.saturating_add(SKEW_TOLERANCE_MS) <= time.get())
}

fn begins_before(object: &Object, time: WallTime) -> bool {
    span_of(object).is_some_and(|(earliest, _)| earliest.saturating_add(SKEW_TOLERANCE_MS) <= time.get())
}

fn ends_after(object: &Object, time: WallTime) -> bool {
    span_of(object).is_some_and(|(_, latest)| latest > time.get())
}

/// The log segments after a snapshot that may hold commands proposed up to `time`.
pub(super) fn segments_until<'a>(full: &Object, mut path: Vec<&'a Object>, time: WallTime) -> Vec<&'a Object> {
    let start = path.iter().rposition(|object| begins_before(object, time)).map_or(0, |at| at + 1);
    let Some(next) = path[start..].iter().position(|object| ends_after(object, time)) else { return path };
    let next = start + next;
    let before = path[..next].iter().rev().copied().chain([full]).find_map(span_of).map_or(0, |(_, latest)| latest);
    let begins = span_of(path[next]).map_or(0, |(earliest, _)| earliest);
    let is_missed = before <= time.get() && begins.saturating_sub(before) > SUSPICIOUS_GAP_MS;
    path.truncate(next + usize::from(begins <= time.get() || is_missed));
    path
}

/// The index of the first object that has a command proposed after `time`.
pub(super) fn first_ending_after(objects: &[&Object], time: WallTime) -> Option<usize> {
    objects.iter().position(|object| ends_after(object, time))
}

impl ClockAnomaly {
    /// Finds the anomaly, if any, that makes `time` ambiguous in the log segments after the snapshot `full`.
    pub(in crate::backup) fn find(full: &Object, segments: &[&Object], time: WallTime) -> Option<Self> {
        let first = first_ending_after(segments, time)?;
        let again = segments.iter().rposition(|object| begins_before(object, time)).filter(|again| *again > first)?;
        let last = first + segments[first..again].iter().rposition(|object| ends_after(object, time))?;
        let latest =
            segments[first..=last].iter().filter_map(|object| span_of(object)).map(|(_, latest)| latest).max()?;
        let later = segments[last + 1..=again].iter().filter_map(|object| span_of(object));
        let earliest = later.map(|(earliest, _)| earliest).min()?;
        let from = first.checked_sub(1).map_or(full, |before| segments[before]);
        let until = segments[last..].iter().skip(1).take_while(|object| !ends_after(object, time)).last();
        Some(Self {
            from: mark(from),
            to: mark(segments[last]),
            ahead_ms: latest.saturating_sub(earliest),
            until: mark(until.unwrap_or(&segments[last])),
        })
    }
}

/// Scans log entries in order, and finds the last one that counts as written before a given time.
pub(super) struct TimeLocator {
    time: u64,
    /// The number of seconds so far with writes stamped after the requested time, minus those with writes before it.
    balance: i64,
    balance_min: i64,
    /// The last second that was counted.
    second: Option<u64>,
    last_before: LogIndex,
}

impl TimeLocator {
    /// All entries up to `last_before` are known to precede `time`.
    pub(in crate::backup) fn new(time: WallTime, last_before: LogIndex) -> Self {
        Self { time: time.get(), balance: 0, balance_min: 0, second: None, last_before }
    }

    pub(in crate::backup) fn observe(&mut self, entry: &LogEntry) {
        let Some(at) = proposed_at(entry).map(WallTime::get).filter(|at| at.abs_diff(self.time) >= SKEW_TOLERANCE_MS)
        else {
            return;
        };
        let second = Some(at / 1_000);
        let weight = i64::from(std::mem::replace(&mut self.second, second) != second);
        if at > self.time {
            self.balance += weight;
            return;
        }
        self.balance -= weight;
        if self.balance <= self.balance_min {
            self.balance_min = self.balance;
            self.last_before = entry.position.index;
        }
    }

    pub(super) fn last_before(&self) -> LogIndex {
        self.last_before
    }
}
