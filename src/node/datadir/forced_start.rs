//! A marker file that exists if the last start had etcd's `--force-new-cluster`. A flag that was left in a unit must not
//! split the cluster at the next restart.

use std::fs::{self, File};
use std::io;
use std::path::Path;

pub(crate) const FORCED_MARKER: &str = crate::host::data_files::FORCED_NEW_CLUSTER.name;

/// Durably creates or removes the marker.
pub(crate) fn record_forced_start(dir: &Path, is_forced: bool) -> io::Result<()> {
    let path = dir.join(FORCED_MARKER);
    match (is_forced, path.try_exists()?) {
        (true, false) => File::create_new(path)?.sync_all()?,
        (false, true) => fs::remove_file(path)?,
        (true, true) | (false, false) => return Ok(()),
    }
    File::open(dir)?.sync_all()
}
