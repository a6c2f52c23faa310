//! Names, `host:port` addresses and base URLs.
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
}
