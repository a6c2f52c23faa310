//! Streaming upload of a large log object.
//!
//! Only a few upload parts and batches of entries are in memory at a time. The object appears in the store only when it
//! is complete. `transfer` uploads small objects in one request.

use std::io::{self, BufWriter, Write as _};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::repository::{PART_BYTES, Repository, Upload};
use super::transfer::{Part, PartWriter, StoreDataError, object};
use crate::backup::format::layout::{Kind, Layout};
use crate::backup::format::manifest::Object;
use crate::backup::format::seal::{Recipients, SealSummary, SealWriter};
use crate::backup::format::segment::{SegmentEnd, SegmentHeader, SegmentWriter, StateMark};
use crate::backup::restore::point_in_time::{self, TimeRange};
use crate::host;
use crate::state::LogEntry;
use crate::types::{ClusterId, LogPosition};

/// How many batches of entries may wait to be compressed.
const BATCHES_WAITING: usize = 1;

/// Describes a log object before it is uploaded.
pub(in crate::backup) struct LogObject {
    pub(in crate::backup) cluster: ClusterId,
    /// The entry right before the first.
    pub(in crate::backup) previous: Option<LogPosition>,
    /// Index of the first entry.
    pub(in crate::backup) first: u64,
    /// The last entry.
    pub(in crate::backup) last: LogPosition,
    /// The state after the last entry, if known.
    pub(in crate::backup) state: Option<StateMark>,
}

type PackedSegment = (SegmentEnd, SealSummary, Option<TimeRange>);

/// A log object that is being uploaded.
pub(in crate::backup) struct LogObjectWriter {
    description: LogObject,
    name: String,
    batches: mpsc::Sender<Vec<LogEntry>>,
    parts: mpsc::Receiver<Part>,
    packing: JoinHandle<io::Result<PackedSegment>>,
    upload: Upload,
}

impl LogObject {
    /// Starts the upload.
    ///
    /// # Errors
    /// [`StoreDataError`].
    pub(in crate::backup) async fn begin(
        self,
        repository: &Repository,
        keys: &Recipients,
    ) -> Result<LogObjectWriter, StoreDataError> {
        let last = self.last.index.get();
        let name = Layout::new(self.cluster).log(self.first, last, host::random(), !keys.is_empty());
        let upload = repository.upload(&name).await?;
        let (batches, mut arriving) = mpsc::channel::<Vec<LogEntry>>(BATCHES_WAITING);
        let (packed, parts) = PartWriter::channel(PART_BYTES, repository.buffer_bytes());
        let keys = keys.clone();
        let header = SegmentHeader { cluster: self.cluster, previous: self.previous };
        let state = self.state;
        let packing = host::spawn_blocking(move || {
            let sealing = BufWriter::with_capacity(PART_BYTES / 8, SealWriter::new(packed, &keys)?);
            let mut writer = SegmentWriter::new(sealing, &header)?;
            let mut all_times: Option<TimeRange> = None;
            while let Some(entries) = arriving.blocking_recv() {
                for entry in &entries {
                    writer.push(entry)?;
                }
                all_times = point_in_time::join(all_times, point_in_time::span(&entries));
            }
            let (end, mut sealing) = writer.finish(state)?;
            sealing.flush()?;
            let sealing = sealing.into_inner().map_err(io::IntoInnerError::into_error)?;
            let (sealed, mut parts) = sealing.finish()?;
            parts.send()?;
            Ok((end, sealed, all_times))
        });
        Ok(LogObjectWriter { description: self, name, batches, parts, packing, upload })
    }
}

impl LogObjectWriter {
    /// Adds the next entries. Returns how many bytes were sent meanwhile.
    ///
    /// # Errors
    /// [`StoreDataError`].
    pub(in crate::backup) async fn push(&mut self, entries: Vec<LogEntry>) -> Result<u64, StoreDataError> {
        let mut sent = 0;
        loop {
            tokio::select! {
                biased;
                permit = self.batches.reserve() => {
                    // A closed channel means that packing has failed. `finish` returns its error.
                    if let Ok(permit) = permit {
                        permit.send(entries);
                    }
                    return Ok(sent);
                }
                Some((part, _memory)) = self.parts.recv() => {
                    sent += part.len() as u64;
                    self.upload.part(part).await?;
                }
            }
        }
    }

    /// Completes the upload.
    ///
    /// # Errors
    /// [`StoreDataError`]; the object does not appear in the store.
    pub(in crate::backup) async fn finish(self) -> Result<Object, StoreDataError> {
        let Self { description, name, batches, mut parts, packing, mut upload } = self;
        drop(batches);
        while let Some((part, _memory)) = parts.recv().await {
            upload.part(part).await?;
        }
        let packed = packing.await.map_err(io::Error::other).flatten();
        let packed = packed.and_then(|packed| match packed.0.last == description.last {
            true => Ok(packed),
            false => Err(io::Error::other("the log object does not end at the expected entry")),
        });
        match packed {
            Ok((end, sealed, times)) => {
                upload.complete().await?;
                let previous = description.previous.map(Into::into);
                Ok(object(name, Kind::Log, sealed, end.last, end.state, times, previous))
            }
            Err(error) => {
                upload.abort().await;
                Err(error.into())
            }
        }
    }

    /// Aborts the upload.
    pub(in crate::backup) async fn abort(self) {
        self.upload.abort().await;
    }
}
