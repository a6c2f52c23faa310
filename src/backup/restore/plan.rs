//! Plans a restore: which objects to read and where to stop, given the catalogue and the restore point. Does no I/O.
//!
//! Times are those at which leaders proposed commands, by their own clocks. A restore to a time applies the log up to
//! the first command proposed later. Periods with a wrong clock are reported and disregarded (`point_in_time`).
//!
//! A plan has no gap between the snapshot and the restore point. An unreachable point is rejected with the restorable
//! range. If only reading can show whether the archive reaches a revision, the plan says so, and `rebuild` fails if it
//! does not.

use std::fmt;
use std::ops::RangeInclusive;

use super::point_in_time::{self, ClockAnomaly};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::is_encrypted;
use crate::backup::format::manifest::Object;
use crate::types::units::rfc3339;
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};

/// A restore to a time prefers a snapshot that is at least this many milliseconds older. A snapshot's time comes from
/// the clock of the node that wrote it, but its commands were stamped by the leaders' clocks.
const CLOCK_SKEW_MARGIN_MS: u64 = 5 * 60 * 1000;

/// The minimum size of a command in a log segment. Each command creates at most one revision.
const COMMAND_BYTES_MIN: u64 = 8;

/// The minimum number of revisions that a restore skips after the highest one known to have been issued.
const REVISIONS_SKIPPED_MIN: u64 = 1_000_000;

/// An upper bound on revisions per second, to estimate how many were issued after the archive ends.
const REVISIONS_PER_SECOND_MAX: u64 = 100_000;

/// The point in an archive to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The end of the archive.
    Latest,
    /// Immediately after the command that created this revision.
    Revision(Revision),
    /// Just before the first command that was proposed after this time.
    Time(WallTime),
    /// After the log entry with this index.
    Index(LogIndex),
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("the end of the archive"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(time) => f.write_str(&rfc3339(*time)),
            Self::Index(index) => write!(f, "index {index}"),
        }
    }
}

/// A point in an archive, as far as the manifests describe it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PointInfo {
    /// The log entry.
    pub index: LogIndex,
    /// The revision after that entry.
    pub revision: Option<Revision>,
    /// When the entry was proposed, or when the snapshot was written.
    pub at: Option<WallTime>,
}

impl fmt::Display for PointInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.revision {
            Some(revision) => write!(f, "revision {revision}, index {}", self.index),
            None => write!(f, "index {}", self.index),
        }
    }
}

/// A part of the history of which every point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The earliest point.
    pub from: PointInfo,
    /// The last point.
    pub to: PointInfo,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = |mark: &PointInfo| mark.at.map_or_else(|| "?".to_owned(), rfc3339);
        let from = &self.from;
        let to = &self.to;
        write!(f, "{} ({from}) to {} ({to})", when(from), when(to))
    }
}

/// Why a restore point can't be reached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The archive is empty.
    #[error("nothing of this cluster is archived here")]
    Nothing,
    /// There is no snapshot.
    #[error("{0} log segments are archived, but no snapshot to start from; a full backup must run first")]
    NoFull(usize),
    /// The point is before or after everything that is archived.
    #[error("{target} is outside the restorable range: {}", list(.windows))]
    Outside {
        /// The requested restore point.
        target: RestorePoint,
        /// The restorable ranges.
        windows: Vec<Window>,
    },
    /// The time is after the end of the archive.
    #[error(
        "the archive ends at {}: it does not show whether more was written between then and {}; to restore its last \
         state, use the archive's end time", rfc3339(*.end), rfc3339(*.wanted)
    )]
    Beyond {
        /// The requested restore point.
        wanted: WallTime,
        /// When the last command that is archived was proposed, or the last snapshot written.
        end: WallTime,
    },
    /// The point is in a gap between two restorable ranges.
    #[error("{target} lies in a gap of the archive: entries {after} to {before} are missing; restorable range: {}", list(.windows))]
    Gap {
        /// The requested restore point.
        target: RestorePoint,
        /// The first entry that is missing.
        after: u64,
        /// The last entry that is missing.
        before: u64,
        /// The restorable ranges.
        windows: Vec<Window>,
    },
}

fn list(windows: &[Window]) -> String {
    windows.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// What a restore reads and where it ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The cluster whose archive it is.
    pub cluster: ClusterId,
    /// The requested restore point.
    pub target: RestorePoint,
    /// The snapshot to begin with.
    pub full: Object,
    /// The log segments after the snapshot, in order. They may overlap.
    pub segments: Vec<Object>,
    /// The log index at which the restore ends: a range, if only reading the log can determine it.
    pub index: RangeInclusive<u64>,
    /// A lower bound on the restored revision.
    pub revision_min: Revision,
    /// An upper bound on the restored revision, if known. Equals `revision_min` if the revision is known exactly.
    pub revision_max: Option<Revision>,
    /// The end of the archive.
    pub newest: PointInfo,
    /// When the last archived command was proposed, or the last snapshot was written. Later writes are unknown.
    pub archived_until: WallTime,
    /// No command that is archived made a revision above this one.
    pub revision_archived_max: Revision,
    /// A clock anomaly that makes the requested time ambiguous.
    pub astray: Option<ClockAnomaly>,
}

impl Plan {
    /// The objects to read, starting with the snapshot.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        std::iter::once(&self.full).chain(&self.segments)
    }

    /// The number of bytes to download.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.objects().fold(0, |sum: u64, object| sum.saturating_add(object.bytes))
    }

    /// The size of the objects when unpacked.
    #[must_use]
    pub fn plain_bytes(&self) -> u64 {
        self.objects().fold(0, |sum: u64, object| sum.saturating_add(object.plain_bytes))
    }

    /// A revision above any that clients of the old cluster can have seen, if it stopped by `now`. Adds the most
    /// revisions that it can have issued since the archive ends, and at least a fixed margin.
    pub(crate) fn revision_unseen(&self, now: WallTime) -> Revision {
        let seconds = now.get().saturating_sub(self.archived_until.get()).div_ceil(1000);
        let skipped = seconds.saturating_mul(REVISIONS_PER_SECOND_MAX).max(REVISIONS_SKIPPED_MIN);
        Revision::new(self.revision_archived_max.get().saturating_add(skipped))
    }

    /// Changes the plan to start from a snapshot that ends before `index`. `None` if there is no such snapshot, or if
    /// the log after it has a gap.
    pub(crate) fn starting_before(self, catalogue: &Catalogue, index: u64) -> Option<Self> {
        if self.full.last.index < index {
            return Some(self);
        }
        let full = catalogue.fulls().into_iter().rfind(|full| full.last.index < index)?;
        let (end, path) = catalogue.follow(full.last.into());
        let segments = needed_segments(full, path, self.target).into_iter().cloned().collect();
        (end.index.get() >= *self.index.end()).then(|| Self { full: full.clone(), segments, ..self })
    }

    /// The plan that comes closest to this one without the object `name`, which can't be read.
    pub(crate) fn without(&self, catalogue: &Catalogue, name: &str) -> Option<Self> {
        let until = |index| plan(catalogue, RestorePoint::Index(LogIndex::new(index))).ok();
        if self.full.name != name {
            return until(self.segments.iter().find(|segment| segment.name == name)?.previous?.index);
        }
        let index = self.full.last.index;
        self.clone().starting_before(catalogue, index).or_else(|| until(index.checked_sub(1)?))
    }

    /// The last archived entry that the restore certainly applies, and that a manifest names.
    pub(crate) fn last_certain_entry(&self) -> LogPosition {
        let applied = self.objects().filter(|object| object.last.index <= *self.index.start());
        applied.last().unwrap_or(&self.full).last.into()
    }

    /// Extends a plan for a revision with all log segments up to the next snapshot. This is needed if the manifests
    /// record revisions that are too high. `None` if there are no further segments.
    pub(crate) fn with_later_log(&self, catalogue: &Catalogue) -> Option<Self> {
        let RestorePoint::Revision(wanted) = self.target else { return None };
        let next = catalogue.fulls().into_iter().find(|full| revision(full) > Some(wanted));
        let end = next.map_or(RestorePoint::Latest, |full| RestorePoint::Index(LogIndex::new(full.last.index)));
        let segments = needed_segments(&self.full, catalogue.follow(self.full.last.into()).1, end);
        (segments.len() > self.segments.len())
            .then(|| Self { segments: segments.into_iter().cloned().collect(), ..self.clone() })
    }

    /// The revision at which the restored cluster continues. Unlike [`Self::revision_unseen`], it is also above the
    /// revisions of any cluster that has replaced the archived one since.
    pub(crate) fn new_revision(&self, now: WallTime) -> Revision {
        let revision = self.revision_archived_max.above_unseen(now.max(self.archived_until));
        let is_ahead_of_clock = self.revision_archived_max >= Revision::at_time(now);
        if is_ahead_of_clock { revision.max(self.revision_unseen(now)) } else { revision }
    }
}

/// A part of the archive without a gap: snapshots, and the log after the first of them.
struct ContiguousRange<'a> {
    fulls: Vec<&'a Object>,
    path: Vec<&'a Object>,
    end: LogPosition,
}

impl<'a> ContiguousRange<'a> {
    /// All ranges, oldest first. A snapshot without later log is a range of its own.
    fn all(catalogue: &'a Catalogue) -> Vec<Self> {
        let mut ranges: Vec<Self> = Vec::new();
        for full in catalogue.fulls().into_iter().filter(|full| full.state.is_some()) {
            match ranges.last_mut() {
                Some(last) if full.last.index <= last.end.index.get() => last.fulls.push(full),
                _ => {
                    let (end, path) = catalogue.follow(full.last.into());
                    ranges.push(Self { fulls: vec![full], path, end });
                }
            }
        }
        ranges
    }

    fn first(&self) -> &'a Object {
        self.fulls[0]
    }

    fn window(&self) -> Window {
        Window { from: mark(self.first()), to: self.end_mark() }
    }

    fn end_mark(&self) -> PointInfo {
        let last_full = self.fulls[self.fulls.len() - 1];
        let marked = self.fulls.iter().chain(&self.path).filter(|object| object.last.index == self.end.index.get());
        let written = self.path.iter().filter_map(|object| object.times).map(|(_, last)| last).max();
        PointInfo {
            index: self.end.index,
            revision: marked.filter_map(|object| revision(object)).max(),
            at: written.max(last_full.times.map(|(at, _)| at)).map(WallTime::new),
        }
    }

    /// The time of the range's last write. Earlier entries with future timestamps are ignored: they would hide
    /// revisions that clients have seen since.
    fn written_until(&self) -> Option<WallTime> {
        let last = self.path.iter().rev().find_map(|object| object.times).map(|(_, last)| last);
        last.max(self.fulls[self.fulls.len() - 1].times.map(|(at, _)| at)).map(WallTime::new)
    }
}

pub(in crate::backup) fn mark(object: &Object) -> PointInfo {
    let at = object.times.map(|(_, last)| WallTime::new(last));
    PointInfo { index: LogIndex::new(object.last.index), revision: revision(object), at }
}

fn revision(object: &Object) -> Option<Revision> {
    object.state.map(|state| Revision::new(state.revision))
}

/// The restorable ranges, oldest first. There are several if the archive has gaps.
#[must_use]
pub fn windows(catalogue: &Catalogue) -> Vec<Window> {
    ContiguousRange::all(catalogue).iter().map(ContiguousRange::window).collect()
}

/// Plans a restore to `target`.
///
/// # Errors
/// [`PlanError`].
pub fn plan(catalogue: &Catalogue, target: RestorePoint) -> Result<Plan, PlanError> {
    let ranges = ContiguousRange::all(catalogue);
    let (Some(newest), Some(head)) = (ranges.last(), catalogue.head()) else {
        let segment_count = catalogue.segments().len();
        return Err(if segment_count == 0 { PlanError::Nothing } else { PlanError::NoFull(segment_count) });
    };
    let full = choose_snapshot(&ranges, target)?;
    let (end, path) = catalogue.follow(full.last.into());
    let segments = needed_segments(full, path, target);
    let (before, reached) = match segments.as_slice() {
        [] => (full, full),
        [reached] => (full, *reached),
        [.., before, reached] => (*before, *reached),
    };
    let index = match target {
        RestorePoint::Index(index) => index.get()..=index.get(),
        RestorePoint::Latest => end.index.get()..=end.index.get(),
        RestorePoint::Time(time) => {
            // Timestamps can go backwards, so the restore may stop anywhere from the first segment that ends after
            // `time`.
            let later = point_in_time::first_ending_after(&segments, time).filter(|at| at + 1 < segments.len());
            let start = later.map_or(before, |at| at.checked_sub(1).map_or(full, |before| segments[before]));
            start.last.index..=reached.last.index
        }
        RestorePoint::Revision(wanted) => {
            let mut below = segments.iter().filter(|object| revision(object).is_some_and(|revision| revision < wanted));
            below.next_back().map_or(full, |object| *object).last.index..=reached.last.index
        }
    };
    let (revision_min, revision_max) = match target {
        RestorePoint::Revision(revision) => (revision, Some(revision)),
        RestorePoint::Latest | RestorePoint::Time(_) | RestorePoint::Index(_) => {
            let known = std::iter::once(full).chain(segments.iter().copied());
            let before = known.filter(|object| object.last.index <= *index.start());
            (before.filter_map(revision).next_back().unwrap_or_default(), revision(reached))
        }
    };
    let astray = if let RestorePoint::Time(time) = target { ClockAnomaly::find(full, &segments, time) } else { None };
    Ok(Plan {
        cluster: catalogue.cluster(),
        target,
        full: full.clone(),
        segments: segments.into_iter().cloned().collect(),
        index,
        revision_min,
        revision_max,
        newest: newest.end_mark(),
        // Not the time of the last manifest: pruning and copying also write manifests, long after the last entry.
        archived_until: newest.written_until().unwrap_or_else(|| WallTime::new(head.written_at)),
        revision_archived_max: revision_max_of(catalogue),
        astray,
    })
}

/// The snapshot to begin with.
fn choose_snapshot<'a>(ranges: &[ContiguousRange<'a>], target: RestorePoint) -> Result<&'a Object, PlanError> {
    let windows = || ranges.iter().map(ContiguousRange::window).collect();
    let outside = || PlanError::Outside { target, windows: windows() };
    // Whether a snapshot is at or before the point.
    let fits = |full: &Object| match target {
        RestorePoint::Latest => true,
        RestorePoint::Index(index) => full.last.index <= index.get(),
        RestorePoint::Revision(wanted) => revision(full).is_some_and(|revision| revision <= wanted),
        RestorePoint::Time(time) => full.times.is_some_and(|(at, _)| at <= time.get()),
    };
    let at = ranges.iter().rposition(|range| fits(range.first())).ok_or_else(outside)?;
    let range = &ranges[at];
    let next = ranges.get(at + 1);
    let end = range.end_mark();
    // Whether the point is certainly after the range.
    let beyond = match target {
        RestorePoint::Latest => false,
        RestorePoint::Index(index) => index > end.index,
        RestorePoint::Revision(wanted) => end.revision.is_some_and(|revision| wanted > revision),
        // Writes after the last archived entry are unknown.
        RestorePoint::Time(time) => Some(time) > end.at,
    };
    match (beyond, next) {
        (false, _) => {}
        (true, None) => {
            return Err(match (target, end.at) {
                (RestorePoint::Time(wanted), Some(end)) => PlanError::Beyond { wanted, end },
                _ => outside(),
            });
        }
        (true, Some(next)) => {
            let after = end.index.get() + 1;
            let before = next.first().last.index - 1;
            return Err(PlanError::Gap { target, after, before, windows: windows() });
        }
    }
    let fits_with_margin = |full: &&&Object| match target {
        RestorePoint::Time(time) => {
            full.times.is_some_and(|(at, _)| at.saturating_add(CLOCK_SKEW_MARGIN_MS) <= time.get())
        }
        _ => fits(full),
    };
    Ok(range.fulls.iter().rev().find(fits_with_margin).copied().unwrap_or_else(|| range.first()))
}

/// The segments after `full` that are needed to reach `target`.
fn needed_segments<'a>(full: &'a Object, path: Vec<&'a Object>, target: RestorePoint) -> Vec<&'a Object> {
    if let RestorePoint::Time(time) = target {
        return point_in_time::segments_until(full, path, time);
    }
    // A corrupt member may have recorded revisions that were too high. Trust recorded revisions only from their last
    // decrease on.
    let marked: Vec<&Object> = path.iter().copied().filter(|object| object.state.is_some()).collect();
    let fallen = marked.windows(2).rfind(|pair| revision(pair[0]) > revision(pair[1]));
    let trusted_from = fallen.map_or(0, |pair| pair[1].last.index);
    let mut needed = Vec::new();
    let mut before = full;
    for segment in path {
        let is_reached = match target {
            RestorePoint::Latest | RestorePoint::Time(_) => false,
            RestorePoint::Index(index) => before.last.index >= index.get(),
            RestorePoint::Revision(wanted) => before.last.index >= trusted_from && revision(before) >= Some(wanted),
        };
        if is_reached {
            break;
        }
        needed.push(segment);
        before = segment;
    }
    needed
}

/// An upper bound on archived revisions: the newest recorded one, plus the most that later segments can have created.
pub(crate) fn revision_max_of(catalogue: &Catalogue) -> Revision {
    let marked = catalogue.objects().filter_map(|object| Some((object.last.index, revision(object)?)));
    let (index, newest) = marked.max().unwrap_or_default();
    let later = catalogue.segments().into_iter().filter(|object| object.last.index > index);
    let made = later.map(|object| object.plain_bytes / COMMAND_BYTES_MIN).fold(0, u64::saturating_add);
    Revision::new(newest.get().saturating_add(made))
}

/// The plan for `target`, or for a point closer to its snapshot until the plan `fits` or needs no log.
pub(crate) fn plan_within(
    catalogue: &Catalogue,
    target: RestorePoint,
    fits: impl Fn(&Plan) -> bool,
) -> Result<Plan, PlanError> {
    let mut chosen = plan(catalogue, target)?;
    while !fits(&chosen) {
        let halfway = chosen.full.last.index.midpoint(*chosen.index.end());
        match plan(catalogue, RestorePoint::Index(LogIndex::new(halfway))) {
            Ok(closer) if closer.index.end() < chosen.index.end() => chosen = closer,
            _ => break,
        }
    }
    Ok(chosen)
}

/// The objects that lead to the end of an archive.
///
/// An archive holds only committed entries. So local data that lacks the archive's last entry is either behind, or ends
/// with entries that were never committed. Local data that has that entry needs nothing from the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CatchUpPlan {
    pub(crate) cluster: ClusterId,
    /// The archived snapshot that replaces the local data; `None` if the segments continue the local data.
    pub(crate) full: Option<Object>,
    /// The entry after which the segments are applied. Local entries after it are not used.
    pub(crate) after: LogPosition,
    pub(crate) segments: Vec<Object>,
    /// The last entry that is reached.
    pub(crate) end: LogPosition,
}

impl CatchUpPlan {
    /// The plan that reaches furthest with the smallest download; `None` if the archive adds nothing.
    ///
    /// `is_local` says whether the local data includes a committed entry. `committed` lists entries that are known to
    /// be committed, and must include the end of the local snapshot.
    pub(crate) fn new(
        catalogue: &Catalogue,
        committed: impl IntoIterator<Item = LogPosition>,
        is_local: impl Fn(LogPosition) -> bool,
    ) -> Option<Self> {
        let plan = |full: Option<&Object>, after| Self { full: full.cloned(), ..Self::log_after(catalogue, after) };
        let archived = catalogue.objects().flat_map(|object| [object.previous, Some(object.last)]).flatten();
        let common = archived.map(LogPosition::from).chain(committed).filter(|entry| is_local(*entry)).max();
        let from_local = common.map(|after| plan(None, after));
        let from_snapshot = catalogue.newest_full().map(|full| plan(Some(full), full.last.into()));
        let useful = from_local.into_iter().chain(from_snapshot).filter(|plan| !is_local(plan.end));
        useful.max_by_key(|plan| (plan.end, std::cmp::Reverse(plan.bytes())))
    }

    /// The plan that reads only the log after an entry, as far as it has no gap.
    pub(crate) fn log_after(catalogue: &Catalogue, after: LogPosition) -> Self {
        let (end, path) = catalogue.follow(after);
        Self { cluster: catalogue.cluster(), full: None, after, segments: path.into_iter().cloned().collect(), end }
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.full.iter().chain(&self.segments)
    }

    /// The number of bytes to download.
    pub(crate) fn bytes(&self) -> u64 {
        self.objects().map(|object| object.bytes).fold(0, u64::saturating_add)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.objects().any(|object| is_encrypted(&object.name))
    }
}

#[cfg(test)]
mod tests;
