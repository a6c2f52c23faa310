//! Plans how a recovery gets the archived entries that its own data lacks. Does no I/O.
//!
//! An archive holds only committed entries. So local data that lacks the archive's last entry is either behind, or ends
//! with entries that were never committed. Local data that has that entry needs nothing from the archive.

use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::is_encrypted;
use crate::backup::format::manifest::Object;
use crate::types::{ClusterId, LogPosition};

/// The objects that lead to the end of an archive.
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
mod tests {
    use super::*;
    use crate::backup::format::layout::Kind;
    use crate::backup::format::manifest::{ManifestPosition, Sha};

    fn at(index: u64) -> ManifestPosition {
        ManifestPosition { term: 1, leader: 1, index }
    }

    /// A segment with the entries after `previous`, or else a snapshot.
    fn object(previous: Option<u64>, last: u64, bytes: u64) -> Object {
        Object {
            name: format!("{previous:?}-{last}"),
            kind: if previous.is_some() { Kind::Log } else { Kind::Full },
            bytes,
            sha256: Sha([0; 32]),
            plain_bytes: bytes,
            previous: previous.map(at),
            last: at(last),
            state: None,
            times: None,
        }
    }

    /// Whether the plan uses a snapshot, and its range, for local data that is right up to `local`.
    fn plan(objects: &[Object], committed: u64, local: u64) -> Option<(bool, u64, u64)> {
        let catalogue = Catalogue::of(ClusterId::new(1), objects.to_vec());
        let plan = CatchUpPlan::new(&catalogue, [at(committed).into()], |entry| entry.index.get() <= local)?;
        Some((plan.full.is_some(), plan.after.index.get(), plan.end.index.get()))
    }

    #[test]
    fn a_catch_up_reaches_the_archives_end_with_the_smallest_download() {
        let objects =
            [object(Some(10), 20, 900), object(Some(20), 30, 1), object(Some(30), 40, 1), object(None, 30, 100)];
        assert_eq!(plan(&objects, 5, 45), None);
        assert_eq!(plan(&objects, 5, 40), None);
        assert_eq!(plan(&objects, 5, 25), Some((false, 20, 40)));
        assert_eq!(plan(&objects, 23, 25), Some((false, 23, 40)));
        assert_eq!(plan(&objects, 28, 25), Some((false, 20, 40)), "the committed entry is in a lost end");
        assert_eq!(plan(&objects, 12, 15), Some((true, 30, 40)), "the snapshot is smaller than the log");
        assert_eq!(plan(&objects, 5, 8), Some((true, 30, 40)), "the log does not reach back");
    }

    #[test]
    fn local_data_bridges_a_gap_in_the_archive() {
        let objects = [object(None, 10, 1), object(Some(20), 30, 1)];
        assert_eq!(plan(&objects, 15, 22), Some((false, 20, 30)));
        assert_eq!(plan(&objects, 15, 19), None);
    }
}
