//! Applies the committed log at startup, before openraft runs.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures::TryStreamExt;
use openraft::{EntryPayload, RaftLogReader as _};

use super::StateStore;
use crate::clock;
use crate::host;
use crate::raft::log_store::LogStore;
use crate::raft::types::Entry;
use crate::state::StateReader;
use crate::types::LogPosition;

/// The entries that a replay applies together.
const REPLAY_ENTRIES: usize = 64;

/// With rows of this size, most keys of a replay need a page from the disk. [`READ_AHEAD_ENTRIES`] then load theirs in
/// parallel.
const READ_AHEAD_ROW_BYTES_MIN: u64 = if cfg!(test) { 64 * 1024 } else { 128 * 1024 * 1024 };
const READ_AHEAD_ENTRIES: usize = 8;

impl StateStore {
    /// Applies the committed log at startup. Returns `false` if it stopped early, because disk space is lacking or a
    /// value is corrupt. openraft's own replay would wait, and the member could neither vote nor reach the others
    /// meanwhile.
    pub(in crate::raft) async fn replay(&mut self, log: &mut LogStore) -> io::Result<bool> {
        if self.postponed.is_some() {
            return Ok(false);
        }
        let next = |position: Option<LogPosition>| position.map_or(0, |position| position.index.next().get());
        let from = next(self.publisher.applied.borrow().position);
        let to = next(log.committed());
        let reader = self.reader.load_full();
        let started = clock::now();
        let is_large = reader.row_bytes().is_ok_and(|bytes| bytes >= READ_AHEAD_ROW_BYTES_MIN);
        for first in (from..to).step_by(REPLAY_ENTRIES) {
            // If the log has a gap, leave it to openraft to report.
            if first != next(self.publisher.applied.borrow().position) || first < next(log.purged()) {
                break;
            }
            let entries = log.entries_stream(first..to.min(first + REPLAY_ENTRIES as u64)).await;
            let reader = is_large.then(|| Arc::clone(&reader));
            let entries = entries.map_ok(move |entry| read_ahead(reader.clone(), entry));
            let entries = pin!(entries.try_buffered(READ_AHEAD_ENTRIES).map_ok(|entry| (entry, None)));
            if !self.apply_all(entries, true).await.inspect_err(|error| self.fail(error))? {
                return Ok(false);
            }
        }
        tracing::debug!(
            entries = to.saturating_sub(from),
            seconds = started.elapsed().as_secs_f64(),
            "replayed the log"
        );
        Ok(true)
    }
}

/// Returns an entry once `reader`, if there is one, has cached what applying it looks up.
async fn read_ahead(reader: Option<Arc<StateReader>>, entry: Entry) -> io::Result<Entry> {
    if let (Some(reader), EntryPayload::Normal(batch)) = (reader, &entry.payload) {
        let batch = batch.clone();
        host::blocking(move || reader.read_ahead_for(&batch)).await?;
    }
    Ok(entry)
}
