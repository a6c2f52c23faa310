//! Measures the state and the snapshots for `policy`. Files are compared by their inodes in each folder's listing.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::{SnapshotHandle, SnapshotStore};
use crate::replica::disks::{self, entries};
use crate::replica::membership::count_voters;
use crate::replica::policy::{CompactionStatus, LogSizes, Measurements, SnapshotFileSizes, SnapshotSizes, StateSizes};
use crate::replica::space::data_dir_of;
use crate::state::StateReader;
use crate::state::snapshot::folder_index;

/// sled pads a page to the next size of its slots, which on average adds less than the page divided by this.
const PADDING_DIVISOR: u64 = 8;

/// The files of a folder, by device and inode.
type Listing = BTreeMap<(u64, u64), ListedFile>;

#[derive(Clone, Copy)]
struct ListedFile {
    /// The number of the value file that it is or belongs to.
    number: Option<u64>,
    bytes: u64,
}

fn list(folder: &Path) -> Listing {
    let files = entries(folder).filter_map(|entry| {
        let file = entry.metadata().ok()?;
        let number = entry.path().file_stem()?.to_str()?.parse().ok();
        Some(((file.dev(), file.ino()), ListedFile { number, bytes: file.len() }))
    });
    files.collect()
}

/// The size of the files that are in none of the `others`.
fn bytes_beside(files: &Listing, others: &[&Listing]) -> u64 {
    let own = files.iter().filter(|(inode, _)| others.iter().all(|other| !other.contains_key(inode)));
    own.map(|(_, file)| file.bytes).sum()
}

impl SnapshotHandle {
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.meta().position.map(|position| position.index.get())
    }
}

impl SnapshotStore {
    /// `state_dir` is the directory of the state store. Blocks on the disk.
    pub(crate) fn measure(&self, reader: &StateReader, state_dir: &Path, log: LogSizes) -> Measurements {
        let state = self.measure_state(reader);
        Measurements {
            log,
            state,
            snapshots: self.measure_snapshots(reader, state_dir, state.voters == 1),
            disks: disks::measure(&data_dir_of(&self.dir)),
            is_short: self.disk.report().is_short,
            is_catch_up_blocked: self.disk.is_catch_up_blocked(),
            awaits_refill: false,
            is_stale: false,
        }
    }

    fn measure_state(&self, reader: &StateReader) -> StateSizes {
        let applied = reader.applied();
        let overlay = reader.overlay_bytes() as u64;
        let bytes = reader.engine_bytes().ok();
        let (values, garbage) = reader.live_and_garbage_bytes();
        let compaction = if reader.is_removing_versions() {
            CompactionStatus::Running
        } else if reader.has_versions_to_remove() {
            CompactionStatus::Waiting
        } else if reader.has_compacted_since(&self.newest().map(|file| file.meta().applied()).unwrap_or_default()) {
            CompactionStatus::Finished
        } else {
            CompactionStatus::Idle
        };
        let rows = reader.row_bytes().unwrap_or(bytes.unwrap_or(0).saturating_sub(values + garbage));
        StateSizes {
            applied: applied.position.map(|position| position.index.get()),
            voters: count_voters(&applied.membership).unwrap_or(0),
            bytes,
            rows,
            live_rows: reader.live_row_bytes().map_or(rows, |live| rows.min(live + live / PADDING_DIVISOR)),
            overlay,
            values,
            garbage,
            compaction,
            is_compaction_overdue: reader.is_compaction_overdue(),
            is_collection_limited: reader.is_garbage_collection_limited(),
        }
    }

    fn measure_snapshots(&self, reader: &StateReader, state_dir: &Path, is_sole_voter: bool) -> SnapshotSizes {
        let is_wrong_kind = self.check_kind(reader);
        // No handle is held during the listings, because it would keep its snapshot from being replaced.
        let describe = |file: &SnapshotHandle| {
            let index = file.last_index();
            let data = file.data_bytes();
            let is_in_use = file.is_in_use();
            let sizes = SnapshotFileSizes { index, data, is_in_use, ..SnapshotFileSizes::default() };
            (sizes, file.folder().map(Path::to_owned), file.has_copies())
        };
        let intact: Vec<_> = self.files.lock().iter().filter(|file| !file.is_corrupt()).map(describe).collect();
        let mut in_use = list(&state_dir.join("values"));
        let numbers = reader.value_files().unwrap_or_default();
        // An engine in memory has no files to link, so its snapshots have copies too.
        let is_in_memory = in_use.is_empty();
        in_use.extend(list(&data_dir_of(&self.dir).join(disks::LOG)));
        let mut files = Vec::new();
        let mut all = Listing::new();
        let mut current_copies = Listing::new();
        for (mut sizes, folder, has_copies) in intact {
            if let Some(listing) = folder.as_deref().map(list) {
                if is_in_memory || is_sole_voter && has_copies && files.is_empty() {
                    let is_current =
                        |file: &ListedFile| file.number.is_some_and(|number| numbers.contains_key(&number));
                    current_copies.extend(listing.iter().filter(|(_, file)| is_current(file)));
                }
                sizes.surplus = Some(bytes_beside(&listing, &[&in_use, &current_copies]));
                sizes.last_linked = listing.values().filter_map(|file| file.number).max().filter(|_| !has_copies);
                all.extend(listing);
            }
            files.push(sizes);
        }
        // A corrupt snapshot takes space too, and so will the one that replaces it.
        let corrupt_folder = self.corrupt_shared().and_then(|file| file.folder().map(Path::to_owned));
        all.extend(corrupt_folder.as_deref().map(list).unwrap_or_default());
        let retained = bytes_beside(&all, &[&in_use]);
        self.sharing.retained_bytes.store(retained, Ordering::Relaxed);
        SnapshotSizes {
            files,
            next: self
                .newest()
                .or_else(|| self.corrupt_shared())
                .map(|newest| self.sizes_of(&newest))
                .unwrap_or_default(),
            retained,
            unfinished: if is_sole_voter { bytes_beside(&self.list_unfinished(), &[&in_use, &all]) } else { 0 },
            is_sharing: self.is_sharing(),
            is_corrupt: self.corrupt_shared().is_some(),
            is_wrong_kind,
        }
    }

    /// The value files of the snapshot that is being written.
    fn list_unfinished(&self) -> Listing {
        let complete: Vec<_> = self.files.lock().iter().filter_map(|file| Some(file.folder()?.to_owned())).collect();
        let newest = self.newest().and_then(|file| file.meta().position).unwrap_or_default().index;
        entries(&self.dir)
            .filter(|entry| entry.file_name().to_str().and_then(folder_index) >= Some(newest))
            .filter(|folder| !complete.contains(&folder.path()))
            .flat_map(|folder| list(&folder.path()))
            .collect()
    }
}
