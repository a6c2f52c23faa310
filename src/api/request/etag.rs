//! Entity tags (RFC 9110 §8.8.3): a key's mod revision in quotes. The JSON record has a leading zero (`"07"`) and the
//! raw value has none (`"7"`), so caches can distinguish them.
//!
//! Tags that a proxy has changed are still accepted: `W/"7"` and `"7-gzip"`.

use http::header::{HeaderName, HeaderValue};

use super::query::shown;
use crate::types::Revision;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::wire::Invalid;

/// The representations of a key in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Form {
    /// The raw value.
    Value,
    /// The record, as JSON.
    Record,
}

/// An entity tag as a client sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag {
    pub(in crate::api) revision: Revision,
    /// `None` for a representation that a proxy has created, such as `"7-gzip"`.
    pub(in crate::api) form: Option<Form>,
    pub(super) is_weak: bool,
}

fn tag_text(revision: Revision, form: Form) -> String {
    match form {
        Form::Value => format!("\"{revision}\""),
        Form::Record => format!("\"0{revision}\""),
    }
}

/// The entity tag of a key at a mod revision, in one of its forms.
pub(in crate::api) fn etag(revision: Revision, form: Form) -> HeaderValue {
    // Digits in quotes are always a valid header value.
    HeaderValue::try_from(tag_text(revision, form)).unwrap_or(HeaderValue::from_static("\"\""))
}

impl Tag {
    /// Reads one tag of a header.
    pub(in crate::api) fn parse(name: &HeaderName, tag: &[u8]) -> Result<Self, Invalid> {
        let weak = tag.strip_prefix(b"W/");
        let parsed = std::str::from_utf8(weak.unwrap_or(tag)).ok().and_then(|text| {
            let opaque = text.strip_prefix('"')?.strip_suffix('"')?;
            let digits = opaque.split('-').next().filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
            let revision = digits.parse::<u64>().ok().filter(|revision| (1..=JSON_INTEGER_MAX).contains(revision))?;
            let revision = Revision::new(revision);
            let form = [Form::Value, Form::Record].into_iter().find(|form| tag_text(revision, *form) == text);
            Some(Self { revision, form, is_weak: weak.is_some() })
        });
        parsed.ok_or_else(|| {
            Invalid::request(format!("{name} holds {}; give a mod revision in quotes, such as \"7\", or *", shown(tag)))
        })
    }
}

#[cfg(test)]
mod tests {
    use http::header::IF_MATCH;

    use super::*;

    #[test]
    fn tags_round_trip_and_parse_after_a_proxy_changed_them() {
        let seven = Revision::new(7);
        for (form, expected) in [(Form::Value, "\"7\""), (Form::Record, "\"07\"")] {
            let own = etag(seven, form);
            assert_eq!(own, expected);
            let parsed = Tag::parse(&IF_MATCH, own.as_bytes()).unwrap();
            assert_eq!(parsed, Tag { revision: seven, form: Some(form), is_weak: false });
            let weak = [&b"W/"[..], own.as_bytes()].concat();
            assert_eq!(Tag::parse(&IF_MATCH, &weak).unwrap(), Tag { is_weak: true, ..parsed });
        }
        for tag in ["\"7-gzip\"", "\"7--gzip\"", "\"07-gzip\"", "\"007\""] {
            let parsed = Tag::parse(&IF_MATCH, tag.as_bytes()).unwrap();
            assert_eq!(parsed, Tag { revision: seven, form: None, is_weak: false }, "{tag}");
        }
    }

    #[test]
    fn a_tag_without_a_valid_revision_is_refused() {
        for tag in
            ["7", "\"7", "\"\"", "\"x\"", "\"-7\"", "\"0\"", "w/\"7\"", "W/7", "\"7x\"", "\"99999999999999999999\""]
        {
            assert!(Tag::parse(&IF_MATCH, tag.as_bytes()).is_err(), "{tag}");
        }
    }
}
