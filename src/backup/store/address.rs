//! Normalizes backup target URLs.
//!
//! Two URLs that reach the same objects have the same normal form ([`normal`]), except for directories that are links
//! to each other. URL parts that would be silently ignored are rejected. A directory may also be given as an absolute
//! path.

use object_store::path::Path;
use percent_encoding::percent_decode_str;
use url::{ParseError, Url};

use super::target::TargetError;
use crate::types::redact_url;

/// Parses a target URL into its canonical form: no empty path segments, and percent-encoding only where a URL requires
/// it.
///
/// # Errors
/// [`TargetError::Url`].
pub fn parse(text: &str) -> Result<Url, TargetError> {
    let wrong = |why: &str| TargetError::Url { url: redacted(text), why: why.to_owned() };
    let mut url = read(text).map_err(|error| match error {
        ParseError::RelativeUrlWithoutBase => wrong("it is neither a URL nor the absolute path of a folder"),
        error => wrong(&error.to_string()),
    })?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(wrong(
            "it contains credentials or options; set them in the environment or in the target's options",
        ));
    }
    if url.fragment().is_some() {
        return Err(wrong("a \"#\" starts a URL fragment; write %23 if it is part of the name"));
    }
    let is_folder = match url.scheme() {
        "s3" | "az" | "gs" if url.host_str().is_some_and(|host| !host.is_empty()) => false,
        "s3" | "az" | "gs" => return Err(wrong("no bucket is named")),
        "file" if url.to_file_path().is_ok() => true,
        "file" => return Err(wrong("what follows file:// is a host; a folder has three slashes, file:///FOLDER")),
        _ => return Err(wrong("the URL scheme is not supported")),
    };
    let Ok(path) = percent_decode_str(url.path()).decode_utf8().map(|path| without_empty_segments(&path)) else {
        // A file system accepts paths that are not UTF-8; object stores may not.
        return if is_folder { Ok(url) } else { Err(wrong("its path is not valid UTF-8")) };
    };
    if !is_folder {
        Path::parse(&path).map_err(|error| wrong(&error.to_string()))?;
        // Every store client ignores the port.
        let _ = url.set_port(None);
    }
    url.set_path(&path.replace('%', "%25").replace('\\', "%5C"));
    Ok(url)
}

/// The canonical form of a target URL, for comparisons. An invalid URL only loses its trailing slashes.
#[must_use]
pub fn normal(text: &str) -> String {
    let url = parse(text).map_or_else(|_| text.to_owned(), String::from);
    url.trim_end_matches('/').to_owned()
}

/// The URL without the parts that may hold secrets.
#[must_use]
pub fn redacted(text: &str) -> String {
    match read(text) {
        Ok(mut url) if !url.cannot_be_a_base() => {
            let _ = url.set_password(None);
            let _ = url.set_username("");
            url.set_query(None);
            url.set_fragment(None);
            url.to_string()
        }
        Ok(_) | Err(_) => redact_url(text),
    }
}

fn read(text: &str) -> Result<Url, ParseError> {
    let text = text.trim();
    if text.starts_with('/') {
        return Url::from_file_path(text).map_err(|()| ParseError::RelativeUrlWithoutBase);
    }
    Url::parse(text)
}

fn without_empty_segments(path: &str) -> String {
    path.split('/').filter(|part| !part.is_empty()).fold(String::new(), |path, part| path + "/" + part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_urls_have_the_same_normal_form() {
        let spellings: [&[&str]; 6] = [
            &["s3://b/te%20am", "s3://b/te am", "S3://b/te%20am/", "s3://b//te am//", "s3://b:443/x/../te%20am"],
            &["s3://b/te%23am/%C3%BC", "s3://b/te%23am/ü", "s3://b/%74e%23am%2Fü"],
            &["gs://b", "gs://b/", "gs://b//"],
            &[
                "file:///srv/a%20b",
                "file:///srv/a b/",
                "FILE:///srv//a%20b",
                "file://localhost/srv/a b",
                "/srv/a b",
                "/srv//a b/",
            ],
            &["file:///srv/100%25", "/srv/100%"],
            &["file:///srv/%2541", "/srv/%41"],
        ];
        for same in spellings {
            for spelling in same {
                assert_eq!(normal(spelling), same[0], "{spelling}");
                assert_eq!(normal(parse(spelling).unwrap().as_str()), same[0], "normalizing is idempotent");
            }
        }
        let others = [
            "s3://b/a",
            "s3://b/A",
            "s3://B/a",
            "az://b/a",
            "s3://b/a/b",
            "file:///srv/A",
            "file:///srv/a",
            "s3://b/%2541",
        ];
        let distinct: std::collections::BTreeSet<String> = others.iter().map(|other| normal(other)).collect();
        assert_eq!(distinct.len(), others.len());
    }

    #[test]
    fn invalid_urls_are_rejected_with_the_reason() {
        for (url, expected) in [
            ("s3://b/team#1", "write %23"),
            ("file:///srv/team#1", "write %23"),
            ("s3://b/x#", "write %23"),
            ("backup", "absolute path"),
            ("~/backup", "absolute path"),
            ("file://srv/backup", "three slashes"),
            ("s3:///x", "no bucket"),
            ("s3://b/%FF", "UTF-8"),
        ] {
            let error = parse(url).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("s3://BUCKET"), "{url}: {error}");
        }
    }
}
