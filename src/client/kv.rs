//! Client calls for keys: put, get, delete, list and transactions.
//!
//! Keys can be any bytes. All pages of a listing are read at one revision.

use bytes::Bytes;
use futures::stream::{self, Stream, TryStreamExt};
use http::{HeaderMap, HeaderValue, Method, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::call::{Call, JSON, number};
use super::{Client, Consistency, Error, ListOptions, Precondition, ReadOptions, Response, WriteOptions};
use crate::types::{Key, KeyRange};
use crate::wire::{DeleteReply, DigestReply, Listing, PutReply, Record, TxnOp, TxnReply, TxnRequest};

/// The characters to percent-encode in a path.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The characters to percent-encode in a query, or in a single path segment.
pub(super) const SEGMENT: &AsciiSet = &PATH.add(b'/');

impl Client {
    /// Writes a value.
    ///
    /// # Errors
    /// [`Error`]; `precondition_failed` if the precondition does not hold.
    pub async fn put(&self, key: &Key, value: Bytes, options: WriteOptions) -> Result<Response<PutReply>, Error> {
        self.call(key_write(Method::PUT, key, options)?.body(value)).await?.json()
    }

    /// Reads a value; `None` if there is no such key.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn get(&self, key: &Key, options: ReadOptions) -> Result<Response<Option<Record>>, Error> {
        let call = Call::read(Method::GET, path_of(key)?).query(&read_query(options));
        let reply = self.call(call.may_be_absent().timeout(options.timeout)).await?;
        let record = match reply.absent {
            true => None,
            false => Some(record_of(key, &reply.headers, reply.body.clone())?),
        };
        Ok(reply.response(record))
    }

    /// Deletes a key. A missing key is not an error: `deleted` is 0.
    ///
    /// # Errors
    /// [`Error`]; `precondition_failed` if the precondition does not hold.
    pub async fn delete(&self, key: &Key, options: WriteOptions) -> Result<Response<DeleteReply>, Error> {
        let reply = self.call(key_write(Method::DELETE, key, options)?.may_be_absent()).await?;
        if reply.absent {
            let nothing = reply.response(DeleteReply { deleted: 0, revision: 0 });
            let value = DeleteReply { revision: nothing.revision.get(), ..nothing.value };
            return Ok(Response { value, ..nothing });
        }
        reply.json()
    }

    /// Deletes every key of a range, at one revision.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn delete_range(&self, range: &KeyRange, options: WriteOptions) -> Result<Response<DeleteReply>, Error> {
        let call = Call::write(Method::DELETE, "/v1/kv".to_owned()).query(&range_query(range));
        self.call(with_options(call, options)).await?.json()
    }

    /// One page of the keys of a range; `cursor` is the `next_cursor` of the previous page.
    ///
    /// # Errors
    /// [`Error`]; `revision_compacted` if the revision of the first page is gone meanwhile.
    pub async fn list_page(
        &self,
        range: &KeyRange,
        cursor: Option<&str>,
        options: ListOptions,
    ) -> Result<Response<Listing>, Error> {
        let call = Call::read(Method::GET, "/v1/kv".to_owned()).query(&range_query(range));
        let call = call.query(&list_query(cursor, options)).timeout(options.read.timeout);
        self.call(call.header(header::ACCEPT, JSON)).await?.json()
    }

    /// Hashes the first keys of a range and their values, up to a limit, ignoring the given number of leading bytes of
    /// each key. Two clusters with the same keys and values return the same hash.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn digest(
        &self,
        range: &KeyRange,
        skip: usize,
        keys: u32,
        options: ReadOptions,
    ) -> Result<Response<DigestReply>, Error> {
        let mut query = range_query(range);
        query.extend(read_query(options));
        query.extend([format!("skip={skip}"), format!("limit={keys}")]);
        self.get_page("/v1/digest", &query, options.timeout).await
    }

    /// Like [`Self::digest`], and fails unless a majority of the voters has the same hash at that revision.
    pub(crate) async fn confirmed_digest(
        &self,
        range: &KeyRange,
        (skip, keys): (usize, usize),
        revision: u64,
    ) -> Result<Response<DigestReply>, Error> {
        let mut query = range_query(range);
        query.push(format!("skip={skip}&limit={keys}&revision={revision}&confirm=true"));
        self.get_page("/v1/digest", &query, None).await
    }

    /// Every record of a range in order, page by page, all at one revision.
    pub fn list(
        &self,
        range: KeyRange,
        options: ListOptions,
    ) -> impl Stream<Item = Result<Record, Error>> + Send + use<> {
        let client = self.clone();
        let pages = stream::try_unfold(Some(None::<String>), move |position| {
            let client = client.clone();
            let range = range.clone();
            async move {
                let Some(cursor) = position else { return Ok::<_, Error>(None) };
                let page = client.list_page(&range, cursor.as_deref(), options).await?.value;
                let next = page.next_cursor.map(Some);
                Ok(Some((stream::iter(page.items.into_iter().map(Ok)), next)))
            }
        });
        pages.try_flatten()
    }

    /// Runs a transaction. All operations of the chosen branch take effect at one revision.
    ///
    /// # Errors
    /// [`Error`]. A comparison that does not hold is no error: `succeeded` is false then.
    pub async fn txn(&self, request: &TxnRequest, options: WriteOptions) -> Result<Response<TxnReply>, Error> {
        let reads_only =
            request.success.iter().chain(&request.failure).all(|op| matches!(op, TxnOp::Get(_) | TxnOp::Query(_)));
        let call = with_options(Call::write(Method::POST, "/v1/txn".to_owned()), options);
        self.call(call.idempotent(!options.offsite && !reads_only).json(request)?).await?.json()
    }
}

fn path_of(key: &Key) -> Result<String, Error> {
    path_below("/v1/kv/", key)
}

/// Appends a percent-encoded key or prefix to the path `base`.
pub(super) fn path_below(base: &str, key: &Key) -> Result<String, Error> {
    let bytes: &[u8] = key.as_ref();
    let is_dots = |segment: &[u8]| matches!(segment, b"." | b"..");
    if is_dots(bytes) {
        // URL normalization removes `.` and `..` from a path, even if they are percent-encoded.
        return Err(Error::Usage(format!("the key '{key}' can't be used in a URL; use a transaction")));
    }
    // URL normalization also removes `.` and `..` between slashes. Encode the slashes to prevent that.
    let set = if bytes.split(|byte| *byte == b'/').any(is_dots) { SEGMENT } else { PATH };
    Ok(format!("{base}{}", percent_encode(bytes, set)))
}

/// A write of one key, with its precondition.
pub(super) fn key_write(method: Method, key: &Key, options: WriteOptions) -> Result<Call, Error> {
    with_precondition(with_options(Call::write(method, path_of(key)?), options), options.precondition)
}

/// Applies the durability and the timeout of a write. An off-site write takes no idempotency key.
fn with_options(call: Call, options: WriteOptions) -> Call {
    let durability = options.offsite.then(|| "durability=offsite".to_owned());
    call.query(durability.as_slice()).timeout(options.timeout).idempotent(!options.offsite)
}

pub(super) fn range_query(range: &KeyRange) -> Vec<String> {
    let end = range.end().map_or(&b""[..], |end| &end[..]);
    vec![
        format!("start={}", percent_encode(range.start(), SEGMENT)),
        // An empty end is the end of the key space.
        format!("end={}", percent_encode(end, SEGMENT)),
    ]
}

pub(super) fn list_query(cursor: Option<&str>, options: ListOptions) -> Vec<String> {
    let mut query = read_query(options.read);
    query.extend(options.page_records.map(|limit| format!("limit={limit}")));
    query.extend(options.keys_only.then(|| "keys_only=true".to_owned()));
    query.extend(options.descending.then(|| "order=desc".to_owned()));
    query.extend(cursor.map(|cursor| format!("cursor={}", percent_encode(cursor.as_bytes(), SEGMENT))));
    query
}

fn read_query(options: ReadOptions) -> Vec<String> {
    let mut query = Vec::new();
    match options.consistency {
        Consistency::Linearizable => {}
        Consistency::Bounded { max_staleness } => {
            query.push(format!("consistency=bounded&max_staleness={}ms", max_staleness.as_millis()));
        }
        Consistency::Stale => query.push("consistency=stale".to_owned()),
    }
    query.extend(options.min_revision.map(|revision| format!("min_revision={revision}")));
    query.extend(options.revision.map(|revision| format!("revision={revision}")));
    query
}

fn with_precondition(call: Call, precondition: Precondition) -> Result<Call, Error> {
    Ok(match precondition {
        Precondition::None => call,
        Precondition::Match(revision) => {
            let tag =
                HeaderValue::try_from(format!("\"{revision}\"")).map_err(|error| Error::Usage(error.to_string()))?;
            call.header(header::IF_MATCH, tag)
        }
        Precondition::Absent => call.header(header::IF_NONE_MATCH, HeaderValue::from_static("*")),
    })
}

/// Builds a record from a raw value and the response headers.
fn record_of(key: &Key, headers: &HeaderMap, value: Bytes) -> Result<Record, Error> {
    let need = |name: &str| {
        number(headers, name).ok_or_else(|| Error::Integrity(format!("the response to a read lacks the header {name}")))
    };
    Ok(Record {
        key: key.as_bytes().clone(),
        value: Some(value),
        create_revision: need("quorate-create-revision")?,
        mod_revision: need("etag")?,
        version: need("quorate-version")?,
        lease: number(headers, "quorate-lease").unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_so_that_url_normalization_does_not_change_them() {
        let path = |key: &'static [u8]| path_of(&Key::new(key).unwrap()).unwrap();
        assert_eq!(path(b"config/app.json"), "/v1/kv/config/app.json");
        assert_eq!(path(b"a b?c#d%\xFF"), "/v1/kv/a%20b%3Fc%23d%25%FF");
        assert_eq!(path(b"a/../b"), "/v1/kv/a%2F..%2Fb");
        assert_eq!(path(b"/a//b/"), "/v1/kv//a//b/");
        assert!(matches!(path_of(&Key::new("..").unwrap()), Err(Error::Usage(_))));
        for key in [&b"config/app.json"[..], b"a/../b", b"./a", b"/a//b/", b"a\\..\\b", b"\xFF"] {
            let url = url::Url::parse(&format!("http://h{}", path_of(&Key::new(key).unwrap()).unwrap())).unwrap();
            let sent = url.path().strip_prefix("/v1/kv/").unwrap();
            assert_eq!(percent_encoding::percent_decode_str(sent).collect::<Vec<_>>(), key);
        }
    }

    #[test]
    fn a_range_query_sends_start_and_end_even_if_the_end_is_unbounded() {
        let range = KeyRange::new("a/&", None).unwrap();
        assert_eq!(range_query(&range), ["start=a%2F%26", "end="]);
    }
}
