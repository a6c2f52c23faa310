//! Export: writes the keys under prefixes in one of the file formats.
//!
//! The keys of one prefix are all from the same revision. A file must not turn a key on a lease into a permanent one,
//! so such a key is written only with its lease, or on request. Lock claims are never written.

use std::io::Write;
use std::pin::pin;

use bytes::Bytes;
use futures::StreamExt as _;

use super::Error;
use super::formats::write::{WriteError, Writer};
use super::formats::{Format, ItemError};
use crate::client::{Client, ListOptions};
use crate::types::{KeyRange, LeaseId};

/// The result of an export.
pub(crate) struct ExportResult<W> {
    pub(crate) out: W,
    pub(crate) written: usize,
    /// The keys that the format can't hold.
    pub(crate) skipped: Vec<ItemError>,
    /// How many keys were left out because the format can't record their lease.
    pub(crate) leased: usize,
}

/// Writes every key that `format` can hold. The keys of a later prefix may be from a later revision.
pub(crate) async fn export<W: Write>(
    client: &Client,
    prefixes: &[Bytes],
    format: Format,
    include_leased: bool,
    out: W,
) -> Result<ExportResult<W>, Error> {
    let strips_prefix = matches!(format, Format::Env | Format::Properties | Format::Configmap);
    let mut writer = Writer::new(format, out)?;
    let mut skipped = Vec::new();
    let mut leased = 0;
    for prefix in prefixes {
        let range = KeyRange::prefix(prefix.clone()).map_err(|error| Error::invalid(error.to_string()))?;
        let mut records = pin!(client.list(range, ListOptions::default()));
        while let Some(record) = records.next().await {
            let record = record?;
            if record.lease != 0 && LeaseId::new(record.lease).is_claim(&record.key) {
                continue;
            }
            if record.lease != 0 && !include_leased && format != Format::Jsonl {
                leased += 1;
                continue;
            }
            let key = if strips_prefix { record.key.slice(prefix.len()..) } else { record.key };
            match writer.put(&key, &record.value.unwrap_or_default(), record.lease) {
                Ok(()) => {}
                Err(WriteError::Unsupported(error)) => skipped.push(error),
                Err(WriteError::Failed(error)) => return Err(error.into()),
            }
        }
    }
    let written = writer.written();
    Ok(ExportResult { out: writer.finish()?, written, skipped, leased })
}
