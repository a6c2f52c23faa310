//! `If-Match` and `If-None-Match` (RFC 9110 §13.1), where an entity tag names a key's mod revision.
//!
//! `If-None-Match` accepts weak tags; `If-Match` never holds for one. Writes and `If-Match` compare only the revision.
//! `If-None-Match` on a read also compares the representation. A conditional write is decided in one transaction of the
//! state machine, never here. Only single keys have entity tags; [`check_supported`] rejects other preconditions.
//!
//! A tag is the mod revision in quotes (RFC 9110 §8.8.3). The JSON record has a leading zero (`"07"`) and the raw value
//! has none (`"7"`), so caches can distinguish them. Tags that a proxy has changed are still accepted: `W/"7"` and
//! `"7-gzip"`.

use http::header::{HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderMap, Method};

use super::path::KEY_PREFIX;
use super::query::shown;
use crate::state::{Compare, CompareOperator, CompareTarget, Txn, TxnOp};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{Key, Revision, Selector};
use crate::wire::Invalid;

/// The most entity tags in one header.
const TAGS_MAX: usize = 64;

/// The value of one of the two headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tags {
    /// `*`: any version, as long as the key exists.
    Any,
    /// Any of these entity tags.
    Listed(Vec<Tag>),
}

/// The conditional headers of a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::api) struct Precondition {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// The result of evaluating the precondition of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum ReadVerdict {
    /// Respond with the key.
    Answer,
    /// The client already has this version.
    NotModified,
    /// `If-Match` does not hold.
    Failed,
}

/// A write whose precondition is checked when it is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) struct GuardedWrite {
    pub(in crate::api) txn: Txn,
    /// The write was applied if the transaction's `succeeded` equals this. The other branch reads the key's metadata.
    pub(in crate::api) applied_if: bool,
    /// Whether `If-Match` listed a weak tag, for the error message.
    pub(in crate::api) had_weak_tag: bool,
}

/// Rejects a request with a precondition that may be false, and that its handler does not evaluate.
pub(super) fn check_supported(head: &Parts) -> Result<(), Invalid> {
    let is_key = head.uri.path().starts_with(KEY_PREFIX);
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    for (name, value) in &head.headers {
        let is_supported = match name.as_str() {
            // `*` holds for every read that succeeds.
            "if-match" => is_key || (is_read && value == "*"),
            // Caches send these with reads. Without a matching tag or date, they ask for the full response.
            "if-none-match" => is_key || (is_read && value != "*"),
            "if-modified-since" | "if-range" => is_read,
            // `If-Match` takes precedence (RFC 9110 §13.1.4).
            "if-unmodified-since" => head.headers.contains_key(IF_MATCH),
            // WebDAV's precondition.
            "if" => false,
            _ => true,
        };
        if !is_supported {
            return Err(Invalid::request(format!(
                "the precondition in the header {name} is not supported for this request; nothing was changed. Use \
                 If-Match or If-None-Match for a single key, POST /v1/txn for several keys, or PATCH to edit a user or \
                 a role"
            )));
        }
    }
    Ok(())
}

impl Precondition {
    pub(in crate::api) fn parse(headers: &HeaderMap) -> Result<Self, Invalid> {
        Ok(Self { if_match: tags(headers, &IF_MATCH)?, if_none_match: tags(headers, &IF_NONE_MATCH)? })
    }

    /// Evaluates the precondition for a read of an existing key, in this representation. `None` is a representation
    /// without an entity tag.
    pub(in crate::api) fn evaluate_read(&self, current: Revision, form: Option<Form>) -> ReadVerdict {
        let holds = |tag: &Tag| tag.revision == current && !tag.is_weak;
        if self.if_match.as_ref().is_some_and(|tags| !tags.any(holds)) {
            return ReadVerdict::Failed;
        }
        // A 304 for the other representation would make a cache serve the wrong one.
        match &self.if_none_match {
            Some(tags) if tags.any(|tag| tag.revision == current && form.is_some() && tag.form == form) => {
                ReadVerdict::NotModified
            }
            _ => ReadVerdict::Answer,
        }
    }

    /// Whether `If-Match` lists a weak tag.
    pub(in crate::api) fn has_weak_tag(&self) -> bool {
        matches!(&self.if_match, Some(Tags::Listed(tags)) if tags.iter().any(|tag| tag.is_weak))
    }

    /// Puts a write under the precondition. All comparisons of a transaction must hold, so "one of these tags" is
    /// written as "not: none of these tags", with the branches exchanged.
    pub(in crate::api) fn guard(self, key: &Key, operation: TxnOp) -> Result<GuardedWrite, Invalid> {
        let compare = |target, operator| Compare { key: key.clone(), target, operator };
        let none_of = |tags: Vec<Tag>| -> Vec<Compare> {
            let target = |tag: Tag| compare(CompareTarget::ModRevision(tag.revision), CompareOperator::NotEqual);
            tags.into_iter().map(target).collect()
        };
        let had_weak_tag = self.has_weak_tag();
        let exists = |operator| vec![compare(CompareTarget::Version(0), operator)];
        let (compares, applied_if) = match (self.if_match, self.if_none_match) {
            (None, None) => (Vec::new(), true),
            (Some(Tags::Any), None) => (exists(CompareOperator::Greater), true),
            (Some(Tags::Listed(tags)), None) => (none_of(tags.into_iter().filter(|tag| !tag.is_weak).collect()), false),
            (None, Some(Tags::Any)) => (exists(CompareOperator::Equal), true),
            (None, Some(Tags::Listed(tags))) => (none_of(tags), true),
            (Some(_), Some(_)) => {
                let detail = "a write takes either If-Match or If-None-Match, not both; use POST /v1/txn for more";
                return Err(Invalid::request(detail));
            }
        };
        let done = vec![operation];
        let failed = match compares.is_empty() && applied_if {
            true => Vec::new(),
            // The response needs only the mod revision, so the value, which may be large, is not read.
            false => vec![TxnOp::Get { selector: Selector::Key(key.clone()), limit: 1, keys_only: true }],
        };
        let (success, failure) = if applied_if { (done, failed) } else { (failed, done) };
        Ok(GuardedWrite { txn: Txn { compares, success, failure }, applied_if, had_weak_tag })
    }
}

impl Tags {
    fn any(&self, matches: impl Fn(&Tag) -> bool) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(tags) => tags.iter().any(matches),
        }
    }
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Invalid> {
    // Lines of one header are one list (RFC 9110 §5.3).
    let mut lines = headers.get_all(name).iter().peekable();
    if lines.peek().is_none() {
        return Ok(None);
    }
    let mut any = false;
    let mut listed = Vec::new();
    for line in lines {
        for tag in line.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            match tag {
                b"" => {}
                b"*" => any = true,
                _ => listed.push(Tag::parse(name, tag)?),
            }
            if listed.len() > TAGS_MAX {
                return Err(Invalid::request(format!("{name} lists more than {TAGS_MAX} entity tags")));
            }
        }
    }
    match (any, listed.is_empty()) {
        (true, true) => Ok(Some(Tags::Any)),
        (false, false) => Ok(Some(Tags::Listed(listed))),
        (true, false) => Err(Invalid::request(format!("{name} is either * or a list of entity tags, not both"))),
        (false, true) => Err(Invalid::request(format!("{name} is empty; give \"<mod_revision>\" in quotes, or *"))),
    }
}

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
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use http::header::IF_MATCH;

    fn parse(name: HeaderName, lines: &[&str]) -> Result<Precondition, String> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(name.clone(), line.parse().unwrap());
        }
        Precondition::parse(&headers).map_err(|invalid| invalid.detail)
    }

    fn put() -> (Key, TxnOp) {
        let key = Key::new("k").unwrap();
        (key.clone(), TxnOp::Put { key, value: Bytes::new(), lease: Default::default() })
    }

    /// Evaluates the comparisons for a key at this mod revision (0: absent), and returns whether the write is applied.
    fn done(precondition: Precondition, at: u64) -> bool {
        let (key, operation) = put();
        let guarded = precondition.guard(&key, operation.clone()).unwrap();
        let holds = |compare: &Compare| {
            let (left, right) = match &compare.target {
                CompareTarget::Version(right) => (u64::from(at > 0), *right),
                CompareTarget::ModRevision(right) => (at, right.get()),
                other => panic!("{other:?}"),
            };
            match compare.operator {
                CompareOperator::Equal => left == right,
                CompareOperator::NotEqual => left != right,
                CompareOperator::Greater => left > right,
                other => panic!("{other:?}"),
            }
        };
        let succeeded = guarded.txn.compares.iter().all(holds);
        let branch = if succeeded { &guarded.txn.success } else { &guarded.txn.failure };
        assert_eq!(branch.contains(&operation), succeeded == guarded.applied_if);
        succeeded == guarded.applied_if
    }

    #[test]
    fn a_write_is_applied_only_if_its_precondition_holds() {
        let cases: [(HeaderName, &[&str], [bool; 3]); 12] = [
            (IF_MATCH, &[], [true, true, true]),
            (IF_MATCH, &["*"], [false, true, true]),
            (IF_MATCH, &["\"7\""], [false, true, false]),
            (IF_MATCH, &["\"7\", \"8\""], [false, true, true]),
            (IF_MATCH, &["\"07\""], [false, true, false]),
            (IF_MATCH, &["\"7-gzip\""], [false, true, false]),
            (IF_MATCH, &["W/\"7\""], [false, false, false]),
            (IF_MATCH, &["W/\"7\", \"8\""], [false, false, true]),
            (IF_NONE_MATCH, &["*"], [true, false, false]),
            (IF_NONE_MATCH, &["\"6\"", "\"7\""], [true, false, true]),
            (IF_NONE_MATCH, &["W/\"7\""], [true, false, true]),
            (IF_NONE_MATCH, &["\"07\""], [true, false, true]),
        ];
        for (name, lines, expected) in cases {
            let precondition = parse(name.clone(), lines).unwrap();
            let got = [0, 7, 8].map(|at| done(precondition.clone(), at));
            assert_eq!(got, expected, "{name}: {lines:?} on an absent key, at 7, at 8");
        }
    }

    #[test]
    fn a_conditional_read_compares_the_revision_and_the_representation() {
        use Form::{Record, Value};
        use ReadVerdict::{Answer, Failed, NotModified};
        for (name, line, value, record) in [
            (IF_NONE_MATCH, "\"7\"", NotModified, Answer),
            (IF_NONE_MATCH, "W/\"7\"", NotModified, Answer),
            (IF_NONE_MATCH, "\"07\"", Answer, NotModified),
            (IF_NONE_MATCH, "\"6\", W/\"07\"", Answer, NotModified),
            (IF_NONE_MATCH, "\"7\", \"07\"", NotModified, NotModified),
            (IF_NONE_MATCH, "\"7-gzip\"", Answer, Answer),
            (IF_NONE_MATCH, "*", NotModified, NotModified),
            (IF_NONE_MATCH, "\"6\"", Answer, Answer),
            (IF_MATCH, "\"6\"", Failed, Failed),
            (IF_MATCH, "\"6\",\"7\"", Answer, Answer),
            (IF_MATCH, "\"07\"", Answer, Answer),
            (IF_MATCH, "W/\"7\"", Failed, Failed),
        ] {
            let precondition = parse(name.clone(), &[line]).unwrap();
            let verdicts = [Value, Record].map(|form| precondition.evaluate_read(Revision::new(7), Some(form)));
            assert_eq!(verdicts, [value, record], "{name}: {line}");
        }
    }

    #[test]
    fn malformed_headers_are_refused() {
        for line in ["7", "\"x\"", "\"0\"", "", "*, \"7\""] {
            assert!(parse(IF_MATCH, &[line]).is_err(), "{line}");
            assert!(parse(IF_NONE_MATCH, &[line]).is_err(), "{line}");
        }
        assert!(parse(IF_MATCH, &[&"\"7\",".repeat(65)]).unwrap_err().contains("more than 64"));
        let mut headers = HeaderMap::new();
        headers.insert(IF_MATCH, "*".parse().unwrap());
        headers.insert(IF_NONE_MATCH, "*".parse().unwrap());
        let (key, operation) = put();
        assert!(Precondition::parse(&headers).unwrap().guard(&key, operation).is_err());
    }

    proptest! {
        #[test]
        fn parsing_an_arbitrary_precondition_header_never_panics(line in "[ -~]*") {
            let _ = parse(IF_MATCH, &[&line]);
        }
    }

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
