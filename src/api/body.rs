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
use super::context::Api;
use super::problem::{Failure, HttpError};
use crate::codec::text;
use crate::service::{Admission, OverloadReason, Permit};
use crate::wire::{Invalid, spelling};

/// What is set aside of the byte budget before a body has shown more. Not what it declares: a few clients that declare
/// much and send nothing would shut out everybody else.
const FIRST_SHARE: usize = 64 * 1024;

/// The most bytes of an order.
pub(super) const ADMIN_BODY_BYTES_MAX: usize = 4 * 1024;

/// A body and its share of the byte budget, which is held until this is dropped.
pub(crate) struct BufferedBody {
    pub(crate) bytes: Bytes,
    _share: Permit,
}

/// Reads a body of at most `limit` bytes within `time`. What there is no room for by what it declares is refused before any
/// of it is kept.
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
    admission.writes.check_capacity(claimed)?;
    admission.bytes.check_capacity(claimed)?;
    let first = declared.exact().map_or(FIRST_SHARE, |bytes| FIRST_SHARE.min(bytes as usize)).min(limit);
    let mut share = admission.bytes.enter(first)?;
    let most = declared.upper().map_or(limit, |bytes| limit.min(bytes as usize));
    match tokio::time::timeout(time, gather(&mut body, limit, most, &mut share)).await {
        Ok(bytes) => Ok(BufferedBody { bytes: bytes?, _share: share }),
        Err(_) => Err(HttpError::BodyTooSlow { limit: time }.into()),
    }
}

/// Reads a body that is a small JSON object, such as `example`.
pub(super) async fn read_json<T: DeserializeOwned>(
    api: &Api,
    call: &Call,
    body: Body,
    example: &str,
) -> Result<T, Failure> {
    call.query(&[])?;
    call.reject_idempotency_key()?;
    call.deadline(api)?;
    Ok(object(&read_audited(api, call, body, ADMIN_BODY_BYTES_MAX).await?.bytes, example)?)
}

/// Reads a body, and adds it to the audit record.
pub(super) async fn read_audited(api: &Api, call: &Call, body: Body, limit: usize) -> Result<BufferedBody, Failure> {
    let held = read(body, limit, api.config().body_timeout, api.admission()).await?;
    let _ = call.order.set(held.bytes.clone());
    Ok(held)
}

/// Parses a body that must be an object such as `example`. It may have a byte order mark, and values with units.
pub(super) fn object<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Invalid> {
    let wrong = |why: String| Invalid::request(format!("the body must be an object such as {example}: {why}"));
    let text = text::read(body).map_err(|error| wrong(error.to_string()))?;
    // The parser would take an array for the fields in their order; the contract knows objects only.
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

/// The data of all frames, of which there are at most `most` bytes if the body is as declared. A body in one frame, as small
/// ones are, is not copied.
async fn gather(body: &mut Body, limit: usize, most: usize, share: &mut Permit) -> Result<Bytes, Failure> {
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(body_error)?.into_data() else { continue };
        let sum = first.len().max(all.len()) + data.len();
        if sum > limit {
            return Err(HttpError::BodyTooLarge { limit }.into());
        }
        if sum > share.size() {
            // Doubling keeps both the reservations and the copies few; no more than what is to come is set aside.
            let wanted = (2 * share.size()).min(most).max(sum);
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
