//! The tree that JSON, YAML and TOML are parsed into, and its construction from TOML.
//!
//! Scalars keep their spelling, so `1.10` and `007` are not changed by a conversion to numbers.

use std::borrow::Cow;
use std::rc::Rc;

use toml::de::{DeTable, DeValue};

use super::excerpt;

/// The deepest nesting of maps and lists. It bounds recursion.
pub(super) const DEPTH_MAX: usize = 64;

/// A value and its position. A clone shares the value, which makes YAML aliases cheap.
#[derive(Debug, Clone)]
pub(super) struct Node<'a> {
    /// The byte offset in the file.
    pub(super) at: usize,
    pub(super) value: Rc<Value<'a>>,
    /// The source text, if the file is JSON.
    pub(super) json: Option<&'a str>,
}

#[derive(Debug)]
pub(super) enum Value<'a> {
    /// A string, or any other YAML or TOML scalar.
    Text(Cow<'a, str>),
    /// A JSON number or boolean.
    Literal(&'a str),
    /// Null, as it was typed.
    Null(&'static str),
    /// YAML's `!!binary`.
    Binary(Vec<u8>),
    List(Vec<Node<'a>>),
    /// In file order, duplicates included.
    Map(Vec<(Cow<'a, str>, Node<'a>)>),
}

/// An error at a byte offset in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TreeError {
    pub(super) at: usize,
    pub(super) reason: String,
}

impl TreeError {
    pub(super) fn new(at: usize, reason: impl ToString) -> Self {
        Self { at, reason: reason.to_string() }
    }

    pub(super) fn too_deep(at: usize) -> Self {
        Self::new(at, format!("the document is nested more than {DEPTH_MAX} levels deep"))
    }
}

impl<'a> Node<'a> {
    pub(super) fn new(at: usize, value: Value<'a>) -> Self {
        Self { at, value: Rc::new(value), json: None }
    }

    /// The last field with this name in any case, unless it is null.
    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        let entries = self.entries()?;
        let named = |is_match: fn(&str, &str) -> bool| entries.iter().rev().find(|(key, _)| is_match(key, name));
        let (_, node) = named(|key, name| key == name).or_else(|| named(|key, name| key.eq_ignore_ascii_case(name)))?;
        (!matches!(*node.value, Value::Null(_))).then_some(node)
    }

    pub(super) fn entries(&self) -> Option<&[(Cow<'a, str>, Self)]> {
        if let Value::Map(entries) = &*self.value { Some(entries) } else { None }
    }

    pub(super) fn items(&self) -> Option<&[Self]> {
        if let Value::List(items) = &*self.value { Some(items) } else { None }
    }

    /// The spelling of a scalar.
    pub(super) fn text(&self) -> Option<&str> {
        match &*self.value {
            Value::Text(text) => Some(text),
            Value::Literal(text) => Some(text),
            Value::Null(text) => Some(text),
            Value::Binary(_) | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// The bytes of a scalar.
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        if let Value::Binary(bytes) = &*self.value { Some(bytes) } else { self.text().map(str::as_bytes) }
    }

    pub(super) fn is_container(&self) -> bool {
        matches!(*self.value, Value::List(_) | Value::Map(_))
    }
}

/// Converts between byte offsets and lines.
pub(super) struct LineIndex(Vec<usize>);

impl LineIndex {
    pub(super) fn new(text: &str) -> Self {
        Self(std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect())
    }

    /// The line and the column, both from 1.
    pub(super) fn position(&self, at: usize) -> (usize, usize) {
        let line = self.0.partition_point(|start| *start <= at);
        (line, at - self.0[line - 1] + 1)
    }

    /// The offset of a line, which counts from 1.
    pub(super) fn start(&self, line: usize) -> usize {
        self.0[line.clamp(1, self.0.len()) - 1]
    }
}

pub(super) fn parse_toml(text: &str) -> Result<Node<'_>, TreeError> {
    let root = DeTable::parse(text)
        .map_err(|error| TreeError::new(error.span().map_or(0, |span| span.start), excerpt(error.message())))?;
    build(text, toml::Spanned::new(root.span(), DeValue::Table(root.into_inner())), 0)
}

fn build<'a>(text: &'a str, value: toml::Spanned<DeValue<'a>>, depth: usize) -> Result<Node<'a>, TreeError> {
    let span = value.span();
    let at = span.start;
    let child = |value| build(text, value, depth + 1);
    let value = match value.into_inner() {
        DeValue::Array(_) | DeValue::Table(_) if depth >= DEPTH_MAX => return Err(TreeError::too_deep(at)),
        DeValue::Array(items) => Value::List(items.into_iter().map(child).collect::<Result<_, _>>()?),
        DeValue::Table(table) => Value::Map(
            table.into_iter().map(|(key, value)| Ok((key.into_inner(), child(value)?))).collect::<Result<_, _>>()?,
        ),
        DeValue::String(string) => Value::Text(string),
        _ => Value::Text(text[span].into()),
    };
    Ok(Node::new(at, value))
}
