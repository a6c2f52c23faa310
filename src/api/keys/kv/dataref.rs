//! Serves the URLs that a feed puts in `dataref` when a value is too large for its sink.
//!
//! They differ from a plain read at a revision in two ways. The value written at a compacted revision is
//! returned as long as the store still has it. With `dataref=data`, the response is the `data` of the event.

use crate::api::prelude::*;
use crate::api::request::query::shown;
use crate::node::ReadError;
use crate::service::{Freshness, ServiceError};
use crate::state::{self, KeySpan};
use crate::types::Key;
use crate::wire::{Record, WatchEvent};

/// What a `dataref` URL asks for.
pub(super) enum Dataref {
    /// The same response as a plain read.
    Value,
    /// The `data` field of the feed's event. `key` is the key's name in the event, if the feed renamed it.
    Data { key: Option<Bytes> },
}

impl Dataref {
    /// Reads the parameters `dataref` and `as`; `None` for a plain read.
    pub(super) fn parse(query: &Query<'_>) -> Result<Option<Self>, Invalid> {
        match (query.bytes("dataref"), query.bytes("as")) {
            (None, None) => Ok(None),
            (Some(b"value"), None) => Ok(Some(Self::Value)),
            (Some(b"data"), key) => Ok(Some(Self::Data { key: key.map(Bytes::copy_from_slice) })),
            (None | Some(b"value"), Some(_)) => {
                Err(Invalid::request("the query parameter \"as\" is allowed only with dataref=data"))
            }
            (Some(other), _) => Err(Invalid::request(format!(
                "the query parameter \"dataref\" is \"{}\"; it must be value or data",
                shown(other)
            ))),
        }
    }
}

/// Reads a key at a revision. If the revision is compacted, returns the record written at it, if that still exists.
pub(super) async fn read(
    api: &Api,
    call: &mut Call,
    key: &Key,
    freshness: Freshness,
) -> Result<Option<state::Record>, Failure> {
    let deadline = call.deadline(api)?;
    let get = |view| api.service().keys.get(view, key.clone(), deadline);
    let (oldest, compacted) = match call.read(api, freshness, Some(KeySpan::one(key.as_ref()))).await {
        Err(error @ Failure::Service(ServiceError::Read(ReadError::Compacted { oldest, .. }))) => (oldest, error),
        view => return Ok(get(view?).await?),
    };
    // A record that survived compaction is visible at the oldest readable revision. If another compaction removes that
    // revision meanwhile, read the newest one.
    for at_revision in [Some(oldest), None] {
        let view = match call.read(api, Freshness { at_revision, ..freshness }, Some(KeySpan::one(key.as_ref()))).await
        {
            Err(Failure::Service(ServiceError::Read(ReadError::Compacted { .. }))) => continue,
            view => view?,
        };
        // Accept only the record written at the event's revision. After a restore to an earlier point, the key may have
        // an older value.
        let record = get(view).await?;
        let record = record.filter(|record| Some(record.meta.mod_revision) == freshness.at_revision);
        return record.map(Some).ok_or(compacted);
    }
    Err(compacted)
}

/// The response with the `data` of the put event of a record.
pub(super) async fn data_response(
    api: &Api,
    call: &mut Call,
    record: state::Record,
    key: Option<Bytes>,
) -> Result<Response, Failure> {
    // The value stays in memory while the request waits for a blocking thread, so reserve memory now.
    call.budget(api).require(2 * record.value.len())?;
    let record = Record::from_state(record, false);
    let record = Record { key: key.unwrap_or(record.key), ..record };
    scanned_json(api, call, move |budget| encode(budget, &WatchEvent::Put { record, prev: None })).await
}
