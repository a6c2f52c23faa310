//! Names, `host:port` addresses, base URLs and listen URLs.
//!
//! Each is syntactically valid by construction, and prints in the form in which it is parsed.

use std::fmt;
use std::str::FromStr;

use super::redact_url;

/// The longest name of a node or a zone, in characters.
pub const NAME_CHARS_MAX: usize = 64;

/// Why a value is invalid. The message is meant to follow the name of the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(String);

impl InvalidValue {
    /// Creates the error from its message.
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

/// The name of a node or a zone: 1 to 64 of the characters `a-z A-Z 0-9 . _ -`, so that it is safe in a list, a header,
/// a metric label and a file name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Name(String);

impl Name {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        if text.is_empty() || text.len() > NAME_CHARS_MAX || !text.chars().all(allowed) {
            return Err(InvalidValue::new(format!(
                "a name has 1 to {NAME_CHARS_MAX} characters out of a-z, A-Z, 0-9, '.', '_' and '-'"
            )));
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// `host:port`, where the host is a name, an IPv4 address, or an IPv6 address in brackets. The port is never 0, because
/// peers and clients could not know which port the operating system picks.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// The host. An IPv6 address keeps its brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether this is a wildcard address, which a node can listen on but not advertise.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        matches!(self.host.as_str(), "0.0.0.0" | "[::]")
    }

    /// Whether a `host:port` is spelled as a loopback address.
    pub(crate) fn names_loopback(address: &str) -> bool {
        ["127.", "localhost:", "[::1]"].iter().any(|local| address.starts_with(local))
    }
}

impl FromStr for HostPort {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let shown = redact_url(text);
        let invalid =
            || InvalidValue::new(format!("'{shown}' is not an address; it must be host:port, like 10.0.0.1:7481"));
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port: u16 = port.parse().ok().filter(|port| *port != 0).ok_or_else(|| {
            InvalidValue::new(format!("'{shown}' has no usable port; it must be host:port with a port of 1 to 65535"))
        })?;
        // URL rules accept host names, IPv4 and bracketed IPv6. They reject IPv6 without brackets.
        match url::Host::parse(host) {
            Ok(_) if !host.is_empty() => Ok(Self { host: host.to_owned(), port }),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// A base URL under which clients reach a node: `http://host[:port]`, kept without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseUrl(String);

impl BaseUrl {
    /// The URL of a listener that clients can reach at the address it listens on.
    #[must_use]
    pub fn of(address: &HostPort) -> Self {
        Self(format!("http://{address}"))
    }

    /// The text, without a trailing slash.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BaseUrl {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let shown = redact_url(text);
        let invalid = |why: &str| InvalidValue::new(format!("'{shown}' {why}; it must be like http://10.0.0.1:7480"));
        let url = url::Url::parse(text).map_err(|error| invalid(&format!("is not a URL ({error})")))?;
        match url.scheme() {
            "http" | "https" => {}
            other => return Err(invalid(&format!("has the scheme '{other}'"))),
        }
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if url.path() != "/" || url.query().is_some() || url.fragment().is_some() || has_credentials {
            return Err(invalid("has more than a host and a port"));
        }
        Ok(Self(text.trim_end_matches('/').to_owned()))
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether `url` is one of `endpoints`, ignoring differences in spelling.
pub(crate) fn has_endpoint(endpoints: &[String], url: &str) -> bool {
    let parse = |url: &str| url::Url::parse(url.trim()).ok();
    parse(url).is_some_and(|url| endpoints.iter().any(|endpoint| parse(endpoint).as_ref() == Some(&url)))
}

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
    fn a_secret_in_an_address_is_refused_and_not_shown() {
        for text in ["http://me:hunter2@h:1", "http://:hunter2@h", "me:hunter2@h:1", "http://h?token=hunter2"] {
            for error in [text.parse::<BaseUrl>().unwrap_err(), text.parse::<HostPort>().unwrap_err()] {
                assert!(!error.to_string().contains("hunter2"), "{error}");
            }
        }
    }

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
