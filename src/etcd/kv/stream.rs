//! `RangeStream`: a range at one revision, in chunks. Only the last chunk has the header, the count and `more`.
//!
//! Each chunk is an authorized read of its own, made once its memory is reserved. So a client that stops reading pins
//! no history, and a revoked permission or a compaction past the revision ends the stream.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tonic::Code;

use super::{check, request, response};
use crate::etcd::call::Call;
use crate::etcd::error::Error;
use crate::etcd::methods::Messages;
use crate::etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use crate::node::{Consistency, ReadError};
use crate::service::{Access, Freshness, Request};
use crate::state::{Page, Permission, RangeRead, SortBy, StateView};
use crate::storage::Order;
use crate::types::{KeyRange, Revision, Selector};

/// A chunk ends with the record that takes its keys and values over this size.
const CHUNK_BYTES: usize = 256 * 1024;
const CHUNK_RECORDS_MAX: usize = 2_000;

const NO_REQUEST: Error = Error::fixed(Code::Internal, "quorate: this method takes exactly one request message");
const SORTED: Error = Error::fixed(Code::Unimplemented, "RangeStream does not support custom sort orders");
const FILTERED: Error = Error::fixed(Code::Unimplemented, "RangeStream does not support revision filters");

/// A stream and its position.
#[derive(Clone)]
struct Cursor {
    selector: Selector,
    revision: Revision,
    header: Option<ResponseHeader>,
    keys_only: bool,
    /// 0 asks for the count only.
    limit: usize,
    sent: usize,
    rest: KeyRange,
    /// The memory to reserve for a chunk. It grows if a chunk does not fit.
    reserved_bytes: usize,
}

fn range_of(selector: &Selector) -> KeyRange {
    match selector {
        Selector::Key(key) => KeyRange::single(key),
        Selector::Range(range) => range.clone(),
    }
}

pub(super) async fn range_stream(
    call: Arc<Call>,
    mut requests: Messages<RangeRequest>,
) -> Result<Messages<Bytes>, Error> {
    let mut range = requests.try_next().await?.ok_or(NO_REQUEST)?;
    check::range(&range)?;
    // Copied, so that an open stream does not keep the whole request message.
    range.key = range.key.to_vec().into();
    range.range_end = range.range_end.to_vec().into();
    let consistency = call.service.keys.prepare_etcd_read(range.serializable).await;
    let query = request::query(range)?;
    if query.sort != SortBy::Key || query.descending {
        return Err(SORTED);
    }
    if query.is_filtered() {
        return Err(FILTERED);
    }
    let newest = loop {
        let error = match view(&call, &query.selector, Freshness { consistency, ..Freshness::default() }).await {
            Ok(view) => break view.revision(),
            Err(error) => error,
        };
        if !call.leader_wait.wait_to_retry(&call.service, &error).await {
            return Err(error);
        }
    };
    if query.revision > newest {
        return Err(Error::FUTURE_REVISION);
    }
    let cursor = Cursor {
        rest: range_of(&query.selector),
        selector: query.selector,
        revision: if query.revision == Revision::ZERO { newest } else { query.revision },
        header: call.header(newest),
        keys_only: query.keys_only,
        limit: query.limit as usize,
        sent: 0,
        reserved_bytes: CHUNK_BYTES * 3 / 2,
    };
    Ok(stream::try_unfold(Some(cursor), move |cursor| next_chunk(Arc::clone(&call), cursor)).boxed())
}

/// A view, for a caller that is authorized to read the keys.
async fn view(call: &Call, selector: &Selector, freshness: Freshness) -> Result<StateView, Error> {
    call.ensure_readable(Access::Keys(&[Permission::Read], selector.into()), freshness.consistency).await?;
    let request = Request { deadline: call.deadline.max(call.service.deadline(None)), ..call.request(freshness) };
    Ok(call.service.read(request, Some((&[Permission::Read], selector.into()))).await?.view)
}

/// The next encoded chunk, and the position after it unless it is the last.
async fn next_chunk(call: Arc<Call>, cursor: Option<Cursor>) -> Result<Option<(Bytes, Option<Cursor>)>, Error> {
    let Some(mut cursor) = cursor else { return Ok(None) };
    let freshness =
        Freshness { consistency: Consistency::Stale, at_revision: Some(cursor.revision), ..Freshness::default() };
    loop {
        let memory = call.service.admission().reserve_stream_part(cursor.reserved_bytes).await;
        let view = view(&call, &cursor.selector, freshness).await?;
        let reading = cursor.clone();
        let read = move || {
            let (response, next) = reading.read(&view)?;
            let chunk = RangeStreamResponse { range_response: Some(response) };
            let size = chunk.encoded_len();
            let encoded = (size <= reading.reserved_bytes).then(|| (memory.answer(chunk.encode_to_vec()), next));
            Ok::<_, Error>((encoded, size))
        };
        match call.service.scan(None, read).await? {
            (None, size) => cursor.reserved_bytes = size + CHUNK_BYTES,
            (encoded, _) => return Ok(encoded),
        }
    }
}

impl Cursor {
    /// Reads one chunk. Blocks on the disk.
    fn read(&self, view: &StateView) -> Result<(RangeResponse, Option<Self>), ReadError> {
        let Page { records, more } = view.range(&RangeRead {
            range: self.rest.clone(),
            order: Order::Ascending,
            limit: (self.limit - self.sent).min(CHUNK_RECORDS_MAX),
            bytes_max: CHUNK_BYTES,
            keys_only: self.keys_only,
        })?;
        let sent = self.sent + records.len();
        let next_key = records.last().filter(|_| more).map(|last| [&last.key.as_bytes()[..], b"\0"].concat());
        let rest = next_key.and_then(|key| KeyRange::new(key, self.rest.end().cloned()).ok());
        let kvs = records.into_iter().map(response::key_value).collect();
        let count = match rest {
            Some(rest) if sent < self.limit => {
                let next = Self { sent, rest, ..self.clone() };
                return Ok((RangeResponse { kvs, ..RangeResponse::default() }, Some(next)));
            }
            Some(rest) => view.count_for_page(&range_of(&self.selector), rest.start().clone(), sent as u64)?,
            None if more => view.count(&self.rest)?,
            None => sent as u64,
        };
        Ok((RangeResponse { header: self.header, kvs, more: more && self.limit > 0, count: count.cast_signed() }, None))
    }
}
