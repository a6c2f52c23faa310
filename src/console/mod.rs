//! Serves the web console: the files in `assets/`, which are compiled into the program.
//!
//! The files hold no data, so they need no credentials. The page calls the public API with the user's own. Its content
//! security policy lets it load only these files, call only this node, and never parse a string as HTML.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{LazyLock, OnceLock};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use sha2::{Digest as _, Sha256};

/// The path of the console.
const PATH: &str = "/console";

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'";

/// The headers of every file. `no-cache` makes browsers revalidate, so that they never mix files of two versions.
const HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-cache"),
    ("vary", "accept-encoding"),
];

#[derive(rust_embed::Embed)]
#[folder = "src/console/assets"]
struct Embedded;

/// The manual's own page, so that an alarm can show its runbook without the network.
const RUNBOOKS: &[u8] = include_bytes!("../../docs/runbooks.md");

/// The files by their paths below the console's.
static ASSETS: LazyLock<BTreeMap<String, Asset>> = LazyLock::new(|| {
    let files = Embedded::iter().filter_map(|path| Some((path.to_string(), Embedded::get(&path)?.data.into_owned())));
    let files = files.chain([("runbooks.md".to_owned(), RUNBOOKS.to_vec())]);
    files.filter_map(|(path, data)| Asset::new(&path, data).map(|asset| (path, asset))).collect()
});

struct Asset {
    content_type: &'static str,
    etag: HeaderValue,
    plain: Bytes,
    /// Compressed at the first request for it.
    gzip: OnceLock<Option<Bytes>>,
}

impl Asset {
    fn new(path: &str, data: Vec<u8>) -> Option<Self> {
        let content_type = match path.rsplit_once('.')?.1 {
            "html" => "text/html; charset=utf-8",
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "md" => "text/plain; charset=utf-8",
            "svg" => "image/svg+xml",
            _ => return None,
        };
        // Weak, because both encodings share it.
        let etag = format!("W/\"{}\"", hex::encode(&Sha256::digest(&data)[..12])).try_into().ok()?;
        Some(Self { content_type, etag, plain: data.into(), gzip: OnceLock::new() })
    }

    fn gzip(&self) -> Option<Bytes> {
        let compress = || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&self.plain).ok()?;
            encoder.finish().ok().map(Bytes::from)
        };
        self.gzip.get_or_init(compress).clone()
    }

    fn respond(&self, request: &HeaderMap) -> Response {
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        headers.extend(HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))));
        headers.insert(header::ETAG, self.etag.clone());
        if list(request, header::IF_NONE_MATCH).any(|etag| etag == self.etag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return response;
        }
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(self.content_type));
        let gzip = accepts_gzip(request).then(|| self.gzip()).flatten();
        if gzip.is_some() {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let body = gzip.unwrap_or_else(|| self.plain.clone());
        headers.insert(header::CONTENT_LENGTH, body.len().into());
        *response.body_mut() = body.into();
        response
    }
}

/// Whether a request is for the console's path or below it.
pub(crate) fn is_console(request: &Request) -> bool {
    request.uri().path().starts_with(PATH)
}

/// The response to a request for a file of the console; `None` for any other request.
pub(crate) fn serve(request: &Request) -> Option<Response> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let path = match request.uri().path().strip_prefix(PATH)? {
        "" => return Some(redirect()),
        "/" => "index.html",
        path => path.strip_prefix('/')?,
    };
    let mut response = ASSETS.get(path)?.respond(request.headers());
    if request.method() == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    Some(response)
}

/// The page's links are relative, so its URL must end with a slash.
fn redirect() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/console/"));
    response
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    list(headers, header::ACCEPT_ENCODING).any(|coding| {
        let (name, parameter) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = parameter.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    })
}

/// The elements of a comma-separated header.
fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_embedded_file_is_served() {
        let unserved: Vec<_> = Embedded::iter().filter(|path| !ASSETS.contains_key(path.as_ref())).collect();
        assert!(unserved.is_empty(), "no content type is known for {unserved:?}");
    }

    #[test]
    fn all_files_together_compress_to_less_than_300_kb() {
        let bytes: usize = ASSETS.values().map(|asset| asset.gzip().unwrap().len()).sum();
        assert!((1..300_000).contains(&bytes), "{bytes}");
    }

    #[test]
    fn gzip_is_used_only_if_the_client_accepts_it() {
        for (line, expected) in [("gzip, br", true), ("br, GZIP;q=0.5", true), ("gzip; q=0", false), ("br", false)] {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(line))]);
            assert_eq!(accepts_gzip(&headers), expected, "{line}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }
}
