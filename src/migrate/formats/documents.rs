//! Parsing for the formats that are one JSON document: Kubernetes manifests and Consul exports.
//!
//! In valid JSON, every invalid entry is reported with its line and column, in file order.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::{ItemError, Pair, Parsed, offset};

/// Values stay slices of the file, which tells where they stand.
type Object<'a> = BTreeMap<String, &'a RawValue>;

/// What was found so far. Its methods return `None` behind a fault that they have noted.
#[derive(Default)]
struct Document<'a> {
    pairs: Vec<Pair>,
    faults: Vec<(&'a RawValue, String)>,
}

/// A ConfigMap or a Secret, or a list of them, each then in a folder of its own, within that of its namespace if there are several.
pub(super) fn read_manifest(text: &str) -> Parsed {
    whole(text, Document::manifests)
}

pub(super) fn read_consul(text: &str) -> Parsed {
    whole(text, |document, root| {
        for entry in document.parse::<Vec<&RawValue>>(root, "expected a JSON array, as 'consul kv export' writes it")? {
            document.consul_entry(entry);
        }
        Some(())
    })
}

fn whole<'a>(text: &'a str, read: impl FnOnce(&mut Document<'a>, &'a RawValue) -> Option<()>) -> Parsed {
    let mut document = Document::default();
    match serde_json::from_str(text) {
        Ok(root) => read(&mut document, root),
        Err(error) => return (Vec::new(), vec![ItemError::of_json(1, &error)]),
    };
    let begins: Vec<usize> = text.lines().map(|line| offset(text, line)).collect();
    document.faults.sort_by_key(|(raw, _)| offset(text, raw.get()));
    let faults = document.faults.into_iter().map(|(raw, why)| {
        let at = offset(text, raw.get());
        let line = begins.partition_point(|begin| *begin <= at);
        ItemError::at(line, at - begins[line - 1] + 1, why)
    });
    (document.pairs, faults.collect())
}

/// A field that is there and not `null`.
fn given<'a>(object: &Object<'a>, name: &str) -> Option<&'a RawValue> {
    object.get(name).copied().filter(|raw| raw.get() != "null")
}

fn metadata(item: &RawValue, name: &str) -> Option<String> {
    serde_json::from_str::<Value>(item.get()).ok()?["metadata"][name].as_str().map(str::to_owned)
}

impl<'a> Document<'a> {
    fn fault<T>(&mut self, raw: &'a RawValue, why: impl ToString) -> Option<T> {
        self.faults.push((raw, why.to_string()));
        None
    }

    fn parse<T: Deserialize<'a>>(&mut self, raw: &'a RawValue, otherwise: impl ToString) -> Option<T> {
        serde_json::from_str(raw.get()).ok().or_else(|| self.fault(raw, otherwise))
    }

    fn pair(&mut self, key: String, raw: &'a RawValue, is_base64: bool) -> Option<()> {
        let text: String = self.parse(raw, format_args!("the value of '{key}' is not a string; put it in quotes"))?;
        let value = if is_base64 { STANDARD.decode(text) } else { Ok(text.into_bytes()) };
        match value {
            Ok(value) => self.pairs.push(Pair { key: key.into(), value: value.into(), line: 0 }),
            Err(error) => return self.fault(raw, format!("the value of '{key}' is not valid base64: {error}")),
        }
        Some(())
    }

    fn manifests(&mut self, root: &'a RawValue) -> Option<()> {
        let object: Object<'a> = self.parse(root, "expected a JSON object, as 'kubectl get -o json' writes it")?;
        let Some(items) = given(&object, "items") else { return self.manifest(root, "") };
        let items: Vec<&RawValue> = self.parse(items, "items is not an array")?;
        let namespaces: Vec<String> =
            items.iter().map(|item| metadata(item, "namespace").unwrap_or_default()).collect();
        let is_one = namespaces.windows(2).all(|pair| pair[0] == pair[1]);
        for (item, namespace) in items.into_iter().zip(namespaces) {
            let name = metadata(item, "name").or_else(|| self.fault(item, "an item has no metadata.name"));
            let name = name.unwrap_or_default();
            // The same names are in several namespaces.
            let folder = if is_one { format!("{name}/") } else { format!("{namespace}/{name}/") };
            self.manifest(item, &folder);
        }
        Some(())
    }

    fn manifest(&mut self, raw: &'a RawValue, folder: &str) -> Option<()> {
        let object: Object<'a> = self.parse(raw, "an item is not an object")?;
        let kind = given(&object, "kind");
        let is_secret = match kind.map_or("missing", |kind| kind.get().trim_matches('"')) {
            "ConfigMap" => false,
            "Secret" => true,
            other => {
                let why = format!("kind is {other}; expected ConfigMap, Secret or a list of them");
                return self.fault(kind.unwrap_or(raw), why);
            }
        };
        for (field, is_base64) in [("data", is_secret), ("stringData", false), ("binaryData", true)] {
            let why = format!("{field} is not an object; expected {{\"name\": \"value\"}}");
            let entries: Option<Object<'a>> = given(&object, field).and_then(|raw| self.parse(raw, why));
            for (name, value) in entries.unwrap_or_default() {
                self.pair(format!("{folder}{name}"), value, is_base64);
            }
        }
        Some(())
    }

    fn consul_entry(&mut self, raw: &'a RawValue) -> Option<()> {
        let entry: Object<'a> = self.parse(raw, "an entry is not an object")?;
        // The HTTP API begins them with capitals.
        let field = |name: &str, of_api: &str| given(&entry, name).or_else(|| given(&entry, of_api));
        let key = field("key", "Key").or_else(|| self.fault(raw, "an entry has no key"))?;
        let key: String = self.parse(key, "the key is not a string; put it in quotes")?;
        if let Some(value) = field("value", "Value") {
            return self.pair(key, value, true);
        }
        // A folder is a key without a value that ends with a slash.
        self.pairs.push(Pair { key: key.into(), value: "".into(), line: 0 });
        Some(())
    }
}
