//! Chooses the endpoint for each attempt: first the one that responded last, then the others in turn.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::Error;
use crate::types::redact_url;

/// The maximum number of endpoints of a client.
const ENDPOINTS_MAX: usize = 64;

/// The endpoints of one cluster.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// Base URLs without a trailing slash; never empty.
    urls: Vec<String>,
    /// The index of the endpoint that last succeeded. Only a hint: a lost update costs one attempt.
    preferred: AtomicUsize,
}

impl Endpoints {
    pub(super) fn new(urls: Vec<String>) -> Result<Self, Error> {
        if urls.is_empty() || urls.len() > ENDPOINTS_MAX {
            return Err(Error::Usage(format!(
                "{} endpoints are given; give 1 to {ENDPOINTS_MAX}, like http://10.0.0.1:7480",
                urls.len()
            )));
        }
        let urls = urls.iter().map(|url| check(url)).collect::<Result<_, _>>()?;
        Ok(Self { urls, preferred: AtomicUsize::new(0) })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        self.urls.iter().map(String::as_str)
    }

    /// Whether any endpoint uses TLS.
    pub(super) fn are_encrypted(&self) -> bool {
        self.iter().any(|url| url.starts_with("https:"))
    }

    pub(super) fn len(&self) -> usize {
        self.urls.len()
    }

    /// The index of the endpoint for the first attempt of a call.
    pub(super) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed)
    }

    /// The endpoint at `index`, which wraps around.
    pub(super) fn at(&self, index: usize) -> &str {
        &self.urls[index % self.urls.len()]
    }

    /// Makes later calls try this endpoint first.
    pub(super) fn prefer(&self, index: usize) {
        self.preferred.store(index % self.urls.len(), Ordering::Relaxed);
    }

    /// If `url` belongs to the preferred endpoint, makes later calls start at the next endpoint.
    pub(super) fn avoid(&self, url: &str) {
        let index = self.preferred();
        if url.strip_prefix(self.at(index)).is_some_and(|path| path.starts_with('/')) {
            self.prefer(index + 1);
        }
    }
}

/// Validates an endpoint, and returns it without a trailing slash.
fn check(text: &str) -> Result<String, Error> {
    let shown = redact_url(text);
    let usage = |why: &str| Error::Usage(format!("the endpoint '{shown}' {why}; it must be like http://10.0.0.1:7480"));
    let url = url::Url::parse(text.trim()).map_err(|error| usage(&format!("is not a URL ({error})")))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(usage(&format!("has the unknown scheme '{}'", url.scheme())));
    }
    let has_credentials = !url.username().is_empty() || url.password().is_some();
    if url.path() != "/" || url.query().is_some() || url.fragment().is_some() || has_credentials {
        return Err(usage("has more than a host and a port"));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_plain_base_urls() {
        assert_eq!(check(" http://h:7480/ ").unwrap(), "http://h:7480");
        assert_eq!(check("https://h:7480").unwrap(), "https://h:7480");
        for bad in ["", "h:7480", "ftp://h", "http://h/v1", "http://h?x", "http://me@h"] {
            assert!(matches!(check(bad), Err(Error::Usage(_))), "{bad}");
        }
        assert!(matches!(Endpoints::new(Vec::new()), Err(Error::Usage(_))));
    }

    #[test]
    fn endpoints_are_tried_in_rotation_starting_at_the_preferred_endpoint() {
        let endpoints = Endpoints::new(vec!["http://a".into(), "http://b".into(), "http://c".into()]).unwrap();
        assert_eq!(endpoints.at(endpoints.preferred()), "http://a");
        endpoints.prefer(4);
        assert_eq!(endpoints.at(endpoints.preferred()), "http://b");
        assert_eq!(endpoints.at(endpoints.preferred() + 2), "http://a");
    }

    #[test]
    fn a_secret_in_an_endpoint_is_refused_and_not_shown() {
        for url in ["http://me:hunter2@h", "http://:hunter2@h", "me:hunter2@h:7480", "http://h?token=hunter2"] {
            let error = check(url).unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
