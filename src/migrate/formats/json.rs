//! Parses JSON into trees: one document, several in a row, or JSON lines.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::offset;
use super::tree::{DEPTH_MAX, LineIndex, Node, TreeError, Value};
use crate::codec::invisible::{describe, is_invisible};

/// Whether `text` begins with a whole JSON object, or an array of objects, that ends its line.
pub(super) fn begins_with_document(text: &str) -> bool {
    let text = text.trim_start();
    if !text.strip_prefix('[').unwrap_or(text).trim_start().starts_with('{') {
        return false;
    }
    let first = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>().next();
    first.and_then(Result::ok).is_some_and(|first| {
        text[first.get().len()..]
            .trim_start_matches([' ', '\t'])
            .chars()
            .next()
            .is_none_or(|next| "\r\n".contains(next))
    })
}

/// The documents in `text`. Each tree is built on demand, so that JSON lines need little memory.
pub(super) fn parse(text: &str) -> impl Iterator<Item = Result<Node<'_>, TreeError>> {
    let lines = || text.lines().filter(|line| !line.trim().is_empty());
    let documents = match split(text, text) {
        Ok(documents) => documents.into_iter().map(Ok).collect(),
        // In JSON lines, parsing can continue with the line after an error.
        Err(_) if lines().take(2).any(|line| line.starts_with('{') && line.trim_end().ends_with('}')) => lines()
            .flat_map(|line| match split(text, line) {
                Ok(documents) => documents.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            })
            .collect(),
        Err(error) => vec![Err(error)],
    };
    documents.into_iter().map(move |document| build(text, document?, 0))
}

/// Checks the syntax of `part`, a slice of `text`, and splits it into documents.
fn split<'a>(text: &str, part: &'a str) -> Result<Vec<&'a RawValue>, TreeError> {
    let documents: Result<_, _> = serde_json::Deserializer::from_str(part).into_iter().collect();
    documents.map_err(|error| syntax_error(text, part, &error))
}

fn syntax_error(text: &str, part: &str, error: &serde_json::Error) -> TreeError {
    let at = LineIndex::new(part).start(error.line()) + error.column().saturating_sub(1);
    let (before, after) = part.split_at_checked(at).unwrap_or_default();
    let message = error.to_string();
    let reason = match after.chars().next() {
        Some('}' | ']') if before.trim_end().ends_with(',') && !error.is_eof() => {
            let comma = offset(text, part) + before.trim_end().len() - 1;
            return TreeError::new(comma, "trailing comma; remove it");
        }
        Some(character) if is_invisible(character) && !error.is_eof() => {
            &format!("JSON does not allow {} here; remove it", describe(character))
        }
        Some(';') if before.trim_end_matches([' ', '\t']).chars().next_back().is_none_or(|last| last == '\n') => {
            "JSON does not allow comments; remove this one"
        }
        Some('/' | '#') if !error.is_eof() => "JSON does not allow comments; remove this one",
        Some('\'' | '“' | '”') if !error.is_eof() => "JSON needs straight double quotes",
        Some('N' | 'I') if after.starts_with("NaN") || after.starts_with("Infinity") => {
            "JSON has no NaN or Infinity; put the value in quotes"
        }
        _ => message.rsplit_once(" at line ").map_or(message.as_str(), |(reason, _)| reason),
    };
    TreeError::new(offset(text, part) + at, reason)
}

fn build<'a>(text: &'a str, raw: &'a RawValue, depth: usize) -> Result<Node<'a>, TreeError> {
    let source = raw.get();
    let at = offset(text, raw.get());
    let invalid = |error: serde_json::Error| syntax_error(text, source, &error);
    let child = |raw| build(text, raw, depth + 1);
    let value = match source.as_bytes().first() {
        Some(b'{' | b'[') if depth >= DEPTH_MAX => return Err(TreeError::too_deep(at)),
        Some(b'{') => {
            let Entries(entries) = serde_json::from_str(source).map_err(invalid)?;
            Value::Map(entries.into_iter().map(|(key, raw)| Ok((key.0, child(raw)?))).collect::<Result<_, _>>()?)
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(source).map_err(invalid)?;
            Value::List(items.into_iter().map(child).collect::<Result<_, _>>()?)
        }
        Some(b'"') => Value::Text(serde_json::from_str::<Text<'_>>(source).map_err(invalid)?.0),
        Some(b'n') => Value::Null("null"),
        _ => Value::Literal(source),
    };
    Ok(Node { json: Some(source), ..Node::new(at, value) })
}

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// An object's entries in file order. A map would drop duplicates silently.
struct Entries<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Entries<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Entries<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}
