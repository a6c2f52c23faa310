//! Responses whose size depends on what is stored. Their memory is reserved while they are encoded.
//!
//! If that memory is not available, the handler fails, and `dispatch` waits for the memory and runs the handler again.

use std::io;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use serde::Serialize;

use super::problem::{Failure, HttpError};
use crate::api::context::Api;
use crate::api::request::call::{Call, json_bytes};
use crate::service::{ResponseBudget, is_counted};
use crate::wire::size::ESCAPE_BYTES_MAX;

/// The first size of a buffer for JSON.
const FIRST_BYTES: usize = 512;

impl Call {
    /// The memory budget for this request's response.
    pub(in crate::api) fn budget(&self, api: &Api) -> &ResponseBudget {
        self.budget.get_or_init(|| api.admission().response_budget(1 + ESCAPE_BYTES_MAX))
    }
}

/// The response of a read, in JSON.
pub(in crate::api) fn counted_json(api: &Api, call: &Call, value: &impl Serialize) -> Result<Response, Failure> {
    Ok(json_bytes(StatusCode::OK, encode(call.budget(api), value)?))
}

/// Reads and encodes a response on a blocking thread. The limit on scans bounds the records that are not encoded yet.
pub(in crate::api) async fn scanned_json(
    api: &Api,
    call: &Call,
    build: impl FnOnce(&ResponseBudget) -> Result<Bytes, Failure> + Send + 'static,
) -> Result<Response, Failure> {
    let budget = call.budget(api).clone();
    let body = api.service().scan(Some(call.deadline(api)?), move || build(&budget)).await?;
    Ok(json_bytes(StatusCode::OK, body))
}

/// Encodes `value` as JSON. The bytes count against the response memory until they are sent.
pub(in crate::api) fn encode(budget: &ResponseBudget, value: &impl Serialize) -> Result<Bytes, Failure> {
    let failed = |error: serde_json::Error| HttpError::Internal(error.to_string());
    let mut writer = CountedWriter { budget, json: Some(Vec::with_capacity(FIRST_BYTES)), len: 0 };
    serde_json::to_writer(&mut writer, value).map_err(failed)?;
    let mut json = writer.json.unwrap_or_default();
    if json.len() < writer.len {
        budget.require(writer.len)?;
        json.reserve_exact(writer.len);
        serde_json::to_writer(&mut json, value).map_err(failed)?;
    }
    if is_counted(json.capacity()) {
        json.shrink_to_fit();
    }
    Ok(budget.answer(json))
}

/// Buffers the JSON while the memory budget allows. Once over the budget, it only measures the JSON's length.
struct CountedWriter<'a> {
    budget: &'a ResponseBudget,
    json: Option<Vec<u8>>,
    len: usize,
}

impl io::Write for CountedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.len += bytes.len();
        let Some(json) = &mut self.json else { return Ok(bytes.len()) };
        if self.len > json.capacity() {
            let capacity = self.len + self.len / 2;
            if !self.budget.try_hold(capacity) {
                self.json = None;
                return Ok(bytes.len());
            }
            json.reserve_exact(capacity - json.len());
        }
        json.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
