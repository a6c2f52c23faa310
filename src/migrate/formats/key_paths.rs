//! Flattens a tree: each scalar becomes a value, and the path to it its key, as in `db/hosts/0`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::excerpt;
use super::tree::{Node, TreeError, Value};
use crate::types::limits::KEY_BYTES_MAX;

/// The keys of all documents of a file.
#[derive(Default)]
pub(super) struct KeyPaths {
    /// Each key's value and byte offset.
    pub(super) values: BTreeMap<String, (Bytes, usize)>,
    /// The offsets of empty maps and lists.
    pub(super) empty: Vec<usize>,
    pub(super) errors: Vec<TreeError>,
    /// The paths of all lists.
    pub(super) lists: BTreeSet<String>,
    /// The number of the current document, from 1, and its offset.
    document: (usize, usize),
}

impl KeyPaths {
    pub(super) fn add(&mut self, root: &Node<'_>) {
        self.document = (self.document.0 + 1, root.at);
        if root.is_container() {
            self.children(root, "");
        } else {
            self.errors.push(TreeError::new(root.at, "expected keys and values, but the document is a single value"));
        }
    }

    fn children(&mut self, node: &Node<'_>, prefix: &str) {
        match &*node.value {
            Value::Map(entries) if !entries.is_empty() => {
                entries.iter().for_each(|(name, child)| self.child(child, format!("{prefix}{name}")));
            }
            Value::List(items) if !items.is_empty() => {
                items.iter().enumerate().for_each(|(index, child)| self.child(child, format!("{prefix}{index}")));
            }
            _ => self.empty.push(node.at),
        }
    }

    fn child(&mut self, node: &Node<'_>, path: String) {
        // Check the length before descending, because every child would copy an oversized path.
        if path.len() > KEY_BYTES_MAX {
            let reason = format!("the key '{}' has more than {KEY_BYTES_MAX} bytes", excerpt(&path));
            return self.errors.push(TreeError::new(node.at, reason));
        }
        if node.items().is_some() {
            self.lists.insert(path.clone());
        }
        let Some(value) = node.bytes() else { return self.children(node, &format!("{path}/")) };
        match self.values.get(&path) {
            Some((earlier, at)) if earlier != value => {
                let (number, start) = self.document;
                let remedy = if *at < start {
                    &format!("this is document {number} of the file; use --document NUMBER to import only one")
                } else {
                    "remove one of the two"
                };
                let reason = format!("the key '{}' already has another value; {remedy}", excerpt(&path));
                self.errors.push(TreeError::new(node.at, reason));
            }
            _ => drop(self.values.insert(path, (Bytes::copy_from_slice(value), node.at))),
        }
    }
}
