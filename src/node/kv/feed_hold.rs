//! How much history is kept for the changes that feeds have yet to deliver.
//!
//! The hold lowers the revision of a compaction before it is proposed. So every member and every snapshot has the held
//! changes, and they survive a restart and a failover.
//!
//! A mirror holds nothing: its position is a revision of another cluster.

use std::cmp::Reverse;

use serde::Deserialize;

use crate::raft::DiskReport;
use crate::state::{Applied, Mirror};
use crate::types::{ClusterId, Revision};

/// A feed without a limit of its own holds up to 1/N of the disk.
const HOLD_DISK_PART: u64 = 10;

/// The part of a feed's declaration that matters here.
#[derive(Deserialize)]
struct HoldSetting {
    hold_bytes: Option<u64>,
}

/// The limits that the disks set for a hold, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct HoldSpace {
    default: u64,
    /// What writes may still take on a majority. No hold exceeds it, so a hold shrinks before it can stop writes.
    spare: u64,
}

impl HoldSpace {
    /// `reports` are those of the reachable ones among `voters`.
    pub(super) fn new(disk_bytes: Option<u64>, voters: usize, reports: impl IntoIterator<Item = DiskReport>) -> Self {
        let spare = |report: DiskReport| if report.is_short { 0 } else { report.spare };
        let mut spares: Vec<u64> = reports.into_iter().map(spare).collect();
        spares.sort_unstable_by_key(|spare| Reverse(*spare));
        Self {
            // Some file systems report a size of zero.
            default: disk_bytes.filter(|size| *size > 0).map_or(u64::MAX, |size| size / HOLD_DISK_PART),
            spare: spares.get(voters / 2).or(spares.last()).copied().unwrap_or(u64::MAX),
        }
    }
}

/// The revision beyond which no compaction may go; `None` if no feed holds history.
pub(super) fn oldest_needed(applied: &Applied, cluster: Option<ClusterId>, space: HoldSpace) -> Option<Revision> {
    // Between two samples, the timeline does not show which part of the history would fit.
    if applied.timeline.unsampled_bytes() > space.spare {
        return None;
    }
    // A feed from before a restore begins with a gap, whatever is kept.
    let continues = |feed: &Mirror| feed.progress.source.is_none_or(|id| id == ClusterId::ZERO || Some(id) == cluster);
    let feeds = applied.mirrors.iter().map(|(_, sync)| sync).filter(|sync| sync.is_feed() && continues(sync));
    let needed = feeds.filter_map(|feed| {
        let declared = serde_json::from_slice(&feed.declaration).ok().and_then(|HoldSetting { hold_bytes }| hold_bytes);
        let bytes = Some(declared.unwrap_or(space.default).min(space.spare)).filter(|bytes| *bytes > 0)?;
        Some(applied.timeline.revision_within(bytes).unwrap_or_default().max(feed.progress.revision))
    });
    needed.min()
}
