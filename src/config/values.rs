//! The value types of settings: durations, sizes, rates, address lists and the initial members.
//!
//! Each type validates itself, has one parser for flags, variables and the file, and prints in a form that it can
//! parse.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{self, Deserialize, Deserializer, Visitor};

use super::paths;
use crate::encryption::KeySource;
use crate::node::History;
use crate::state::Grant;
use crate::tls::{PeerIdentity, TlsVersion};
use crate::types::{BaseUrl, HostPort, InvalidValue, ListenUrl, Name, units};

/// The most members a cluster can be bootstrapped with. A group of more than seven voters only gets slower.
pub const INITIAL_MEMBERS_MAX: usize = 15;

/// The most addresses in `--join`. One member that answers is enough.
const ADDRESSES_MAX: usize = 64;

/// Reads a [`FromStr`] type from a string in the file; a comma-separated one also from a list of strings.
macro_rules! from_file_as_string {
    ($name:ty, $what:literal $(, joined by $comma:literal)?) => {
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Text;
                impl<'de> Visitor<'de> for Text {
                    type Value = $name;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($what)
                    }

                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }

                    // The type's own parser decides whether a plain number is valid: it is for a size, but not for a
                    // duration.
                    fn visit_u64<E: de::Error>(self, number: u64) -> Result<$name, E> {
                        self.visit_str(&number.to_string())
                    }

                    fn visit_i64<E: de::Error>(self, number: i64) -> Result<$name, E> {
                        self.visit_str(&number.to_string())
                    }
                    $(
                        fn visit_seq<A: de::SeqAccess<'de>>(self, mut items: A) -> Result<$name, A::Error> {
                            let mut all = Vec::<String>::new();
                            while let Some(item) = items.next_element()? {
                                all.push(item);
                            }
                            self.visit_str(&all.join($comma))
                        }
                    )?
                }
                deserializer.deserialize_any(Text)
            }
        }
    };
}

from_file_as_string!(Name, "a name");

from_file_as_string!(HostPort, "an address as \"host:port\"");

from_file_as_string!(BaseUrl, "a URL");

/// The format of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// The lowest level that is logged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogLevel {
    Debug,
    #[default]
    Info,
    Warn,
    Error,
}

impl LogLevel {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// A span of time, written as `80ms` or `1m 30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        units::parse_duration(text).map(Self)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&units::format_duration(self.0))
    }
}

from_file_as_string!(Span, "a duration like \"80ms\"");
from_file_as_string!(super::Interval, "a duration like \"6h\", or \"off\"");

/// How much history is kept, written as an age, a size, a number of revisions, or `all`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryRetention(pub History);

impl FromStr for HistoryRetention {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let unit = text.trim_start_matches(|character: char| !character.is_alphabetic()).trim_end();
        let kept = if text.eq_ignore_ascii_case("all") {
            Some(History::All)
        } else if let Ok(count) = text.parse() {
            Some(History::Revisions(count))
        } else if ["", "k", "K"].contains(&unit) || unit.ends_with('M') {
            // 10k may count bytes or revisions, and 10M may also mean months.
            None
        } else {
            units::parse_duration(text).map(History::Age).or_else(|_| units::parse_size(text).map(History::Bytes)).ok()
        };
        match kept {
            Some(History::Revisions(0) | History::Bytes(0) | History::Age(Duration::ZERO)) => {
                Err(InvalidValue::new(format!("'{text}' keeps nothing; the minimum is 1, 1B or 1s")))
            }
            Some(kept) => Ok(Self(kept)),
            None => Err(InvalidValue::new(format!(
                "'{text}' is not an age such as 7d, a size such as 10GiB, a number of revisions, or 'all'"
            ))),
        }
    }
}

from_file_as_string!(HistoryRetention, "an age, a size, a number of revisions or \"all\"");

/// Parses a timeout, TTL or interval. A capital `M` means months, which is a typo for minutes here.
///
/// # Errors
/// [`InvalidValue`], also for `M`.
pub fn wait(text: &str) -> Result<Span, InvalidValue> {
    units::parse_unambiguous_duration(text).map(Span)
}

/// A size in bytes, written as a plain number or as `64MiB` (2^20) or `64MB` (10^6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl Size {
    /// A size of `count` MiB.
    #[must_use]
    pub const fn mib(count: u64) -> Self {
        Self(count * 1024 * 1024)
    }
}

impl FromStr for Size {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        units::parse_size(text).map(Self)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Use a unit only if it divides the size exactly, because the text must parse back to the same number.
        let unit = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")]
            .into_iter()
            .find(|(unit, _)| self.0 >= *unit && self.0.is_multiple_of(*unit));
        match unit {
            Some((unit, name)) => write!(f, "{}{name}", self.0 / unit),
            None => write!(f, "{}", self.0),
        }
    }
}

from_file_as_string!(Size, "a size in bytes, or a string like \"256MiB\"");

/// Bytes per second, written as a size with an optional `/s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate(pub Size);

impl FromStr for Rate {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let size = text.strip_suffix("/s").unwrap_or(text);
        let invalid = |_| InvalidValue::new(format!("'{text}' is not a rate; it must be like 50MiB/s or 512KiB/s"));
        size.parse().map(Self).map_err(invalid)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/s", self.0)
    }
}

from_file_as_string!(Rate, "bytes per second, or a string like \"50MiB/s\"");

/// The members a cluster is bootstrapped with: the same list, in any order, on each of them. Names and addresses are
/// unique.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster(Vec<InitialMember>);

/// One of the members a cluster is bootstrapped with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// Its name.
    pub name: Name,
    /// Its advertised peer address.
    pub peer_addr: HostPort,
}

impl InitialCluster {
    /// Validates a list of initial members.
    ///
    /// # Errors
    /// [`InvalidValue`] if there are none or too many, or two have the same name or address.
    pub fn new(members: Vec<InitialMember>) -> Result<Self, InvalidValue> {
        if members.is_empty() || members.len() > INITIAL_MEMBERS_MAX {
            return Err(InvalidValue::new(format!(
                "{} members are listed; a cluster is bootstrapped with 1 to {INITIAL_MEMBERS_MAX}",
                members.len()
            )));
        }
        for (position, member) in members.iter().enumerate() {
            let before = &members[..position];
            if before.iter().any(|other| other.name == member.name) {
                return Err(InvalidValue::new(format!("the name '{}' is listed twice", member.name)));
            }
            if let Some(other) = before.iter().find(|other| other.peer_addr == member.peer_addr) {
                return Err(InvalidValue::new(format!(
                    "'{}' and '{}' have the same address {}",
                    other.name, member.name, member.peer_addr
                )));
            }
        }
        Ok(Self(members))
    }

    /// The members, as they were listed.
    #[must_use]
    pub fn members(&self) -> &[InitialMember] {
        &self.0
    }

    /// The member of this name.
    #[must_use]
    pub fn find(&self, name: &Name) -> Option<&InitialMember> {
        self.0.iter().find(|member| member.name == *name)
    }
}

impl FromStr for InitialCluster {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let member = |entry: &str| {
            let (name, address) = entry.trim().split_once('=').ok_or_else(|| {
                InvalidValue::new(format!(
                    "'{entry}' is not NAME=HOST:PORT; the list must be like n1=h1:7481,n2=h2:7481"
                ))
            })?;
            Ok(InitialMember { name: name.parse()?, peer_addr: address.parse()? })
        };
        Self::new(text.split(',').map(member).collect::<Result<_, InvalidValue>>()?)
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = self.0.iter().map(|member| format!("{}={}", member.name, member.peer_addr));
        f.write_str(&members.collect::<Vec<_>>().join(","))
    }
}

/// Peer addresses of members, to be asked in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses(Vec<HostPort>);

impl Addresses {
    /// The addresses, as they were listed.
    #[must_use]
    pub fn all(&self) -> &[HostPort] {
        &self.0
    }
}

impl FromStr for Addresses {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let addresses: Vec<HostPort> = text.split(',').map(|one| one.trim().parse()).collect::<Result<_, _>>()?;
        if let Some(address) = addresses.iter().find(|address| address.is_unspecified()) {
            return Err(InvalidValue::new(format!(
                "{address} is a wildcard address that can't be connected to; give a host name or IP address"
            )));
        }
        if addresses.len() > ADDRESSES_MAX {
            let count = addresses.len();
            return Err(InvalidValue::new(format!("{count} addresses are listed; the maximum is {ADDRESSES_MAX}")));
        }
        Ok(Self(addresses))
    }
}

/// The origins at which browsers may open the console.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsoleOrigins(pub Vec<BaseUrl>);

impl FromStr for ConsoleOrigins {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if text.contains('*') {
            return Err(InvalidValue::new("wildcards are not supported; list each origin, like https://db.example"));
        }
        text.split(',').map(|origin| origin.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

/// The URLs of one listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ListenUrls(pub(crate) Vec<ListenUrl>);

impl FromStr for ListenUrls {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        text.split(',').map(|url| url.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

/// Names separated by commas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Names(pub(crate) Vec<String>);

impl FromStr for Names {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let names: Vec<_> = text.split(',').map(|name| name.trim().to_owned()).collect();
        if names.iter().any(String::is_empty) {
            return Err(InvalidValue::new(format!("'{text}' has an empty name; separate names by one comma")));
        }
        Ok(Self(names))
    }
}

/// The key accesses that the audit log records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditRules(pub Vec<Grant>);

impl FromStr for AuditRules {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let rule = |rule: &str| {
            Grant::parse(rule.trim()).ok_or_else(|| {
                InvalidValue::new(format!(
                    "'{rule}' is not an audit rule; it must be read or write, a colon, and a key prefix: read:secrets/, or \
                     write: for all keys"
                ))
            })
        };
        text.split(',').map(rule).collect::<Result<_, _>>().map(Self)
    }
}

/// Where the key for encryption at rest comes from: `FILE`, `file:FILE`, `env:NAME` or `command:LINE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFrom(pub KeySource);

impl FromStr for KeyFrom {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let file = |name| paths::expand_home(paths::unquote_unless_exists(name).into()).map(KeySource::File);
        let source = match text.trim().split_once(':').unwrap_or(("file", text.trim())) {
            ("file" | "env" | "command", "") => Err(InvalidValue::new("it must be FILE, env:NAME or command:LINE")),
            ("env", name) => Ok(KeySource::Variable(name.trim().to_owned())),
            ("command", line) => Ok(KeySource::Command(line.to_owned())),
            ("file", name) => file(name),
            _ => file(text),
        };
        source.map(Self)
    }
}

from_file_as_string!(ListenUrls, "URLs like \"https://10.0.0.1:7480\"", joined by ",");
from_file_as_string!(Names, "a list of names", joined by ",");
from_file_as_string!(PeerIdentity, "\"name\", \"address\", \"ca\" or \"none\"");
from_file_as_string!(TlsVersion, "\"1.2\" or \"1.3\", in quotes");
from_file_as_string!(KeyFrom, "a file, \"env:NAME\" or \"command:LINE\"");
from_file_as_string!(AuditRules, "rules like \"read:secrets/,write:\"", joined by ",");
from_file_as_string!(ConsoleOrigins, "URLs like \"https://db.example\"", joined by ",");
from_file_as_string!(Addresses, "addresses like \"h1:7481,h2:7481\"", joined by ",");
from_file_as_string!(InitialCluster, "members like \"n1=h1:7481,n2=h2:7481\"", joined by ",");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::secret::unquote;

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["10.0.0.1:7481", "node-1.example.com:1", "[::1]:65535", "localhost:7480"] {
            assert_eq!(good.parse::<HostPort>().map(|address| address.to_string()), Ok(good.to_owned()));
        }
        for bad in ["10.0.0.1", ":7481", "h:0", "h:65536", "h:", "::1:7481", "a b:1", "http://h:1", ""] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad}");
        }
    }

    #[test]
    fn base_urls_are_scheme_host_and_port() {
        assert_eq!("http://h:7480/".parse::<BaseUrl>().unwrap().as_str(), "http://h:7480");
        for bad in ["h:7480", "ftp://h", "http://", "http://h/path", "http://h?x=1", "http://u@h"] {
            assert!(bad.parse::<BaseUrl>().is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_read_back_as_they_print() {
        for bytes in [0, 1, 1023, 1024, 1536, 4 << 20, 256 << 20, 3 << 30, 1_000_000] {
            assert_eq!(Size(bytes).to_string().parse(), Ok(Size(bytes)));
        }
        assert_eq!("64MB".parse(), Ok(Size(64_000_000)));
        assert!("64 horses".parse::<Size>().is_err());
    }

    #[test]
    fn history_retention_accepts_only_unambiguous_units() {
        for (text, history) in [
            ("10G", History::Bytes(10_000_000_000)),
            ("10Gi", History::Bytes(10 << 30)),
            ("7D", History::Age(Duration::from_hours(7 * 24))),
            ("1week", History::Age(Duration::from_hours(7 * 24))),
            ("24H", History::Age(Duration::from_hours(24))),
            ("30m", History::Age(Duration::from_mins(30))),
            ("ALL", History::All),
        ] {
            assert_eq!(text.parse(), Ok(HistoryRetention(history)), "{text}");
        }
        for ambiguous in ["10M", "100k", "100 K", "1000 "] {
            assert!(ambiguous.parse::<HistoryRetention>().is_err(), "{ambiguous}");
        }
    }

    #[test]
    fn a_timeout_in_months_is_rejected() {
        assert_eq!(wait("10m"), Ok(Span(Duration::from_mins(10))));
        assert!(wait("10M").unwrap_err().to_string().contains("minutes are 'm'"));
        assert!(wait("soon").unwrap_err().to_string().contains("is not a duration"));
        // Retention periods may be given in months.
        assert!("10M".parse::<Span>().is_ok());
    }

    #[test]
    fn quotes_and_spaces_around_a_value_are_stripped() {
        for text in ["n1", " n1 ", "n1\r", "n1\n", "\"n1\"", "'n1' \r", "“n1”", "\u{feff}n1", "\" n1 \""] {
            assert_eq!(unquote(text), "n1", "{text:?}");
        }
        for blank in ["", " ", "\"\"", "''"] {
            assert_eq!(unquote(blank), "", "{blank:?}");
        }
        assert_eq!(unquote("\""), "\"");
        assert_eq!(unquote("it's 'a' 'b'"), "it's 'a' 'b'");
    }

    #[test]
    fn audit_rules_are_an_access_type_and_a_key_prefix() {
        let rules = |text: &str| text.parse::<AuditRules>().map(|rules| rules.0.len());
        assert_eq!((rules("read:secrets/, write:"), rules("read:a:b")), (Ok(2), Ok(1)));
        for bad in ["", "read", "reads:a", "read:a,", "a/"] {
            assert!(rules(bad).unwrap_err().to_string().contains("is not an audit rule"), "{bad}");
        }
    }

    #[test]
    fn rates_are_sizes_per_second() {
        for text in ["50MiB", "50MiB/s", "52428800", "52428800/s"] {
            assert_eq!(text.parse(), Ok(Rate(Size::mib(50))), "{text}");
        }
        assert_eq!(Rate(Size::mib(50)).to_string(), "50MiB/s");
        for bad in ["50MiB/h", "50MiB/s/s", "/s", "fast", "", "-1"] {
            assert!(bad.parse::<Rate>().is_err(), "{bad}");
        }
    }

    #[test]
    fn initial_members_must_be_distinct_and_well_formed() {
        let refusal = |text: &str| text.parse::<InitialCluster>().unwrap_err().to_string();
        assert!("n1=h1:7481,n2=h2:7481".parse::<InitialCluster>().is_ok());
        assert_eq!(refusal("n1=h1:7481,n1=h2:7481"), "the name 'n1' is listed twice");
        assert_eq!(refusal("n1=h1:7481,n2=h1:7481"), "'n1' and 'n2' have the same address h1:7481");
        assert!(refusal("n1").contains("is not NAME=HOST:PORT"));
        assert!(refusal("n 1=h1:7481").contains("a name has 1 to 64"));
        assert!(refusal("n1=h1").contains("is not an address"));
    }
}
