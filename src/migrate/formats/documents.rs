//! Extracts keys and values from JSON, YAML and TOML trees.
//!
//! A tree has one of these layouts: key-value records, a Consul export, the output of `etcdctl get -w json`, Kubernetes
//! manifests, or nested settings. Every invalid entry is reported with its line and column, in file order.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::profiles::{self, Document, Selection};
use super::tree::{LineIndex, Node, TreeError, Value};
use super::{Format, ItemError, LineWarnings, Pair, Parsed, excerpt, first_few};
use crate::types::limits::KEY_BYTES_MAX;

/// The fields of a record that are imported, and the metadata that Quorate writes next to them.
const RECORD_FIELDS: [&str; 9] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "create_revision",
    "mod_revision",
    "version",
    "lease",
    "lease_string",
];

/// Where the keys and values are in a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Detected from the first document. Without a known layout, it is read as key paths, or as records with
    /// `fallback_to_records`.
    Detect {
        fallback_to_records: bool,
    },
    /// Objects with `key` and `value`: on their own, in an array, or in the `items` of `quorate list`.
    Records,
    Consul,
    Etcdctl,
    Manifests,
    KeyPaths,
}

/// Decodes base64 that may be wrapped over several lines.
pub(super) fn decode_base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    STANDARD.decode(text).or_else(|_| STANDARD.decode(text.split_ascii_whitespace().collect::<String>()))
}

/// Whether `bytes` are text without control characters, apart from whitespace.
pub(super) fn is_readable(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| text.chars().all(|char| !char.is_control() || char.is_ascii_whitespace()))
}

fn kind<'a>(node: &'a Node<'_>) -> Option<&'a str> {
    node.field("kind")?.text()
}

pub(super) fn is_manifest(node: &Node<'_>) -> bool {
    match kind(node) {
        Some("ConfigMap" | "Secret" | "List" | "ConfigMapList" | "SecretList") => true,
        other => other.is_some() && node.field("apiVersion").is_some(),
    }
}

fn has_any(node: &Node<'_>, names: &[&str]) -> bool {
    names.iter().any(|name| node.field(name).is_some())
}

/// The records in the output of `quorate list --output json` or `GET /v1/kv`.
fn listing<'a, 'b>(node: &'a Node<'b>) -> Option<&'a [Node<'b>]> {
    node.field("items")?.items().filter(|_| node.field("revision").is_some() && node.field("count").is_some())
}

/// Whether a record looks like an entry of etcdctl's `kvs`. Quorate writes `"lease":0`, which etcd omits.
fn is_etcd_entry(node: &Node<'_>) -> bool {
    let key = node.field("key").and_then(Node::text).and_then(|key| STANDARD.decode(key).ok());
    has_any(node, &["mod_revision"])
        && node.field("lease").and_then(Node::text) != Some("0")
        && key.is_some_and(|key| is_readable(&key))
}

fn detect_layout(root: &Node<'_>, syntax: Format, expects_records: bool) -> Result<Layout, String> {
    if root.items().map_or_else(|| is_etcd_entry(root), |items| !items.is_empty() && items.iter().all(is_etcd_entry)) {
        return Err(
            "can't detect whether the keys and values are base64, as in etcdctl's kvs; import the whole output \
                    of 'etcdctl get -w json' to decode them, or use --format jsonl to import them as they are"
                .to_owned(),
        );
    }
    if let Some(items) = root.items() {
        return detect_array_layout(items, syntax);
    }
    let is_record = has_any(root, &["key", "key_base64"]) && has_any(root, &["value", "value_base64"]);
    // etcd omits `kvs` if there are no keys.
    let is_alone = |header: &Node<'_>| header.field("revision").is_some() && root.entries().map(<[_]>::len) == Some(1);
    let has_entries = root.field("kvs").and_then(Node::items).is_some();
    let is_etcdctl = root.field("header").is_some_and(|header| has_entries || is_alone(header));
    Ok(if (is_record && syntax == Format::Json) || listing(root).is_some() {
        Layout::Records
    } else if is_manifest(root) {
        Layout::Manifests
    } else if is_etcdctl {
        Layout::Etcdctl
    } else if expects_records {
        Layout::Records
    } else {
        Layout::KeyPaths
    })
}

fn detect_array_layout(items: &[Node<'_>], syntax: Format) -> Result<Layout, String> {
    let any = |names: &[&str]| items.iter().any(|item| has_any(item, names));
    if items.iter().any(is_manifest) {
        return Ok(Layout::Manifests);
    }
    if items.is_empty() || (any(&["flags"]) && any(&["key"])) {
        return Ok(Layout::Consul);
    }
    if !any(&["key", "key_base64", "name"]) || !any(&["value", "value_base64"]) {
        let format = if syntax == Format::Json { "json" } else { "yaml" };
        return Err(format!(
            "the items of this array have no fields 'key' and 'value'; use --format {format} to import them under the \
             keys 0, 1 and so on"
        ));
    }
    // Consul also imports entries without flags. Short words such as `true` are valid base64 by chance, but then they
    // have no padding and do not decode to text.
    let looks_encoded = |value: &Node<'_>| match &*value.value {
        Value::Text(text) => {
            let bytes = STANDARD.decode(text.as_bytes()).ok()?;
            Some(text.ends_with('=') || (!bytes.is_empty() && is_readable(&bytes)))
        }
        _ => None,
    };
    let values: Option<Vec<bool>> = items.iter().filter_map(|item| item.field("value")).map(looks_encoded).collect();
    let may_be_consul =
        syntax == Format::Json && any(&["key"]) && !any(&["key_base64", "value_base64", "mod_revision"]);
    if may_be_consul && values.is_some_and(|values| values.contains(&true)) {
        return Err(
            "can't detect whether the values are base64; use --format consul to decode them, or --format jsonl \
                    to import them as they are"
                .to_owned(),
        );
    }
    Ok(Layout::Records)
}

/// Reads the documents of `text`, whose `syntax` is JSON, YAML or TOML.
pub(super) fn read<'a>(
    text: &str,
    syntax: Format,
    mut layout: Layout,
    selection: &Selection,
    roots: impl Iterator<Item = Result<Node<'a>, TreeError>>,
) -> Result<Parsed, String> {
    let mut reader = Reader::new(text);
    let mut roots = roots.peekable();
    let mut manifests = Vec::new();
    let mut settings = Vec::new();
    while let Some(root) = roots.next() {
        let Some(root) = root.map_err(|error| reader.errors.push(error)).ok() else { continue };
        if let Layout::Detect { fallback_to_records } = layout {
            let is_stream = syntax == Format::Json && roots.peek().is_some() && has_any(&root, &["key", "name"]);
            layout = detect_layout(&root, syntax, fallback_to_records || is_stream)?;
        }
        match layout {
            Layout::Records => reader.records(&root),
            Layout::Consul => _ = reader.consul(&root),
            Layout::Etcdctl => reader.etcdctl(&root),
            Layout::Manifests => manifests.extend_from_slice(root.items().unwrap_or(std::slice::from_ref(&root))),
            Layout::KeyPaths | Layout::Detect { .. } => {
                if syntax != Format::Toml && matches!(kind(&root), Some("ConfigMap" | "Secret")) {
                    reader.warn(&root, "this is a Kubernetes manifest; --format configmap imports only its data");
                }
                settings.push(root);
            }
        }
    }
    reader.manifests(&manifests);
    if !matches!(layout, Layout::KeyPaths | Layout::Detect { .. }) {
        selection.require_none()?;
    } else if !reader.select(&settings, selection)? {
        let mut paths = KeyPaths::default();
        settings.into_iter().for_each(|root| paths.add(&root));
        reader.parsed.pairs = reader.key_paths(paths);
        profiles::warn_of_condition(selection, &mut reader.parsed);
    }
    let syntax = syntax.title();
    Ok(reader.finish(match layout {
        Layout::Detect { .. } => syntax.to_owned(),
        Layout::Records => format!("key-value records in {syntax}"),
        Layout::Consul => Format::Consul.title().to_owned(),
        Layout::Etcdctl => "the output of 'etcdctl get -w json'".to_owned(),
        Layout::Manifests => format!("Kubernetes manifests in {syntax}"),
        Layout::KeyPaths => format!("{syntax} with paths as keys"),
    }))
}

/// Collects pairs. A method that returns `None` has recorded an error.
struct Reader {
    lines: LineIndex,
    parsed: Parsed,
    errors: Vec<TreeError>,
    warnings: LineWarnings,
    consul_flags: usize,
    etcd_leases: usize,
    /// The names of the records' other fields, as messages quote them.
    ignored_fields: BTreeSet<String>,
    /// The total key count that the listings report, and the number of keys they contain. Each page repeats the total.
    matched_keys: usize,
    listed_keys: usize,
}

impl Reader {
    fn new(text: &str) -> Self {
        Self {
            lines: LineIndex::new(text),
            parsed: Parsed::default(),
            errors: Vec::new(),
            warnings: LineWarnings::default(),
            consul_flags: 0,
            etcd_leases: 0,
            ignored_fields: BTreeSet::new(),
            matched_keys: 0,
            listed_keys: 0,
        }
    }

    fn finish(self, description: String) -> Parsed {
        let Self { lines, mut parsed, mut errors, warnings, consul_flags, etcd_leases, .. } = self;
        errors.sort_by_key(|error| error.at);
        for error in errors {
            let (line, column) = lines.position(error.at);
            parsed.errors.push(ItemError::at(line, column, error.reason));
        }
        warnings.report(&mut parsed);
        if consul_flags > 0 {
            parsed.warnings.push(format!("keys with flags ({consul_flags}) are imported without their flags"));
        }
        if !self.ignored_fields.is_empty() {
            let names = first_few(&Vec::from_iter(self.ignored_fields), ", ");
            parsed.warnings.push(format!("fields that are not imported: {names}"));
        }
        if self.listed_keys < self.matched_keys {
            parsed.warnings.push(format!(
                "the listing has only {} of {} keys; use 'quorate export' to get all",
                self.listed_keys, self.matched_keys
            ));
        }
        parsed.warn_of_leases(etcd_leases);
        Parsed { description, ..parsed }
    }

    fn error<T>(&mut self, node: &Node<'_>, reason: impl ToString) -> Option<T> {
        self.errors.push(TreeError::new(node.at, reason));
        None
    }

    fn warn(&mut self, node: &Node<'_>, warning: &'static str) {
        self.warnings.add(self.lines.position(node.at).0, warning);
    }

    fn push(&mut self, node: &Node<'_>, key: impl Into<Bytes>, value: Vec<u8>) {
        self.parsed.push(key, value, self.lines.position(node.at).0);
    }

    /// The bytes of a scalar, or the source of a JSON object or array. `subject` names the node in an error.
    fn plain(&mut self, node: &Node<'_>, subject: &str) -> Option<Vec<u8>> {
        let bytes = node.bytes().or(node.json.map(str::as_bytes)).map(<[u8]>::to_vec);
        bytes.or_else(|| self.error(node, format!("{subject} is not a string; put it in quotes")))
    }

    fn base64(&mut self, node: &Node<'_>, subject: &str) -> Option<Vec<u8>> {
        match &*node.value {
            Value::Text(text) => decode_base64(text)
                .map_or_else(|error| self.error(node, format!("{subject} is not valid base64: {error}")), Some),
            Value::Binary(bytes) => Some(bytes.clone()),
            _ => self.error(node, format!("{subject} is not a string; put it in quotes")),
        }
    }

    fn records(&mut self, root: &Node<'_>) {
        let listed = listing(root);
        if let Some(items) = listed {
            let count = root.field("count").and_then(Node::text).and_then(|count| count.parse().ok());
            self.matched_keys = self.matched_keys.max(count.unwrap_or(0));
            self.listed_keys += items.len();
        }
        let records = listed.or(root.items()).unwrap_or(std::slice::from_ref(root));
        records.iter().for_each(|record| _ = self.record(record));
    }

    fn record(&mut self, record: &Node<'_>) -> Option<()> {
        let Some(entries) = record.entries() else {
            return self.error(record, "expected an object with the fields key and value");
        };
        if !has_any(record, &["key", "key_base64", "name"]) {
            return self.error(record, "key is missing; the fields must be called key and value");
        }
        let mut field = |name: &str, encoded_name: &str, alias: Option<&Node<'_>>| {
            if [name, encoded_name].iter().any(|name| entries.iter().filter(|(key, _)| key == name).count() > 1) {
                return self.error(record, format!("{name} is given twice"));
            }
            match (record.field(name), record.field(encoded_name), alias) {
                (Some(node), None, _) => self.plain(node, name),
                (None, Some(node), _) => self.base64(node, encoded_name),
                (None, None, Some(node)) => self.plain(node, name),
                (None, None, None) => self.error(record, format!("{name} is missing")),
                (Some(_), Some(node), _) => {
                    self.error(node, format!("both {name} and {encoded_name} are present; give only one"))
                }
            }
        };
        let key = field("key", "key_base64", record.field("name"))?;
        let value = field("value", "value_base64", None)?;
        let alias = (!has_any(record, &["key", "key_base64"])).then_some("name");
        let is_known =
            |name: &str| RECORD_FIELDS.into_iter().chain(alias).any(|known| name.eq_ignore_ascii_case(known));
        let ignored = entries.iter().filter(|(name, _)| !is_known(name));
        self.ignored_fields.extend(ignored.map(|(name, _)| format!("'{}'", excerpt(name.as_bytes()))));
        if is_set(record, "lease") {
            let line = self.lines.position(record.at).0;
            self.parsed.leased.push(Pair { key: key.into(), value: value.into(), line });
        } else {
            self.push(record, key, value);
        }
        Some(())
    }

    fn consul(&mut self, root: &Node<'_>) -> Option<()> {
        let entries =
            root.items().or_else(|| self.error(root, "expected an array, as 'consul kv export' writes it"))?;
        entries.iter().for_each(|entry| _ = self.consul_entry(entry));
        Some(())
    }

    fn consul_entry(&mut self, entry: &Node<'_>) -> Option<()> {
        let key = entry.field("key").and_then(Node::text).or_else(|| self.error(entry, "an entry has no key"))?;
        if let Some(node) = entry.field("value_base64") {
            return self.error(node, "a Consul export has no field value_base64; use --format jsonl");
        }
        // Consul's folders have no value.
        let subject = format!("the value of '{}'", excerpt(key));
        let value = entry.field("value").map_or(Some(Vec::new()), |value| self.base64(value, &subject))?;
        self.consul_flags += usize::from(is_set(entry, "flags"));
        self.push(entry, key.to_owned(), value);
        Some(())
    }

    fn etcdctl(&mut self, root: &Node<'_>) {
        let entries = root.field("kvs").and_then(Node::items).unwrap_or_default();
        if root.field("header").is_none() {
            self.error::<()>(root, "expected the output of 'etcdctl get -w json', like the first document");
        }
        if root.field("more").and_then(Node::text) == Some("true") {
            self.warn(root, "etcd has more keys than this listing; run etcdctl without --limit to get all");
        }
        if !entries.is_empty() && !entries.iter().any(|entry| has_any(entry, &["value"])) {
            self.warn(root, "all values are empty; if etcdctl ran with --keys-only, run it again without");
        }
        entries.iter().for_each(|entry| _ = self.etcdctl_entry(entry));
    }

    fn etcdctl_entry(&mut self, entry: &Node<'_>) -> Option<()> {
        let key = entry.field("key").or_else(|| self.error(entry, "an entry has no key"))?;
        let key = self.base64(key, "the key")?;
        // etcd omits an empty value.
        let value = entry.field("value").map_or(Some(Vec::new()), |value| self.base64(value, "the value"))?;
        if is_set(entry, "lease") {
            self.etcd_leases += 1;
        } else {
            self.push(entry, key, value);
        }
        Some(())
    }

    /// A single manifest gives bare keys. Several give `name/key`, or `namespace/name/key` if their namespaces differ.
    fn manifests(&mut self, roots: &[Node<'_>]) {
        let mut objects = Vec::new();
        for root in roots {
            let Some(items) = root.field("items") else {
                objects.push((root, kind(root)));
                continue;
            };
            // The API server omits the kind of the items of a typed list.
            let implied = kind(root).and_then(|kind| kind.strip_suffix("List")).filter(|kind| !kind.is_empty());
            let items = items.items().or_else(|| self.error(items, "items is not an array")).unwrap_or_default();
            objects.extend(items.iter().map(|item| (item, kind(item).or(implied))));
        }
        let is_single = matches!(roots, [root] if root.field("items").is_none());
        let (wanted, others): (Vec<_>, Vec<_>) =
            objects.into_iter().partition(|(_, kind)| matches!(kind, Some("ConfigMap" | "Secret")));
        for (object, kind) in others {
            if wanted.is_empty() || kind.is_none() {
                let kind = excerpt(kind.unwrap_or("missing"));
                let hint = "--format yaml or json imports every field";
                let reason = format!("kind is {kind}; expected ConfigMap, Secret or a list of them; {hint}");
                self.error::<()>(object.field("kind").unwrap_or(object), reason);
            } else {
                self.warn(object, "skipped, because the kind is neither ConfigMap nor Secret");
            }
        }
        let namespaces: BTreeSet<_> = wanted.iter().map(|(object, _)| metadata(object, "namespace")).collect();
        for (object, kind) in wanted {
            let name = metadata(object, "name");
            let prefix = match name {
                _ if is_single => String::new(),
                Some(name) if namespaces.len() == 1 => format!("{name}/"),
                Some(name) => format!("{}/{name}/", metadata(object, "namespace").unwrap_or("default")),
                None => self.error(object, "an item has no metadata.name").unwrap_or_default(),
            };
            self.manifest(object, kind == Some("Secret"), &prefix);
        }
    }

    fn manifest(&mut self, object: &Node<'_>, is_secret: bool, prefix: &str) -> Option<()> {
        if prefix.len() > KEY_BYTES_MAX {
            return self.error(object, format!("the name has more than {KEY_BYTES_MAX} bytes"));
        }
        for (field, is_base64) in [("data", is_secret), ("stringData", false), ("binaryData", true)] {
            let Some(data) = object.field(field) else { continue };
            let entries = data.entries().or_else(|| self.error(data, format!("{field} must map names to values")));
            for (name, node) in entries.unwrap_or_default() {
                let subject = format!("the value of '{}'", excerpt(name.as_bytes()));
                let value = match &*node.value {
                    Value::Null(_) => Some(Vec::new()),
                    _ if is_base64 => self.base64(node, &subject),
                    _ => self.plain(node, &subject),
                };
                if let Some(value) = value {
                    self.push(node, format!("{prefix}{name}"), value);
                }
            }
        }
        Some(())
    }

    /// Reads the documents that the user or Spring's profiles select. Returns false if there is nothing to select.
    fn select(&mut self, roots: &[Node<'_>], selection: &Selection) -> Result<bool, String> {
        if !self.errors.is_empty() || (roots.len() < 2 && !selection.is_given()) {
            return Ok(false);
        }
        let mut documents = Vec::new();
        for (number, root) in (1..).zip(roots) {
            let mut paths = KeyPaths::default();
            if selection.document.is_none_or(|selected| selected == number) {
                paths.add(root);
            }
            let lists = std::mem::take(&mut paths.lists);
            documents.push(Document::new(self.lines.position(root.at).0, self.key_paths(paths), &lists));
        }
        let Some(pairs) = profiles::select(&documents, selection, &mut self.parsed)? else {
            // Reading all documents together finds the same errors again.
            self.errors.clear();
            return Ok(false);
        };
        self.parsed.pairs = pairs;
        Ok(true)
    }

    fn key_paths(&mut self, KeyPaths { values, empty, errors, .. }: KeyPaths) -> Vec<Pair> {
        let line = |at| self.lines.position(at).0;
        empty.into_iter().for_each(|at| self.warnings.add(line(at), "an empty map or list gives no key"));
        self.errors.extend(errors);
        values.into_iter().map(|(key, (value, at))| Pair { key: key.into(), value, line: line(at) }).collect()
    }
}

fn metadata<'a>(object: &'a Node<'_>, name: &str) -> Option<&'a str> {
    object.field("metadata")?.field(name)?.text()
}

/// Whether a numeric field is present and not zero.
fn is_set(node: &Node<'_>, name: &str) -> bool {
    node.field(name).and_then(Node::text).is_some_and(|number| number != "0")
}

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
