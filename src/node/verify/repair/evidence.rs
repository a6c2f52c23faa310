//! The files of a quarantine in the data directory.
//!
//! ```text
//! quarantined.json               exists while the replica must not serve: cluster, member and report
//! disputed.json                  exists while no majority decides: cluster, member and the members that differ
//! diverged/<unix ms>/state/      the state store and the snapshots that the newest repair has replaced
//! diverged/<unix ms>/snapshots/
//! diverged/<unix ms>/report.json the report, once the repair is complete
//! ```
//!
//! Reports name keys, so they are encrypted in an encrypted directory. An unreadable marker counts as a quarantine. The
//! marker of another member or cluster is void, because the data has been replaced since.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::encryption::DataFile;
use crate::node::datadir::error::DirectoryError;
use crate::node::verify::DifferenceReport;
use crate::types::{ClusterId, NodeId};

const MARKER: &str = crate::host::data_files::QUARANTINED.name;
const DISPUTE: &str = crate::host::data_files::DISPUTED.name;
const FOLDERS: &str = crate::host::data_files::DIVERGED.name;
const REPORT: &str = "report.json";

/// How many earlier reports are kept.
const REPORTS_KEPT: usize = 8;

/// The longest file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Serialize, Deserialize)]
struct Marker {
    cluster: ClusterId,
    member: NodeId,
    report: DifferenceReport,
}

/// Removes the old state and snapshots from the folder of a repair.
pub(super) fn remove_data(folder: &Path) -> io::Result<()> {
    [folder.join("snapshots"), folder.join("state")]
        .iter()
        .filter(|part| part.exists())
        .try_for_each(fs::remove_dir_all)
}

/// The quarantine files of one member. All methods block on the disk.
#[derive(Clone)]
pub(in crate::node::verify) struct Evidence {
    data_dir: PathBuf,
    cluster: ClusterId,
    member: NodeId,
}

impl Evidence {
    pub(in crate::node::verify) fn new(data_dir: PathBuf, cluster: ClusterId, member: NodeId) -> Self {
        Self { data_dir, cluster, member }
    }

    /// The report of the quarantine, if this member is quarantined.
    pub(in crate::node::verify) fn read_marker(&self) -> Option<DifferenceReport> {
        let path = self.data_dir.join(MARKER);
        match read::<Marker>(&path) {
            Ok(marker) if (marker.cluster, marker.member) == (self.cluster, self.member) => Some(marker.report),
            Ok(_) => {
                // If this fails, the marker is ignored again at the next start.
                let _ = fs::remove_file(&path);
                None
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let reason = format!("it was quarantined before its restart, and {MARKER} can't be read: {error}");
                Some(DifferenceReport { detected_at: clock::wall(), reason, ..DifferenceReport::default() })
            }
        }
    }

    pub(super) fn write_marker(&self, report: &DifferenceReport) -> io::Result<()> {
        write(&self.data_dir, MARKER, &Marker { cluster: self.cluster, member: self.member, report: report.clone() })
    }

    /// The members that differed from this one before its restart, if no majority had decided.
    pub(in crate::node::verify) fn read_dispute(&self) -> BTreeSet<NodeId> {
        match read::<(ClusterId, NodeId, BTreeSet<NodeId>)>(&self.data_dir.join(DISPUTE)) {
            Ok((cluster, member, others)) if (cluster, member) == (self.cluster, self.member) => others,
            Ok(_) | Err(_) => BTreeSet::new(),
        }
    }

    pub(in crate::node::verify) fn write_dispute(&self, others: &BTreeSet<NodeId>) -> io::Result<()> {
        match others.is_empty() {
            true => fs::remove_file(self.data_dir.join(DISPUTE)),
            false => write(&self.data_dir, DISPUTE, &(self.cluster, self.member, others)),
        }
    }

    /// The folder that keeps the diverged data for `report`. Does not touch the disk.
    pub(in crate::node::verify) fn folder(&self, report: &DifferenceReport) -> PathBuf {
        self.data_dir.join(FOLDERS).join(report.detected_at.get().to_string())
    }

    /// The folders under `diverged/`, oldest first.
    fn folders(&self) -> Vec<PathBuf> {
        let root = self.data_dir.join(FOLDERS);
        let entries = fs::read_dir(&root).into_iter().flatten().flatten();
        let mut times: Vec<u64> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        times.sort_unstable();
        times.into_iter().map(|time| root.join(time.to_string())).collect()
    }

    /// The reports of completed repairs, oldest first.
    pub(in crate::node::verify) fn repairs(&self) -> Vec<DifferenceReport> {
        self.folders().iter().filter_map(|folder| read(&folder.join(REPORT)).ok()).collect()
    }

    /// Creates the folder for a repair. Removes the data of earlier repairs, because the refill needs the disk space.
    pub(super) fn prepare_folder(&self, report: &DifferenceReport) -> io::Result<PathBuf> {
        let folder = self.folder(report);
        for (age, earlier) in self.folders().into_iter().rev().filter(|earlier| *earlier != folder).enumerate() {
            if age < REPORTS_KEPT { remove_data(&earlier) } else { fs::remove_dir_all(earlier) }?;
        }
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// Keeps the report of a completed repair, and removes the marker.
    pub(super) fn finish(&self, report: &DifferenceReport) -> io::Result<()> {
        let folder = self.folder(report);
        fs::create_dir_all(&folder)?;
        write(&folder, REPORT, report)?;
        match fs::remove_file(self.data_dir.join(MARKER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => File::open(&self.data_dir)?.sync_all(),
        }
    }
}

/// Refuses the directory of a quarantined member as the source of a new cluster.
pub(in crate::node) fn check_not_quarantined(data_dir: &Path) -> Result<(), DirectoryError> {
    let marker = data_dir.join(MARKER);
    if !marker.exists() {
        return Ok(());
    }
    let reason = format!(
        "its replica is corrupt or was outvoted, and is quarantined; use another member or a backup, or remove {} to \
         accept its data",
        marker.display()
    );
    Err(DirectoryError::Io { action: "recover from", path: data_dir.to_owned(), source: io::Error::other(reason) })
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let mut bytes = Vec::new();
    DataFile::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Replaces a file atomically and durably.
fn write(folder: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    let temporary = folder.join(format!("{name}.tmp"));
    let mut file = DataFile::create(&temporary)?;
    file.write_all(&serde_json::to_vec_pretty(value)?)?;
    file.sync_all()?;
    fs::rename(&temporary, folder.join(name))?;
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::WallTime;

    fn evidence(dir: &Path, member: u64) -> Evidence {
        Evidence::new(dir.to_owned(), ClusterId::new(7), NodeId::new(member))
    }

    fn report(at: u64) -> DifferenceReport {
        DifferenceReport { detected_at: WallTime::new(at), reason: "a reason".into(), ..DifferenceReport::default() }
    }

    #[test]
    fn a_quarantine_marker_applies_to_one_member_id_until_the_repair_finishes() {
        let dir = tempfile::tempdir().unwrap();
        let files = evidence(dir.path(), 1);
        assert_eq!(files.read_marker(), None);
        files.write_marker(&report(5)).unwrap();
        assert_eq!(files.read_marker(), Some(report(5)));
        files.finish(&report(5)).unwrap();
        assert_eq!((files.read_marker(), files.repairs()), (None, vec![report(5)]));

        files.write_marker(&report(6)).unwrap();
        assert_eq!(evidence(dir.path(), 2).read_marker(), None, "the node has rejoined under another id");
    }

    #[test]
    fn an_unreadable_marker_file_keeps_the_replica_quarantined() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MARKER), "{").unwrap();
        assert!(evidence(dir.path(), 1).read_marker().unwrap().reason.contains("can't be read"));
    }

    #[test]
    fn quarantined_data_is_kept_only_for_the_newest_repair() {
        let dir = tempfile::tempdir().unwrap();
        let files = evidence(dir.path(), 1);
        for at in 1..=12 {
            fs::create_dir(files.prepare_folder(&report(at)).unwrap().join("state")).unwrap();
            files.finish(&report(at)).unwrap();
        }
        assert_eq!(files.repairs(), (4..=12).map(report).collect::<Vec<_>>());
        let with_data: Vec<_> = files.folders().into_iter().filter(|folder| folder.join("state").exists()).collect();
        assert_eq!(with_data, [files.folder(&report(12))]);
    }
}
