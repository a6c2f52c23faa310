//! Reads request bodies, with limits on size and time.
//!
//! The size limit holds whatever `Content-Length` claims (compare CVE-2025-11374 and -11375). Bodies are never
//! decompressed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use serde::de::{self, DeserializeOwned, Deserializer as _, IgnoredAny, MapAccess, Visitor};

use super::call::Call;
use crate::api::context::Api;
use crate::api::response::problem::{Failure, HttpError};
use crate::codec::text;
use crate::service::{Admission, OverloadReason, Permit};
use crate::wire::{Invalid, spelling};

/// The most memory that is reserved before a body arrives. Reserving the declared length would let a few clients that
/// declare large bodies and send nothing block all others.
const INITIAL_RESERVATION_BYTES: usize = 64 * 1024;

/// The largest body of an admin request.
pub(in crate::api) const ADMIN_BODY_BYTES_MAX: usize = 4 * 1024;

/// A body and its share of the byte budget, which is held until this is dropped.
pub(crate) struct BufferedBody {
    pub(crate) bytes: Bytes,
    _share: Permit,
}

/// Reads a body of at most `limit` bytes within `time`. A body whose declared length exceeds the free capacity is
/// rejected before it is read.
pub(crate) async fn read(
    mut body: Body,
    limit: usize,
    time: Duration,
    admission: &Admission,
) -> Result<BufferedBody, Failure> {
    use http_body::Body as _;
    let declared = body.size_hint();
    if declared.lower() > limit as u64 {
        return Err(HttpError::BodyTooLarge { limit }.into());
    }
    let claimed = declared.lower() as usize;
    admission.bytes.check_capacity(claimed)?;
    let first = declared
        .exact()
        .map_or(INITIAL_RESERVATION_BYTES, |bytes| INITIAL_RESERVATION_BYTES.min(bytes as usize))
        .min(limit);
    let mut share = admission.bytes.enter(first)?;
    let expected_max = declared.upper().map_or(limit, |bytes| limit.min(bytes as usize));
    match tokio::time::timeout(time, gather(&mut body, limit, expected_max, &mut share)).await {
        Ok(bytes) => Ok(BufferedBody { bytes: bytes?, _share: share }),
        Err(_) => Err(HttpError::BodyTooSlow { limit: time }.into()),
    }
}

/// Reads a body that is a small JSON object, such as `example`.
pub(in crate::api) async fn read_json<T: DeserializeOwned>(
    api: &Api,
    call: &Call,
    body: Body,
    example: &str,
) -> Result<T, Failure> {
    call.plain_query(&[])?;
    read_object(api, call, body, ADMIN_BODY_BYTES_MAX, example).await
}

/// As [`read_json`], for a request that has checked its own query. A malformed timeout is refused before the body is read.
pub(in crate::api) async fn read_object<T: DeserializeOwned>(
    api: &Api,
    call: &Call,
    body: Body,
    limit: usize,
    example: &str,
) -> Result<T, Failure> {
    call.deadline(api)?;
    Ok(object(&read_audited(api, call, body, limit).await?.bytes, example)?)
}

/// Reads a body, and adds it to the audit record.
pub(in crate::api) async fn read_audited(
    api: &Api,
    call: &Call,
    body: Body,
    limit: usize,
) -> Result<BufferedBody, Failure> {
    let buffered = read(body, limit, api.config().body_timeout, api.admission()).await?;
    let _ = call.admin_body.set(buffered.bytes.clone());
    Ok(buffered)
}

/// Parses a body that must be an object such as `example`. It may have a byte order mark, and values with units.
pub(in crate::api) fn object<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Invalid> {
    let wrong = |why: String| Invalid::request(format!("the body must be an object such as {example}: {why}"));
    let text = text::read(body).map_err(|error| wrong(error.to_string()))?;
    // serde would accept an array as the fields in order, but the API allows only objects.
    if text.trim_ascii_start().starts_with('[') {
        return Err(Invalid::request(format!("the body is a list; it must be an object such as {example}")));
    }
    serde_json::from_str(&text).or_else(|error| {
        let mut object = serde_json::from_str(&text).unwrap_or_default();
        if !spelling::to_canonical(&mut object).map_err(|error| wrong(error.to_string()))? {
            return Err(wrong(error.to_string()));
        }
        serde_json::Deserializer::from_str(&text)
            .deserialize_map(UniqueFields)
            .map_err(|error| wrong(error.to_string()))?;
        serde_json::from_value(serde_json::Value::Object(object)).map_err(|error| wrong(error.to_string()))
    })
}

/// Rejects an object that has a field twice. A `serde_json::Map` would keep the last value silently.
struct UniqueFields;

impl<'de> Visitor<'de> for UniqueFields {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut names = BTreeSet::new();
        while let Some((name, IgnoredAny)) = fields.next_entry::<String, IgnoredAny>()? {
            if let Some(name) = names.replace(name) {
                return Err(de::Error::custom(format_args!("duplicate field `{name:.64}`")));
            }
        }
        Ok(())
    }
}

/// Collects the data of all frames. `expected_max` is the declared length, or else the limit. A body in one frame, as
/// small ones are, is not copied.
async fn gather(body: &mut Body, limit: usize, expected_max: usize, share: &mut Permit) -> Result<Bytes, Failure> {
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(body_error)?.into_data() else { continue };
        let sum = first.len().max(all.len()) + data.len();
        if sum > limit {
            return Err(HttpError::BodyTooLarge { limit }.into());
        }
        if sum > share.size() {
            // Doubling keeps reservations and copies few. Nothing is reserved beyond the declared length.
            let wanted = (2 * share.size()).min(expected_max).max(sum);
            share.grow(wanted - share.size())?;
        }
        if first.is_empty() {
            first = data;
            continue;
        }
        if all.is_empty() {
            all.reserve(share.size().min(limit));
            all.extend_from_slice(&first);
        }
        all.extend_from_slice(&data);
    }
    Ok(if all.is_empty() { first } else { all.freeze() })
}

fn body_error(error: axum::Error) -> Failure {
    error.into_inner().downcast::<OverloadReason>().map_or(HttpError::BodyBroken.into(), |reason| (*reason).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Grant {
        ttl_seconds: u64,
        id: u64,
    }

    #[test]
    fn a_duplicate_field_is_rejected_with_and_without_units() {
        let parse = |body: &str| object::<Grant>(body.as_bytes(), "{}").map_err(|error| error.detail);
        assert_eq!(parse(r#"{"ttl": "1h", "id": 5}"#), Ok(Grant { ttl_seconds: 3_600, id: 5 }));
        for body in [r#"{"ttl": "1h", "id": 5, "id": 6}"#, r#"{"ttl_seconds": 1, "id": 5, "id": 6}"#] {
            assert!(parse(body).unwrap_err().contains("duplicate field `id`"), "{body}");
        }
    }
}
