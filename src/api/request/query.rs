//! Parses query parameters against the list that each endpoint allows.
//!
//! An unknown, repeated or badly encoded parameter is rejected by name.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::path::decode;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::units::{self, Quantity};
use crate::types::{LeaseId, Revision};
use crate::wire::Invalid;

/// The most bytes of a client's name or value that an error message quotes.
const SHOWN_BYTES_MAX: usize = 64;

/// The parameters of one request.
#[derive(Debug)]
pub(in crate::api) struct Query<'a> {
    allowed: &'static [&'static str],
    /// In the order of `allowed`; empty if there is no query at all.
    values: Vec<Option<Cow<'a, [u8]>>>,
}

impl<'a> Query<'a> {
    /// Reads a query string.
    pub(in crate::api) fn parse(raw: Option<&'a str>, allowed: &'static [&'static str]) -> Result<Self, Invalid> {
        let mut query = Self { allowed, values: Vec::new() };
        let Some(raw) = raw else { return Ok(query) };
        for pair in raw.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decoded = |part: &'a str| {
                decode(part.as_bytes(), true).map_err(|_| {
                    Invalid::request(format!(
                        "the query parameter \"{}\" is badly percent-encoded: % needs two hexadecimal digits after it",
                        shown(name.as_bytes())
                    ))
                })
            };
            let name_bytes = decoded(name)?;
            let Some(index) = allowed.iter().position(|known| known.as_bytes() == &*name_bytes) else {
                return Err(query.unknown(&name_bytes));
            };
            if query.values.is_empty() {
                query.values.resize_with(allowed.len(), || None);
            }
            if query.values[index].replace(decoded(value)?).is_some() {
                return Err(Invalid::request(format!("the query parameter \"{}\" is given twice", allowed[index])));
            }
        }
        Ok(query)
    }

    fn unknown(&self, name: &[u8]) -> Invalid {
        let allowed = match self.allowed {
            [] => "none is allowed here".to_owned(),
            names => format!("allowed are: {}", names.join(", ")),
        };
        Invalid::request(format!("the query parameter \"{}\" is unknown; {allowed}", shown(name)))
    }

    /// The bytes of a parameter.
    pub(in crate::api) fn bytes(&self, name: &'static str) -> Option<&[u8]> {
        let index = self.allowed.iter().position(|known| *known == name)?;
        self.values.get(index)?.as_deref()
    }

    /// The text of a parameter.
    pub(in crate::api) fn text(&self, name: &'static str) -> Result<Option<&str>, Invalid> {
        let Some(bytes) = self.bytes(name) else { return Ok(None) };
        let text = std::str::from_utf8(bytes).map_err(|_| wrong(name, bytes, "UTF-8 text"))?;
        Ok(Some(text))
    }

    /// A whole number within bounds.
    pub(in crate::api) fn number(
        &self,
        name: &'static str,
        allowed: RangeInclusive<u64>,
    ) -> Result<Option<u64>, Invalid> {
        let Some(bytes) = self.bytes(name) else { return Ok(None) };
        let digits = bytes.iter().all(u8::is_ascii_digit);
        let number = std::str::from_utf8(bytes).ok().filter(|_| digits).and_then(|text| text.parse::<u64>().ok());
        let number = number.filter(|number| allowed.contains(number));
        let (least, most) = allowed.into_inner();
        number.map(Some).ok_or_else(|| wrong(name, bytes, &format!("a whole number from {least} to {most}")))
    }

    /// A time in milliseconds since the epoch, given as a number up to `most` or as text.
    pub(in crate::api) fn time(&self, name: &'static str, most: u64) -> Result<Option<u64>, Invalid> {
        let Some(text) = self.text(name)?.filter(|text| text.contains(':')) else { return self.number(name, 0..=most) };
        // The + of an offset arrives as a space, unless the client has percent-encoded it.
        let with_plus =
            text.rsplit_once(' ').and_then(|(time, offset)| units::parse_time(&format!("{time}+{offset}")).ok());
        let time = with_plus.or_else(|| units::parse_time(text).ok()).map(|time| Some(time.get()));
        time.ok_or_else(|| wrong(name, text.as_bytes(), "milliseconds since 1970, or a time like 2026-11-20T09:30:00Z"))
    }

    /// A lease id, signed or unsigned.
    pub(in crate::api) fn lease_id(&self, name: &'static str) -> Result<Option<LeaseId>, Invalid> {
        let Some(bytes) = self.bytes(name) else { return Ok(None) };
        let id = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
        id.map(Some).ok_or_else(|| wrong(name, bytes, "a whole number of at most 64 bits"))
    }

    /// The parameter `lease`, which names a lease and so is not 0.
    pub(in crate::api) fn lease(&self) -> Result<Option<LeaseId>, Invalid> {
        match self.lease_id("lease")? {
            Some(LeaseId::ZERO) => Err(wrong("lease", b"0", "a whole number other than 0")),
            id => Ok(id),
        }
    }

    /// A revision, at least `least`.
    pub(in crate::api) fn revision(&self, name: &'static str, least: u64) -> Result<Option<Revision>, Invalid> {
        Ok(self.number(name, least..=JSON_INTEGER_MAX)?.map(Revision::new))
    }

    /// A switch: `true` or `false`; the bare name is `true`, and its absence `false`.
    pub(in crate::api) fn flag(&self, name: &'static str) -> Result<bool, Invalid> {
        match self.bytes(name) {
            Some(b"" | b"true" | b"1") => Ok(true),
            None | Some(b"false" | b"0") => Ok(false),
            Some(other) => Err(wrong(name, other, "true or false")),
        }
    }

    /// A duration such as `2s` or `500ms`, at most `most`.
    pub(in crate::api) fn duration(&self, name: &'static str, most: Duration) -> Result<Option<Duration>, Invalid> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        match units::parse_duration(text) {
            Ok(duration) if duration <= most => {
                // Only once, because a client may send it with every request.
                static WARNING: std::sync::Once = std::sync::Once::new();
                if let Some(warning) = Quantity::Duration.ambiguity(text) {
                    WARNING
                        .call_once(|| tracing::warn!(parameter = name, warning, "a request has an ambiguous duration"));
                }
                Ok(Some(duration))
            }
            _ => {
                let limit = (most < Duration::MAX).then(|| format!(", at most {}", units::format_duration(most)));
                let allowed = format!("a duration such as 2s or 500ms{}", limit.unwrap_or_default());
                Err(wrong(name, text.as_bytes(), &allowed))
            }
        }
    }
}

fn wrong(name: &str, value: &[u8], allowed: &str) -> Invalid {
    Invalid::request(format!("the query parameter \"{name}\" is \"{}\"; it must be {allowed}", shown(value)))
}

/// Escapes and truncates a client's bytes for an error message.
pub(in crate::api) fn shown(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(head) if bytes.len() > SHOWN_BYTES_MAX => format!("{}…", head.escape_ascii()),
        _ => bytes.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALLOWED: &[&str] = &["prefix", "limit", "keys_only", "max_staleness"];

    fn parse(raw: &str) -> Result<Query<'_>, String> {
        Query::parse(Some(raw), ALLOWED).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn parameters_are_read_as_bytes() {
        let query = parse("prefix=a%2Fb+%ff&&limit=7&keys_only").unwrap();
        assert_eq!(query.bytes("prefix"), Some(&b"a/b \xFF"[..]));
        assert_eq!(query.number("limit", 1..=9), Ok(Some(7)));
        assert_eq!(query.flag("keys_only"), Ok(true));
        assert_eq!(query.bytes("max_staleness"), None);
        assert_eq!(Query::parse(None, ALLOWED).unwrap().number("limit", 1..=9), Ok(None));
        assert_eq!(
            parse("max_staleness=500ms")
                .unwrap()
                .duration("max_staleness", Duration::from_secs(9))
                .unwrap()
                .unwrap()
                .as_millis(),
            500
        );
    }

    #[test]
    fn a_time_is_a_number_or_text_with_or_without_percent_encoding() {
        let time = |value: &str| Query::parse(Some(&format!("at={value}")), &["at"])?.time("at", 1_799_417_109_120);
        for (value, millis) in [
            ("1799417109120", 120),
            ("2027-01-08%2014:05:09.120%20UTC", 120),
            ("2027-01-08+14:05:09.120441%2B00", 120),
            ("2027-01-08%2014:05:09.120441+00", 120),
            ("2027-01-08T14:05:09+0000", 0),
            ("2027-01-08T15:05:09+01:00", 0),
            ("2027-01-08T15%3A05%3A09%2B01%3A00", 0),
            ("2027-01-08%2015:05:09%20+0100", 0),
            ("2027-01-08T13:05:09-01:00", 0),
        ] {
            assert_eq!(time(value), Ok(Some(1_799_417_109_000 + millis)), "{value}");
        }
        for value in ["", "1799417109121", "2027-01-08", "2027-01-08+14:05", "2027-01-08T14:05:09+CET"] {
            assert!(time(value).unwrap_err().detail.starts_with("the query parameter \"at\" is"), "{value}");
        }
    }

    #[test]
    fn an_error_names_the_parameter_and_the_allowed_values() {
        let cases = [
            ("limt=3", "the query parameter \"limt\" is unknown; allowed are: prefix, limit, keys_only, max_staleness"),
            ("limit=1&limit=2", "the query parameter \"limit\" is given twice"),
            ("prefix=%f", "the query parameter \"prefix\" is badly percent-encoded"),
            ("%zz=1", "badly percent-encoded"),
        ];
        for (raw, expected) in cases {
            let error = parse(raw).unwrap_err();
            assert!(error.contains(expected), "{raw}: {error}");
        }
        for value in ["", "-1", "+1", "1.0", "0", "10001", "99999999999999999999", "%ff", "x"] {
            let raw = format!("limit={value}");
            let error = parse(&raw).unwrap().number("limit", 1..=10_000).unwrap_err();
            assert!(error.detail.ends_with("it must be a whole number from 1 to 10000"), "{error}");
        }
        assert!(parse("keys_only=yes").unwrap().flag("keys_only").is_err());
        assert!(parse("max_staleness=2").unwrap().duration("max_staleness", Duration::MAX).is_err());
        assert!(parse("max_staleness=2h").unwrap().duration("max_staleness", Duration::from_secs(9)).is_err());
    }

    proptest! {
        #[test]
        fn parsing_an_arbitrary_query_string_never_panics(raw in "\\PC*") {
            if let Ok(query) = parse(&raw) {
                let _ = (query.number("limit", 1..=9), query.flag("keys_only"));
                let _ = query.duration("max_staleness", Duration::MAX);
            }
        }
    }
}
