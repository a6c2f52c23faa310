//! Serves the URLs that a feed puts in `dataref` when a value is too large for its sink.
//!
//! They differ from a plain read at a revision in two ways. A value that is still current is returned even if the
//! revision has been compacted. With `dataref=data`, the response is the `data` of the event.

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;

use crate::api::call::{Call, json_bytes};
use crate::api::context::Api;
use crate::api::problem::{Failure, HttpError};
use crate::api::query::{Query, shown};
use crate::node::ReadError;
use crate::service::{Freshness, ServiceError};
use crate::state::{self, KeySpan};
use crate::types::Key;
use crate::wire::{Invalid, Record, WatchEvent};

/// What a `dataref` URL asks for.
pub(super) enum Dataref {
    /// The same response as a plain read.
    Value,
    /// The `data` of the event, with the key that the feed gave it if that differs.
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

/// Reads a key at a revision. If that revision is compacted, reads the current record, provided it is no newer.
pub(super) async fn read(
    api: &Api,
    call: &mut Call,
    key: &Key,
    freshness: Freshness,
) -> Result<Option<state::Record>, Failure> {
    let compacted = match call.read(api, freshness, Some(KeySpan::one(key.as_ref()))).await {
        Err(error @ Failure::Service(ServiceError::Read(ReadError::Compacted { .. }))) => error,
        view => return Ok(view?.get(key).map_err(ReadError::from)?),
    };
    let current = Freshness { at_revision: None, ..freshness };
    let view = call.read(api, current, Some(KeySpan::one(key.as_ref()))).await?;
    match view.get(key).map_err(ReadError::from)? {
        Some(record) if Some(record.meta.mod_revision) <= freshness.at_revision => Ok(Some(record)),
        _ => Err(compacted),
    }
}

/// The response with the `data` of the put event of a record.
pub(super) async fn data_response(
    api: &Api,
    call: &mut Call,
    record: state::Record,
    key: Option<Bytes>,
) -> Result<Response, Failure> {
    let encode = move || {
        let record = Record::from_state(record, false);
        let record = Record { key: key.unwrap_or(record.key), ..record };
        let body = serde_json::to_vec(&WatchEvent::Put { record, prev: None });
        body.map_err(|error| Failure::from(HttpError::Internal(error.to_string())))
    };
    let deadline = call.deadline(api)?;
    let body = api.service().scan(Some(deadline), encode).await?;
    Ok(json_bytes(StatusCode::OK, api.admission().answer(body)?))
}
