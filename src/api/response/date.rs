//! The `Date` header of HTTP/2 responses. hyper would also add it to gRPC responses, which have none in etcd.

use std::time::{Duration, UNIX_EPOCH};

use axum::response::Response;
use http::header::{DATE, HeaderValue};

use crate::clock;

pub(crate) fn add_date(response: &mut Response) {
    let now = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(clock::wall().get()));
    if let Ok(date) = HeaderValue::try_from(now) {
        response.headers_mut().entry(DATE).or_insert(date);
    }
}
