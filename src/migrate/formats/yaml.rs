//! Parses YAML into trees, one for each document.
//!
//! Aliases and merge keys (`<<`) are resolved. Their expansion is bounded, because a few lines of aliases can stand for
//! gigabytes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, StrInput, Tag};

use super::documents::decode_base64;
use super::excerpt;
use super::tree::{DEPTH_MAX, LineIndex, Node, TreeError, Value};

/// The most that aliases may add to a file, counting [`NODE_BYTES`] for each node on top of its text.
const ALIAS_BYTES_MAX: usize = 64 << 20;
const NODE_BYTES: usize = 256;

/// The documents that are not empty.
pub(super) fn parse(text: &str) -> Result<Vec<Node<'_>>, TreeError> {
    // The parser takes a NUL for the end of the file.
    if let Some(at) = text.find('\0') {
        return Err(TreeError::new(at, "YAML does not allow the character NUL"));
    }
    let events = Parser::new_from_str(text);
    let lines = LineIndex::new(text);
    let mut builder = Builder { events, lines, anchors: BTreeMap::new(), alias_bytes: 0 };
    let mut roots = Vec::new();
    loop {
        match builder.next()? {
            (Event::StreamEnd, _) => return Ok(roots),
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
            (event, at) => {
                let root = builder.subtree(event, at, 0)?.node;
                roots.extend((!matches!(*root.value, Value::Null(_))).then_some(root));
            }
        }
    }
}

/// A node, and its extent with all aliases expanded.
#[derive(Clone)]
struct Subtree<'a> {
    node: Node<'a>,
    bytes: usize,
    height: usize,
}

struct Builder<'a> {
    events: Parser<'a, StrInput<'a>>,
    lines: LineIndex,
    anchors: BTreeMap<usize, Subtree<'a>>,
    alias_bytes: usize,
}

impl<'a> Builder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, usize), TreeError> {
        let at = |marker: &Marker| self.lines.start(marker.line()) + marker.col();
        match self.events.next_event() {
            Some(Ok((event, span))) => Ok((event, at(&span.start))),
            Some(Err(error)) => Err(TreeError::new(at(error.marker()), excerpt(error.info()))),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn subtree(&mut self, event: Event<'a>, at: usize, depth: usize) -> Result<Subtree<'a>, TreeError> {
        let is_map = matches!(event, Event::MappingStart(..));
        let (anchor, subtree) = match event {
            Event::Alias(anchor) => return self.alias(anchor, at, depth),
            Event::Scalar(text, style, anchor, tag) => {
                let bytes = NODE_BYTES + text.len();
                let node = Node::new(at, scalar(text, style, tag_name(tag.as_deref(), at)?, at)?);
                (anchor, Subtree { node, bytes, height: 0 })
            }
            Event::SequenceStart(anchor, tag) | Event::MappingStart(anchor, tag) => {
                tag_name(tag.as_deref(), at)?;
                (anchor, self.container(is_map, at, depth)?)
            }
            _ => return Err(TreeError::new(at, "the document ends unexpectedly")),
        };
        if anchor != 0 {
            self.anchors.insert(anchor, subtree.clone());
        }
        Ok(subtree)
    }

    fn alias(&mut self, anchor: usize, at: usize, depth: usize) -> Result<Subtree<'a>, TreeError> {
        let target = self.anchors.get(&anchor).ok_or_else(|| TreeError::new(at, "the alias contains itself"))?;
        self.alias_bytes += target.bytes;
        if self.alias_bytes > ALIAS_BYTES_MAX {
            let limit = ALIAS_BYTES_MAX >> 20;
            return Err(TreeError::new(at, format!("the aliases expand to more than {limit} MiB; use fewer of them")));
        }
        if depth + target.height > DEPTH_MAX {
            return Err(TreeError::too_deep(at));
        }
        Ok(target.clone())
    }

    fn container(&mut self, is_map: bool, at: usize, depth: usize) -> Result<Subtree<'a>, TreeError> {
        if depth >= DEPTH_MAX {
            return Err(TreeError::too_deep(at));
        }
        let mut children = Vec::new();
        let mut merges = BTreeSet::new();
        let mut bytes = NODE_BYTES;
        let mut height = 0;
        loop {
            let (event, at) = self.next()?;
            match &event {
                Event::SequenceEnd | Event::MappingEnd => break,
                Event::Scalar(text, ScalarStyle::Plain, ..) if text == "<<" => _ = merges.insert(children.len()),
                _ => {}
            }
            let child = self.subtree(event, at, depth + 1)?;
            bytes += child.bytes;
            height = height.max(child.height);
            children.push(child.node);
        }
        let value = if is_map { map(&children, &merges)? } else { Value::List(children) };
        Ok(Subtree { node: Node::new(at, value), bytes, height: height + 1 })
    }
}

/// The name of a standard tag. Any other tag gives the value a meaning that an import would lose.
fn tag_name(tag: Option<&Tag>, at: usize) -> Result<Option<&str>, TreeError> {
    match tag {
        Some(tag) if !tag.is_yaml_core_schema() => {
            let tag = excerpt(format!("{}{}", tag.handle, tag.suffix));
            Err(TreeError::new(at, format!("the tag {tag} is not supported; remove it, or put the value in quotes")))
        }
        _ => Ok(tag.map(|tag| tag.suffix.as_str())),
    }
}

fn scalar<'a>(text: Cow<'a, str>, style: ScalarStyle, tag: Option<&str>, at: usize) -> Result<Value<'a>, TreeError> {
    if tag == Some("binary") {
        let bytes = decode_base64(&text).map_err(|error| TreeError::new(at, format!("invalid base64: {error}")))?;
        return Ok(Value::Binary(bytes));
    }
    let null = ["", "~", "null", "Null", "NULL"].into_iter().find(|null| *null == text);
    Ok(null.filter(|_| style == ScalarStyle::Plain && tag.is_none()).map_or(Value::Text(text), Value::Null))
}

/// Builds a map from alternating keys and values. `merges` holds the indexes of the merge keys.
fn map<'a>(children: &[Node<'a>], merges: &BTreeSet<usize>) -> Result<Value<'a>, TreeError> {
    let mut entries = Vec::new();
    let mut inherited = Vec::new();
    for (index, [key, value]) in children.as_chunks::<2>().0.iter().enumerate() {
        if merges.contains(&(index * 2)) {
            for source in value.items().unwrap_or(std::slice::from_ref(value)) {
                let invalid = || TreeError::new(key.at, "the value of << must be a mapping or a list of mappings");
                inherited.extend(source.entries().ok_or_else(invalid)?);
            }
            continue;
        }
        let invalid = || TreeError::new(key.at, "a key must be text; if this is a template, render it first");
        entries.push((Cow::<str>::Owned(key.text().ok_or_else(invalid)?.to_owned()), value.clone()));
    }
    if !inherited.is_empty() {
        // The map's own keys override merged keys, and an earlier merged map overrides a later one.
        let mut names: BTreeSet<Cow<'a, str>> = entries.iter().map(|(name, _)| name.clone()).collect();
        entries.extend(inherited.into_iter().filter(|(name, _)| names.insert(name.clone())).cloned());
    }
    Ok(Value::Map(entries))
}
