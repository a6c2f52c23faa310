//! Lets the web pages of `--etcd-cors-origin` call etcd's JSON gateway, with the CORS headers that etcd sends.

use axum::extract::Request;
use axum::response::Response;
use http::HeaderValue;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ORIGIN, VARY,
};
use url::Url;

/// The allowed origins, as browsers spell them.
#[derive(Debug, Clone, Default)]
pub(crate) struct CorsOrigins(Vec<String>);

impl CorsOrigins {
    pub(crate) fn new<'a>(urls: impl Iterator<Item = &'a str>) -> Self {
        Self(urls.filter_map(|url| Some(Url::parse(url).ok()?.origin().ascii_serialization())).collect())
    }

    /// Removes and returns the request's origin if it is allowed. The HTTP front end rejects one that remains.
    pub(super) fn take_allowed(&self, request: &mut Request) -> Option<HeaderValue> {
        let is_allowed = |origin: &HeaderValue| self.0.iter().any(|allowed| allowed == origin);
        let are_allowed = request.headers().get_all(ORIGIN).iter().all(is_allowed);
        if are_allowed { request.headers_mut().remove(ORIGIN) } else { None }
    }
}

/// Lets the page at `origin` read a response.
pub(super) fn allow(mut response: Response, origin: HeaderValue) -> Response {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
    headers.append(VARY, HeaderValue::from_static("origin"));
    response
}
