//! `POST /v1/txn`. A transaction is validated completely before it is proposed.

use super::kv::ENCODE_INLINE_BYTES_MAX;
use crate::api::prelude::*;
use crate::api::request::call::{DURABILITY, json_bytes};
use crate::service::{OverloadReason, ServiceError, TXN_BODY_BYTES_MAX};
use crate::state::{OpReply, Txn};
use crate::wire::{TxnReply, TxnRequest};

/// A body up to this size is parsed on the serving thread. A larger one would delay other requests for too long.
const PARSE_INLINE_BYTES_MAX: usize = 64 * 1024;

/// Run a transaction
///
/// All comparisons are evaluated at one point in the order of writes. Then the operations of one branch run in order,
/// atomically, under one revision. All ranges together may visit 100,000 keys, including keys counted beyond a limit.
#[utoipa::path(post, path = "/v1/txn", tag = "keys", params(
    Durability, IdempotencyKey, PreferRedirect, Timeout,
), request_body(content = TxnRequest), responses(
    BodyErrors, RedirectToLeader, IdempotencyMismatch, UnknownOrNotOffsite,
    (status = 200, description = "applied; `succeeded` says which branch ran", body = TxnReply),
    (status = 400, description = "bad_request, invalid_key, invalid_range"),
    (status = 404, description = "key_not_found: keep_value or keep_lease on a key that does not exist"),
    (status = 409, description = "conflict: off-site durability is unavailable"),
    (status = 410, description = "revision_compacted: a get reads a compacted revision"),
    (status = 507, description = "quota_exceeded: a quota is exceeded, or no majority has enough free disk space"),
))]
pub(in crate::api) async fn run_txn(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    call.note_durability(&[DURABILITY])?;
    call.deadline(api)?;
    if let Some(redirect) = call.redirect(api) {
        return Ok(redirect);
    }
    let config = api.config();
    let held = body::read(body, TXN_BODY_BYTES_MAX, config.body_timeout, api.admission()).await?;
    let value_bytes_max = config.value_bytes_max;
    let txn = if held.bytes.len() <= PARSE_INLINE_BYTES_MAX {
        parse(&held.bytes, value_bytes_max)?
    } else {
        let bytes = held.bytes.clone();
        let parsing = crate::host::spawn_blocking(move || parse(&bytes, value_bytes_max));
        parsing.await.map_err(|error| HttpError::Internal(error.to_string()))??
    };
    call.note_idempotency_key(&held.bytes)?;
    let budget = call.budget(api).clone();
    let deadline = call.deadline(api)?;
    while let Err(error) = api.service().keys.reserve_reply(call.request(api, &txn)?, &budget).await {
        if !budget.wait_to_retry(deadline).await {
            return Err(error.into());
        }
    }
    let deadline = call.deadline(api)?;
    let is_read = txn.is_read_only() && call.idempotency_key.is_none();
    let reply = call.write(api, txn, held.bytes.len()).await?;
    let bytes = reply.responses.iter().map(OpReply::memory_bytes).sum();
    let held = budget.hold_after_write(budget.with_encoding(bytes), deadline).await;
    held.map_err(|unknown| if is_read { OverloadReason::AnswerBytes.into() } else { ServiceError::Write(unknown) })?;
    let is_large = bytes > ENCODE_INLINE_BYTES_MAX;
    let encode = move || {
        let mut json = serde_json::to_vec(&TxnReply::from(reply)).map_err(|error| error.to_string())?;
        json.shrink_to_fit();
        Ok(budget.answer(json))
    };
    // Not run as a scan, because a scan can be rejected and the transaction is already applied.
    let body = if is_large {
        crate::host::blocking(encode).await.unwrap_or_else(|error| Err(error.to_string()))
    } else {
        encode()
    };
    Ok(json_bytes(StatusCode::OK, body.map_err(HttpError::InternalInWrite)?))
}

fn parse(body: &Bytes, value_bytes_max: usize) -> Result<Txn, Invalid> {
    let request = TxnRequest::from_json(body)
        .map_err(|error| Invalid::request(format!("the body is not a transaction in JSON: {error}")))?;
    request.into_txn(value_bytes_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_transaction_is_refused_with_line_and_column() {
        for body in ["", "[]", "{", "null", "{\"success\":{}}", "{} {}", "{\"success\":[],\"success\":[]}"] {
            let refused = parse(&Bytes::from(body), 100).unwrap_err();
            assert!(refused.detail.contains("line 1 column"), "{body}: {refused}");
        }
        assert!(parse(&Bytes::from("\u{0}"), 100).unwrap_err().detail.contains("line 1 has a NUL character"));
        let deep = "[".repeat(100_000);
        assert!(parse(&Bytes::from(format!("{{\"success\":{deep}")), 100).is_err());
        assert_eq!(parse(&Bytes::from("{}"), 100), Ok(Txn::default()));
    }

    #[test]
    fn a_transaction_is_in_utf8_or_has_a_byte_order_mark() {
        let text = r#"{"success":[{"delete":{"key":"grüße"}}]}"#;
        let plain = parse(&Bytes::from(text), 100).unwrap();
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Bytes>();
        let marked = format!("\u{feff}{text}");
        assert_eq!(parse(&utf16(&marked), 100).as_ref(), Ok(&plain));
        assert_eq!(parse(&Bytes::from(marked), 100).as_ref(), Ok(&plain));
        assert!(format!("{:?}", parse(&utf16(text), 100)).contains("line 1 has a"));
    }
}
