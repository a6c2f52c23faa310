//! Checks that apply to every request, whatever its route.
//!
//! Requests from web pages other than the console are rejected, so a page cannot make a browser write, or embed a
//! value. Encoded bodies are rejected, not stored as they are. So is a precondition that the route would not evaluate.
//!
//! Browsers send `Origin` with every request that can write. It is not enough that it equals `Host`: after DNS
//! rebinding, a foreign page is same-origin under the attacker's name. So the name must also be one that no attacker
//! can point here.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Version};
use url::{Host, Url};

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

/// Marks a request with an `Origin` header that arrived over TLS.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverTls;

/// The origins that the operator has named: the advertised client URL, and `--console-origin`.
#[derive(Debug, Default)]
pub(in crate::api) struct AllowedOrigins(Vec<String>);

impl AllowedOrigins {
    /// The origins of these URLs. Anything but an HTTP or HTTPS URL is ignored.
    pub(in crate::api) fn new(urls: &[&str]) -> Self {
        let urls = urls.iter().filter_map(|url| Url::parse(url).ok());
        let of_pages = urls.filter(|url| matches!(url.scheme(), "http" | "https"));
        Self(of_pages.map(|url| url.origin().ascii_serialization()).collect())
    }

    /// Whether a page from `origin` may send this request, which is addressed to `host`.
    pub(in crate::api) fn allows(&self, origin: &[u8], host: &[u8], head: &Parts) -> bool {
        let (Ok(origin), Ok(host)) = (str::from_utf8(origin), str::from_utf8(host)) else { return false };
        // A proxy may have changed the scheme and the host of a named origin.
        if self.0.iter().any(|allowed| allowed == origin) {
            return true;
        }
        let is_tls = head.extensions.get::<OverTls>().is_some();
        let scheme = if is_tls { "https" } else { "http" };
        let Ok(own) = Url::parse(&format!("{scheme}://{host}")) else { return false };
        // Over TLS, the browser has checked the name against this node's certificate.
        let cannot_be_rebound =
            is_tls || matches!(own.host(), Some(Host::Ipv4(_) | Host::Ipv6(_) | Host::Domain("localhost")));
        cannot_be_rebound && own.origin().ascii_serialization() == origin
    }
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

    fn allows(allowed: &AllowedOrigins, origin: &str, host: &str, is_tls: bool) -> bool {
        let (mut head, ()) = http::Request::new(()).into_parts();
        if is_tls {
            head.extensions.insert(OverTls);
        }
        allowed.allows(origin.as_bytes(), host.as_bytes(), &head)
    }

    #[test]
    fn a_same_origin_request_to_an_ip_address_or_localhost_is_allowed() {
        for host in ["127.0.0.1:7480", "10.0.0.5", "[::1]:7480", "localhost:9000"] {
            assert!(allows(&AllowedOrigins::default(), &format!("http://{host}"), host, false), "{host}");
        }
    }

    #[test]
    fn another_host_port_or_scheme_is_another_origin() {
        let others =
            ["null", "", "http://evil.example", "http://127.0.0.1:3000", "http://127.0.0.1", "http://localhost:7480"];
        for origin in others.into_iter().chain(["https://127.0.0.1:7480", "http://127.0.0.1:7480.evil.example"]) {
            assert!(!allows(&AllowedOrigins::default(), origin, "127.0.0.1:7480", false), "{origin}");
        }
        assert!(!allows(&AllowedOrigins::default(), "http://127.0.0.1:7480", "127.0.0.1:7480", true));
    }

    #[test]
    fn a_host_name_open_to_dns_rebinding_is_allowed_as_origin_only_with_tls() {
        let allowed = AllowedOrigins::default();
        for host in ["db.example:7480", "db:7480", "localhost.evil.example:7480", "127.0.0.1.evil.example:7480"] {
            assert!(!allows(&allowed, &format!("http://{host}"), host, false), "{host}");
            assert!(!allows(&allowed, &format!("https://{host}"), host, false), "{host}");
            assert!(allows(&allowed, &format!("https://{host}"), host, true), "{host}");
            assert!(!allows(&allowed, "https://evil.example", host, true), "{host}");
        }
    }

    #[test]
    fn a_configured_origin_is_normalized_and_allowed_through_a_proxy() {
        let allowed = AllowedOrigins::new(&["HTTPS://Console.Example:443/", "", "file:///x"]);
        assert!(allows(&allowed, "https://console.example", "10.0.0.5:7480", false));
        for origin in ["http://console.example", "https://console.example:8443", "null", ""] {
            assert!(!allows(&allowed, origin, "console.example", false), "{origin}");
        }
    }
}
