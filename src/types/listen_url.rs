//! [`ListenUrl`]: a TCP address or Unix socket to listen on, and whether its connections use TLS.

use std::fmt;
use std::str::FromStr;

use super::address::{HostPort, InvalidValue};
use super::redact::redact_url;

/// `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
///
/// As in etcd, a path without a leading slash is relative to the working directory, and an empty host is `0.0.0.0`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ListenUrl {
    address: ListenAddress,
    uses_tls: bool,
}

/// A listen URL without its choice of TLS.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ListenAddress {
    Tcp(HostPort),
    /// The path of the socket file.
    Unix(String),
}

impl ListenUrl {
    pub(crate) fn uses_tls(&self) -> bool {
        self.uses_tls
    }

    pub(crate) fn address(&self) -> &ListenAddress {
        &self.address
    }

    /// `None` for a Unix socket.
    pub(crate) fn host_port(&self) -> Option<&HostPort> {
        match &self.address {
            ListenAddress::Tcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        }
    }
}

impl FromStr for ListenUrl {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = |why: &str| {
            InvalidValue::new(format!(
                "'{}' {why}; it must be like http://127.0.0.1:7480, https://10.0.0.1:7480, unix:///run/quorate.sock \
                 or unixs:///run/quorate.sock",
                redact_url(text)
            ))
        };
        let (scheme, rest) = text.trim().split_once("://").ok_or_else(|| invalid("is not a URL"))?;
        let scheme = scheme.to_ascii_lowercase();
        let address = match scheme.as_str() {
            "http" | "https" => {
                let host = if rest.starts_with(':') { "0.0.0.0" } else { "" };
                let address = format!("{host}{}", rest.trim_end_matches('/')).parse();
                ListenAddress::Tcp(address.map_err(|_| invalid("needs only a host and a port of 1 to 65535"))?)
            }
            "unix" | "unixs" if rest.is_empty() || rest.ends_with('/') || rest.contains('\0') => {
                return Err(invalid("names no socket file"));
            }
            "unix" | "unixs" => ListenAddress::Unix(rest.to_owned()),
            _ => return Err(invalid("has an unknown scheme")),
        };
        Ok(Self { address, uses_tls: scheme.ends_with('s') })
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.uses_tls { "s" } else { "" };
        match &self.address {
            ListenAddress::Tcp(address) => write!(f, "http{secure}://{address}"),
            ListenAddress::Unix(path) => write!(f, "unix{secure}://{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listen_url_prints_in_a_form_that_parses_to_the_same_url() {
        for (text, printed, uses_tls) in [
            ("http://localhost:80", "http://localhost:80", false),
            (" HTTPS://[::1]:2379/", "https://[::1]:2379", true),
            ("http://:2379", "http://0.0.0.0:2379", false),
            ("unix://localhost:0", "unix://localhost:0", false),
            ("unixs:///run/a.sock", "unixs:///run/a.sock", true),
        ] {
            let url: ListenUrl = text.parse().unwrap();
            assert_eq!((url.to_string().as_str(), url.uses_tls()), (printed, uses_tls));
            assert_eq!(printed.parse(), Ok(url));
        }
    }

    #[test]
    fn an_invalid_listen_url_is_refused_without_showing_its_password() {
        for text in
            ["", "a:1", "ftp://a:1", "http://a", "http://a:0", "http://a:1/b", "unix://", "http://u:hunter2@a:1"]
        {
            let error = text.parse::<ListenUrl>().unwrap_err().to_string();
            assert!(error.contains("it must be like") && !error.contains("hunter2"), "{error}");
        }
    }
}
