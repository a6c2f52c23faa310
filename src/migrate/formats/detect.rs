//! Detects a file's format from its name and its content.
//!
//! Content that only one format can have overrides the name. Content that fits several formats needs a name or
//! `--format`. [`documents`] then tells the layouts of JSON and YAML apart.

use super::tree::Value;
use super::{Format, TableOptions, documents, json, table, toml_tree, yaml, yaml_repair};

/// Whether a file name ends with `.gz`.
pub(crate) fn is_gzip_name(name: &str) -> bool {
    name.to_ascii_lowercase().ends_with(".gz")
}

/// The format of the last known extension, so that `app.csv.gz` and `.env.local` count too.
pub(crate) fn format_of_name(name: &str) -> Option<Format> {
    let name = name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let extensions = name.split_once('.').map_or("", |(_, extensions)| extensions);
    let known = extensions.rsplit('.').find_map(|extension| match extension {
        "jsonl" | "ndjson" => Some(Format::Jsonl),
        "csv" => Some(Format::Csv),
        "tsv" => Some(Format::Tsv),
        "env" => Some(Format::Env),
        "properties" => Some(Format::Properties),
        "json" => Some(Format::Json),
        "yaml" | "yml" => Some(Format::Yaml),
        "toml" => Some(Format::Toml),
        _ => None,
    });
    known.or_else(|| name.starts_with(".env").then_some(Format::Env))
}

/// The format of `text`. The error says which option decides.
pub(super) fn detect_format(name: &str, text: &str, options: TableOptions) -> Result<Format, String> {
    let named = format_of_name(name);
    let is_table = matches!(named, Some(Format::Csv | Format::Tsv));
    if options != TableOptions::default() && !is_table {
        return Ok(Format::Csv);
    }
    // Exports of earlier releases have JSON lines under any name.
    if json::begins_with_document(text) {
        return Ok(named.filter(|named| *named == Format::Jsonl).unwrap_or(Format::Json));
    }
    if !is_table && text.lines().next() == Some(table::EXPORT_HEADER) {
        return Ok(Format::Csv);
    }
    named.map_or_else(|| format_of_content(text), Ok)
}

fn format_of_content(text: &str) -> Result<Format, String> {
    let mut lines = text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let Some(first) = lines.next() else { return Err("the input is empty".to_owned()) };
    if first.starts_with('<') {
        return Err("XML and HTML are not supported; convert the data to CSV or JSON".to_owned());
    }
    let is_section = first.starts_with('[') && first[1..].trim_start_matches('[').starts_with(char::is_alphabetic);
    if first.starts_with(['{', '[']) && !is_section {
        return Ok(Format::Json);
    }
    if (first.starts_with("export ") || first.starts_with("export\t")) && first.contains('=') {
        return Ok(Format::Env);
    }
    let has_sections = is_section || lines.any(|line| line.starts_with('['));
    if has_sections && toml_tree::parse(text).is_ok() {
        return Ok(Format::Toml);
    }
    if is_section {
        return Err("this looks like an INI file, which is not supported; if it is TOML, use --format toml".to_owned());
    }
    if first == "---" || first.starts_with("apiVersion:") || is_nested_yaml(text) {
        return Ok(Format::Yaml);
    }
    // Try CSV last, because a value in any other format can contain CSV text.
    if table::has_header(text) {
        return Ok(Format::Csv);
    }
    let candidates = match first.chars().find(|character| "=:,;\t|".contains(*character)) {
        Some('=') => "env, properties or toml, which read quotes and backslashes differently",
        Some(':') => "yaml or properties, which read quotes and backslashes differently",
        Some(_) => "csv if this is a table without a header; in a header, the columns must be called key and value",
        None => "jsonl, csv, env, properties, configmap, consul, json, yaml or toml",
    };
    Err(format!("can't detect the format; use --format {candidates}"))
}

/// Flat `name: value` lines are also valid Java properties, so only a nested document is detected as YAML.
fn is_nested_yaml(text: &str) -> bool {
    let Ok(repaired) = yaml_repair::repair(text) else { return false };
    yaml::parse(&repaired.text).is_ok_and(|roots| {
        roots.first().is_some_and(|root| match &*root.value {
            Value::Map(entries) => documents::is_manifest(root) || entries.iter().any(|(_, node)| node.is_container()),
            Value::List(_) => true,
            _ => false,
        })
    })
}
