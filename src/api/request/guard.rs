//! Checks that apply to every request, whatever its route.
//!
//! Requests from web pages other than the console are rejected, so a page cannot make a browser write, or embed a
//! value. Encoded bodies are rejected, not stored as they are. So is a precondition that the route would not evaluate.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Version};

use super::origin::AllowedOrigins;
use super::precondition;
use super::query::shown;
use crate::api::response::problem::{Failure, HttpError};
use crate::wire::Invalid;

/// The most headers of a request.
pub(crate) const HEADERS_MAX: usize = 64;

/// The most bytes of a request's line and headers. A range with a cursor, all of it percent-encoded, fits.
pub(in crate::api) const HEAD_BYTES_MAX: usize = 64 * 1024;

/// hyper's hard limits are this multiple of ours, so that a request slightly over our limits gets a regular error
/// response.
pub(crate) const PARSER_FACTOR: usize = 2;

/// The most bytes of a request's line and headers that hyper reads.
pub(crate) const HEAD_BYTES_HARD_MAX: usize = HEAD_BYTES_MAX * PARSER_FACTOR;

/// Checks the size, host, origin, preconditions and codings in the head of a request.
///
/// # Errors
/// The first check that fails.
pub(in crate::api) fn check(head: &Parts, origins: &AllowedOrigins) -> Result<(), Failure> {
    let headers = &head.headers;
    let path_bytes = head.uri.path().len() + head.uri.query().map_or(0, str::len);
    let head_bytes = headers.iter().fold(path_bytes, |sum, (name, value)| sum + name.as_str().len() + value.len());
    if headers.len() > HEADERS_MAX || head_bytes > HEAD_BYTES_MAX {
        return Err(HttpError::HeadersTooLarge { headers: HEADERS_MAX, bytes: HEAD_BYTES_MAX }.into());
    }
    let host = check_host(head)?;
    let is_foreign = |origin: &&HeaderValue| !origins.allows(origin.as_bytes(), host, head);
    if let Some(origin) = headers.get_all(header::ORIGIN).iter().find(is_foreign) {
        return Err(HttpError::FromBrowser { origin: shown(origin.as_bytes()) }.into());
    }
    if is_embedded_by_other_site(headers) {
        return Err(HttpError::Embedded.into());
    }
    precondition::check_supported(head)?;
    check_codings(&head.method, headers)
}

/// Returns the host. HTTP/1.1 requires exactly one `Host` (RFC 9112 §3.2). HTTP/2 uses `:authority`, which hyper puts
/// into the URI; an additional `Host` must equal it (RFC 9113 §8.3.1).
fn check_host(head: &Parts) -> Result<&[u8], Failure> {
    let mut hosts = head.headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes);
    let authority = head.uri.authority().filter(|_| head.version == Version::HTTP_2);
    let authority = authority.map(|authority| authority.as_str().as_bytes());
    match authority.or_else(|| hosts.next()) {
        Some(host) if hosts.all(|other| authority == Some(other)) => Ok(host),
        None if head.version < Version::HTTP_11 => Ok(&[]),
        _ => Err(Invalid::request("the request needs exactly one Host header").into()),
    }
}

/// Whether a browser loads the response into a foreign page, as a script, an image or a frame. Such a request has no
/// `Origin`. A link that opens in its own window is allowed.
fn is_embedded_by_other_site(headers: &HeaderMap) -> bool {
    const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
    const DESTINATION: HeaderName = HeaderName::from_static("sec-fetch-dest");
    const MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
    let is = |name, value: &str| headers.get(name).is_some_and(|found| found == value);
    headers.get(SITE).is_some_and(|site| site == "cross-site" || site == "same-site")
        && !is(MODE, "cors")
        && !is(DESTINATION, "document")
}

/// Rejects encoded, multipart and partial bodies. A body is stored verbatim, so readers would get the encoded bytes
/// without their coding, or the boundaries of the form.
fn check_codings(method: &Method, headers: &HeaderMap) -> Result<(), Failure> {
    let named = |name| headers.get_all(name).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let other_than = |name, allowed: &[u8]| {
        named(name).map(<[u8]>::trim_ascii).find(|one: &&[u8]| !one.eq_ignore_ascii_case(allowed)).map(shown)
    };
    if let Some(coding) = other_than(header::TRANSFER_ENCODING, b"chunked") {
        return Err(Invalid::request(format!("the transfer coding \"{coding}\" is not understood; use chunked")).into());
    }
    if matches!(*method, Method::GET | Method::HEAD | Method::DELETE) {
        return Ok(());
    }
    if let Some(coding) = other_than(header::CONTENT_ENCODING, b"identity") {
        let detail = format!(
            "the content coding \"{coding}\" is not supported; send the body unencoded, without content-encoding"
        );
        return Err(Invalid::request(detail).into());
    }
    let form = b"multipart/form-data";
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.as_bytes().get(..form.len()));
    if kind.is_some_and(|kind| kind.eq_ignore_ascii_case(form)) {
        let detail = "the body is a form (multipart/form-data), which is not supported; send the value itself as the \
            body: with curl --data-binary @FILE, or -T FILE, in place of -F";
        return Err(Invalid::request(detail).into());
    }
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Invalid::request("partial writes are not supported; remove the header content-range").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(method: &str, headers: &[(&str, &str)]) -> Result<(), (u16, String)> {
        let mut request = http::Request::builder().method(method).uri("/v1/kv/k");
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let (head, ()) = request.body(()).unwrap().into_parts();
        check(&head, &AllowedOrigins::default())
            .map_err(|failure| (failure.class().status.as_u16(), failure.to_string()))
    }

    #[test]
    fn plain_requests_pass_and_ambiguous_hosts_or_encoded_bodies_are_rejected() {
        let host = ("host", "db.example:7480");
        assert_eq!(checked("PUT", &[host, ("content-encoding", "identity")]), Ok(()));
        assert_eq!(checked("PUT", &[host, ("transfer-encoding", "Chunked")]), Ok(()));
        assert_eq!(checked("GET", &[host, ("content-encoding", "gzip")]), Ok(()), "a GET has no body to decode");
        for kind in ["application/x-www-form-urlencoded", "multipart/mixed; boundary=x", "multipart"] {
            assert_eq!(checked("PUT", &[host, ("content-type", kind)]), Ok(()), "{kind} is an ordinary value");
        }
        for headers in [
            &[][..],
            &[host, host],
            &[host, ("transfer-encoding", "gzip, chunked")],
            &[host, ("transfer-encoding", "gzip"), ("transfer-encoding", "chunked")],
            &[host, ("content-encoding", "gzip")],
            &[host, ("content-range", "bytes 0-1/2")],
            &[host, ("content-type", "Multipart/Form-Data; boundary=x")],
        ] {
            assert_eq!(checked("PUT", headers).unwrap_err().0, 400, "{headers:?}");
        }
    }

    #[test]
    fn on_http_2_the_authority_is_the_host() {
        let status = |uri: &str, hosts: &[&str]| {
            let request = http::Request::builder().version(Version::HTTP_2).uri(uri);
            let request = hosts.iter().fold(request, |request, host| request.header("host", *host));
            check(&request.body(()).unwrap().into_parts().0, &AllowedOrigins::default())
                .err()
                .map(|failure| failure.class().status.as_u16())
        };
        assert_eq!(status("http://localhost:7480/v1/kv/k", &[]), None);
        assert_eq!(status("http://localhost:7480/v1/kv/k", &["localhost:7480"]), None);
        assert_eq!(status("/v1/kv/k", &["localhost:7480"]), None);
        assert_eq!(status("http://localhost:7480/v1/kv/k", &["evil.example"]), Some(400));
        assert_eq!(status("/v1/kv/k", &[]), Some(400));
    }

    #[test]
    fn a_foreign_origin_is_rejected_and_named() {
        for origin in ["http://evil.example", "null", "http://127.0.0.1:7481"] {
            for method in ["GET", "POST"] {
                let refused = checked(method, &[("host", "127.0.0.1:7480"), ("origin", origin)]);
                let (status, detail) = refused.unwrap_err();
                assert!(status == 403 && detail.contains(origin), "{status} {detail}");
            }
        }
    }

    #[test]
    fn another_site_can_link_to_the_api_but_not_embed_it() {
        for (site, mode, destination, is_allowed) in [
            ("cross-site", "no-cors", "script", false),
            ("same-site", "no-cors", "image", false),
            ("cross-site", "navigate", "iframe", false),
            ("cross-site", "navigate", "document", true),
            ("same-site", "cors", "empty", true),
            ("same-origin", "no-cors", "script", true),
        ] {
            let headers = [
                ("host", "localhost"),
                ("sec-fetch-site", site),
                ("sec-fetch-mode", mode),
                ("sec-fetch-dest", destination),
            ];
            assert_eq!(checked("GET", &headers).is_ok(), is_allowed, "{headers:?}");
        }
    }
}
