//! `GET /v1/audit`: the audit log of this node.

use futures::stream;
use http::header::{self, HeaderValue};

use crate::api::prelude::*;
use crate::types::limits::JSON_INTEGER_MAX;

const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

/// Read the audit log of this node
///
/// One record per line, oldest first. Admin requests, sign-ins and denials are always recorded; with `--audit`, so is
/// access to keys. Each node records only the requests that it receives.
#[utoipa::path(get, path = "/v1/audit", tag = "operations", params(
    ("after" = Option<u64>, Query, description = "only records after this record number"),
), responses(
    TooManyRequests, NotReady,
    (status = 200, description = "the records; a response that ends without its last chunk is incomplete",
        body = String, content_type = "application/x-ndjson"),
))]
pub(in crate::api) async fn get_audit(api: &Api, call: &Call) -> Result<Response, Failure> {
    let after = call.query(&["after"])?.number("after", 0..=JSON_INTEGER_MAX)?.unwrap_or_default();
    let reader = api.service().audit.read_audit_log(call.request(api, after)?).await?;
    let pages = stream::try_unfold(reader, |reader| reader.next_page());
    let mut response = Response::new(Body::from_stream(pages));
    response.headers_mut().insert(header::CONTENT_TYPE, LINES);
    Ok(response)
}
