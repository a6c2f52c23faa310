//! Saves the writes that an old member has and the new cluster lacks, before the member rejoins.
//!
//! The file is in the data directory, so it is encrypted if that is.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use crate::encryption::DataFile;
use crate::host::data_files::UNRECOVERED;
use crate::migrate::formats::Format;
use crate::migrate::formats::write::{WriteError, Writer};
use crate::node::{Ancestor, RecoverySource, Survivor};
use crate::raft::LogConfig;
use crate::state::{Change, RangeRead, StateReader};
use crate::types::{ClusterId, Key, KeyRange, Revision};

/// The most records, and the most bytes, that are read at a time.
const PAGE_RECORDS: usize = 1_000;
const PAGE_BYTES: usize = 4 << 20;

/// What only the old cluster has.
#[derive(Debug)]
pub(crate) struct Unrecovered {
    /// The number of revisions, except those of which a compaction has left nothing. `None` if it is unknown which
    /// ones the new cluster has, so that all keys are saved.
    pub(crate) writes: Option<usize>,
    /// The file with the last value of each key that was written, for `import`, and the number of these keys.
    pub(crate) saved: Option<(PathBuf, usize)>,
    pub(crate) deleted: BTreeSet<Key>,
}

/// Reads the stopped member of `cluster` in `dir`. The error says why its data can't be read or saved.
pub(super) async fn save(dir: &Path, cluster: ClusterId, recovered: Option<Ancestor>) -> Result<Unrecovered, String> {
    let source = Survivor::open(dir, LogConfig::default()).await.map_err(|error| error.to_string())?;
    let RecoverySource::Survivor(survivor) = source else { return Err("a recovery is unfinished".to_owned()) };
    let path = dir.join(format!("{}{cluster}.jsonl", UNRECOVERED.name));
    let saved = survivor.read_unrecovered(recovered, |state, shared| write_file(state, shared, &path)).await;
    let nothing = || Ok(Unrecovered { writes: Some(0), saved: None, deleted: BTreeSet::new() });
    let saved = saved.map_err(|error| error.to_string())?.unwrap_or_else(nothing);
    saved.map_err(|error| format!("can't write {}: {error}", path.display()))
}

/// The files that earlier runs have saved.
pub(super) fn earlier_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let saved = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(UNRECOVERED.name.as_bytes()));
    Vec::from_iter(saved.map(|entry| entry.path()).collect::<BTreeSet<_>>())
}

fn write_file(state: &StateReader, shared: Option<Revision>, path: &Path) -> io::Result<Unrecovered> {
    let after = shared.unwrap_or_default();
    let (mut revisions, deleted) = shared.map(|after| read_history(state, after)).transpose()?.unwrap_or_default();
    let mut writer = Writer::new(Format::Jsonl, BufWriter::new(DataFile::create(path)?))?;
    let view = state.view();
    let mut read =
        RangeRead { limit: PAGE_RECORDS, bytes_max: PAGE_BYTES, keys_only: false, ..RangeRead::keys(KeyRange::all()) };
    loop {
        let page = view.range(&read).map_err(io::Error::other)?;
        for record in page.records.iter().filter(|record| record.meta.mod_revision > after) {
            revisions.insert(record.meta.mod_revision);
            let written = match record.meta.lease.get() {
                0 => writer.put(record.key.as_bytes(), &record.value),
                lease => writer.put_leased(record.key.as_bytes(), &record.value, lease),
            };
            written.map_err(|error| match error {
                WriteError::Failed(error) => error,
                WriteError::Unsupported(error) => io::Error::other(error.to_string()),
            })?;
        }
        let Some(last) = page.records.last().filter(|_| page.more) else { break };
        read.range = KeyRange::new([last.key.as_bytes(), &b"\0"[..]].concat(), None).map_err(io::Error::other)?;
    }
    let count = writer.written();
    Ok(Unrecovered {
        writes: shared.map(|_| revisions.len()),
        saved: finish(writer.finish()?, path.to_owned(), count)?,
        deleted,
    })
}

/// The revisions after `after`, and the keys whose last change among them is a deletion.
fn read_history(state: &StateReader, mut after: Revision) -> io::Result<(BTreeSet<Revision>, BTreeSet<Key>)> {
    let mut revisions = BTreeSet::new();
    let mut deleted = BTreeSet::new();
    after = after.max(state.applied().compacted);
    while after < state.applied().revision {
        let page = state.changes_after(after, PAGE_RECORDS, PAGE_BYTES).map_err(io::Error::other)?;
        let (records, end) = page.map_err(io::Error::other)?;
        for record in records {
            revisions.insert(record.revision);
            match record.change {
                Change::Delete => deleted.insert(record.key),
                Change::Put { .. } => deleted.remove(&record.key),
            };
        }
        after = end;
    }
    Ok((revisions, deleted))
}

/// Makes a file durable, or removes it if it has no key.
fn finish(out: BufWriter<DataFile>, path: PathBuf, keys: usize) -> io::Result<Option<(PathBuf, usize)>> {
    let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    if keys == 0 {
        return std::fs::remove_file(&path).map(|()| None);
    }
    file.flush()?;
    file.sync_all()?;
    Ok(Some((path, keys)))
}
