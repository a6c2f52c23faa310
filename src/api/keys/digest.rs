//! `GET /v1/digest`: a hash of a key range, to compare two stores without transferring them.
//!
//! Equal keys and values give the same hash, whatever their revisions and the server version.

use super::kv::range_of;
use crate::api::prelude::*;
use crate::api::request::freshness;
use crate::node::{DigestScope, ReadError};
use crate::types::Key;
use crate::types::limits::KEY_BYTES_MAX;
use crate::wire::DigestReply;

const PARAMETERS: &[&str] =
    &["prefix", "start", "end", "skip", "limit", "confirm", "consistency", "max_staleness", "min_revision", "revision"];

/// The most keys that one digest covers, and the default.
const KEYS_MAX: u64 = 100_000;
const KEYS_DEFAULT: u64 = 10_000;

/// Hash a range of keys
///
/// One hash of the first keys of a range and their values, at one revision. Two clusters with the same keys and values
/// return the same hash. Revisions, versions and leases are ignored. To continue, set `start` to `last` followed by a
/// zero byte.
#[utoipa::path(get, path = "/v1/digest", tag = "keys", params(
    RangePrefix, RangeStart, RangeEnd,
    ("skip" = Option<u64>, Query,
        description = "ignore this many leading bytes of each key, to compare keys under different prefixes"),
    ("limit" = Option<u64>, Query,
        description = "maximum number of keys, 1 to 100,000; 10,000 by default. Fewer may be read if values are large"),
    ("confirm" = Option<bool>, Query,
        description = "respond with 503 unless a majority of the voters has the same hash; false by default"),
    ReadConsistency, MaxStaleness, MinRevision, AtRevision, PreferLocal, Timeout,
), responses(
    InvalidRange, RevisionCompacted, UnavailableOrStale,
    (status = 200, description = "the digest", body = DigestReply),
))]
pub(in crate::api) async fn get_digest(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(PARAMETERS)?;
    let freshness = freshness::parse(&query, call.prefers("local"))?;
    let range = range_of(&query)?;
    let skip = query.number("skip", 0..=KEY_BYTES_MAX as u64)?.unwrap_or_default() as usize;
    let limit = query.number("limit", 1..=KEYS_MAX)?.unwrap_or(KEYS_DEFAULT) as usize;
    let confirms = query.flag("confirm")?;
    let deadline = call.deadline(api)?;
    let view = call.read(api, freshness, (&range).into()).await?;
    let revision = view.revision();
    let scope = DigestScope { at: revision, range, skip, keys: limit };
    let read = move || Ok((scope.read(&view).map_err(ReadError::from)?, scope));
    let (digest, scope) = api.service().scan::<_, Failure>(Some(deadline), read).await?;
    let confirmed = match confirms {
        true => Some(Box::pin(api.service().maintenance.confirm_digest(scope, &digest, deadline)).await?),
        false => None,
    };
    let hex = digest.to_hex();
    let last = digest.last.map(Key::into_bytes);
    json(StatusCode::OK, &DigestReply { revision: revision.get(), keys: digest.keys, digest: hex, last, confirmed })
}
