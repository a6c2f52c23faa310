//! Chooses which small log objects to merge.
//!
//! Entries are uploaded promptly, which would produce hundreds of thousands of objects within days. Every node computes
//! the same groups from the same archive, so a merged object is not merged again. A group holds contiguous entries.
//! `jobs` does the merging.

use std::time::Duration;

use crate::backup::format::manifest::Object;
use crate::types::{LogPosition, WallTime};

/// The approximate maximum size of a merged object.
pub(super) const MERGED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The first group of objects to merge, or an empty list. Only objects after `purged` qualify, because the merge reads
/// their entries from the log.
///
/// `segments` are sorted by their last entry. Every command proposed before `settled` is assumed to be archived.
pub(super) fn due<'a>(
    segments: &[&'a Object],
    purged: Option<LogPosition>,
    interval: Duration,
    settled: WallTime,
) -> Vec<&'a Object> {
    let interval = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
    let in_log = |object: &&&Object| match (object.previous, purged) {
        (Some(previous), Some(purged)) => previous.index >= purged.index.get(),
        (None, Some(_)) => false,
        (_, None) => true,
    };
    let mut group = MergeGroup::default();
    for object in segments.iter().copied().filter(|object| in_log(&object)) {
        let (begin, end) = object.times.unwrap_or((group.end, group.end));
        if !group.accepts(object, end, interval) {
            if group.objects.len() > 1 {
                return group.objects;
            }
            group = MergeGroup::default();
        }
        if group.objects.is_empty() {
            group.begin = begin;
        }
        group.end = end;
        group.bytes += object.plain_bytes;
        group.objects.push(object);
    }
    let ended = group.begin.saturating_add(interval) <= settled.get();
    if ended && group.objects.len() > 1 { group.objects } else { Vec::new() }
}

/// Consecutive log objects that will be merged into one.
#[derive(Default)]
struct MergeGroup<'a> {
    objects: Vec<&'a Object>,
    bytes: u64,
    /// When its first command was proposed, in milliseconds since the epoch.
    begin: u64,
    end: u64,
}

impl MergeGroup<'_> {
    /// Whether `object` can join the group. It must directly follow the last object, which it may not after a gap or
    /// after two nodes archived concurrently.
    fn accepts(&self, object: &Object, end: u64, interval: u64) -> bool {
        let follows = self.objects.last().is_none_or(|last| object.previous == Some(last.last));
        let fits = self.bytes + object.plain_bytes <= MERGED_BYTES_MAX;
        // Timestamps jump back after a clock that ran ahead. Without `abs_diff`, all later objects would join this
        // group.
        self.objects.is_empty() || (follows && fits && end.abs_diff(self.begin) < interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::layout::Kind;
    use crate::backup::format::manifest::{ManifestPosition, Sha};
    use crate::types::{LogIndex, NodeId, Term};

    const MINUTE: Duration = Duration::from_secs(60);

    fn position(index: u64) -> ManifestPosition {
        ManifestPosition { term: 1, leader: 1, index }
    }

    fn object(previous: u64, last: u64, times: (u64, u64), plain_bytes: u64) -> Object {
        Object {
            name: format!("{previous}-{last}"),
            kind: Kind::Log,
            bytes: 1,
            sha256: Sha([0; 32]),
            plain_bytes,
            previous: Some(position(previous)),
            last: position(last),
            state: None,
            times: Some(times),
        }
    }

    fn names(objects: &[Object], purged: u64, settled: u64) -> Vec<String> {
        let segments: Vec<&Object> = objects.iter().collect();
        let purged = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(purged) };
        let due = due(&segments, Some(purged), MINUTE, WallTime::new(settled));
        due.iter().map(|object| object.name.clone()).collect()
    }

    /// `count` consecutive log objects, one second apart.
    fn seconds(count: u64) -> Vec<Object> {
        (0..count).map(|at| object(at, at + 1, (at * 1_000, at * 1_000 + 900), 10)).collect()
    }

    #[test]
    fn log_segments_are_merged_once_per_completed_minute() {
        let mut objects = seconds(130);
        assert_eq!(names(&objects, 0, 0).len(), 60);
        let merged = object(0, 60, (0, 59_900), 600);
        objects.splice(..60, [merged]);
        assert_eq!(names(&objects, 0, 0)[0], "60-61");
        let merged = object(60, 120, (60_000, 119_900), 600);
        objects.splice(1..61, [merged]);
        assert_eq!(names(&objects, 0, 130_000), Vec::<String>::new(), "the last ten are not a minute yet");
        assert_eq!(names(&objects, 0, 180_000).len(), 10, "that minute is complete");
        // A node whose log begins inside the archived range computes the same group boundaries.
        assert_eq!(names(&objects, 60, 180_000).len(), 10);
        assert_eq!(names(&objects, 61, 180_000).len(), 10);
    }

    #[test]
    fn an_object_with_a_future_timestamp_is_not_merged_with_later_ones() {
        let mut objects = seconds(130);
        objects[30].times = Some((7_230_000, 7_230_900));
        assert_eq!(names(&objects, 0, 0).len(), 30);
        let merged = object(0, 30, (0, 29_900), 300);
        objects.splice(..30, [merged]);
        let next = names(&objects, 0, 0);
        assert_eq!((next[0].as_str(), next.len()), ("31-32", 60));
    }

    #[test]
    fn log_segments_are_not_merged_past_the_size_limit_or_across_gaps_and_overlaps() {
        let big = |at: u64| object(at, at + 1, (at, at), MERGED_BYTES_MAX / 3);
        assert_eq!(names(&[big(0), big(1), big(2), big(3)], 0, 0), ["0-1", "1-2", "2-3"]);
        let overlapping = [object(0, 2, (0, 0), 1), object(1, 3, (0, 0), 1), object(3, 4, (0, 0), 1)];
        assert_eq!(names(&overlapping, 0, u64::MAX), ["1-3", "3-4"], "the first alone is no group");
        assert!(names(&[object(0, 2, (0, 0), 1), object(3, 4, (0, 0), 1)], 0, u64::MAX).is_empty());
    }

    #[test]
    fn objects_with_purged_entries_are_not_merged() {
        assert_eq!(names(&seconds(70), 40, 0), Vec::<String>::new());
        assert_eq!(names(&seconds(70), 40, 101_000).len(), 30);
        let only_blanks = Object { times: None, ..object(0, 1, (0, 0), 1) };
        assert_eq!(names(&[only_blanks, object(1, 2, (500, 500), 1)], 0, u64::MAX).len(), 2);
    }
}
