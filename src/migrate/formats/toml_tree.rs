//! Parses TOML into a tree. Numbers, booleans and dates are taken from the source text, so they keep their spelling.

use toml::de::{DeTable, DeValue};

use super::excerpt;
use super::tree::{DEPTH_MAX, Node, TreeError, Value};

pub(super) fn parse(text: &str) -> Result<Node<'_>, TreeError> {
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
