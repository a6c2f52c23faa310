//! Reads a YAML file of settings, such as etcd's, with the parser of imports.

use super::tree::{LineIndex, Node, TreeError, Value};
use super::{yaml, yaml_repair};

/// One setting of a YAML file.
pub(crate) struct YamlSetting {
    /// The keys from the top of the file, joined by dots.
    pub(crate) key: String,
    /// A list is joined by commas, and null is empty.
    pub(crate) value: String,
    pub(crate) line: usize,
}

/// The settings in file order. An error has the line and the reason.
pub(crate) fn yaml_settings(text: &str) -> Result<Vec<YamlSetting>, (usize, String)> {
    // etcd does not read special spaces as indentation, so repairing them would change the file's meaning.
    let repaired = yaml_repair::repair(text).ok().filter(|repaired| !repaired.had_invisible);
    let text = repaired.as_ref().map_or(text, |repaired| &repaired.text);
    let lines = LineIndex::new(text);
    let mut settings = Vec::new();
    let result = yaml::parse(text).and_then(|documents| match &documents[..] {
        [] => Ok(()),
        [root] if root.entries().is_some() => flatten(root, "", &lines, &mut settings),
        [root] => Err(TreeError::new(root.at, "expected YAML with lines like 'name: n1'")),
        [_, second, ..] => Err(TreeError::new(second.at, "a second YAML document starts here; remove the '---'")),
    });
    result.map(|()| settings).map_err(|error| (lines.position(error.at).0, error.reason))
}

fn flatten(map: &Node<'_>, prefix: &str, lines: &LineIndex, into: &mut Vec<YamlSetting>) -> Result<(), TreeError> {
    for (name, node) in map.entries().unwrap_or_default() {
        let key = format!("{prefix}{name}");
        let value = match &*node.value {
            Value::Map(_) => {
                flatten(node, &format!("{key}."), lines, into)?;
                continue;
            }
            Value::Null(_) => Some(String::new()),
            Value::List(items) => items.iter().map(Node::text).collect::<Option<Vec<_>>>().map(|all| all.join(",")),
            _ => node.text().map(str::to_owned),
        };
        let value = value.ok_or_else(|| TreeError::new(node.at, format!("{key} must be text or a list of texts")))?;
        into.push(YamlSetting { key, value, line: lines.position(node.at).0 });
    }
    Ok(())
}
