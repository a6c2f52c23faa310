//! Decodes a file to text, and passes it to the parser of its format.
//!
//! Content that only one format can have overrides the name of the file. Content that fits several formats needs a name
//! or `--format`. [`documents`] then distinguishes the layouts of JSON and YAML.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

use super::documents::{self, Layout};
use super::names::{is_foreign_comment, warn_of_suspect_pairs};
use super::tree::{self, LineIndex, TreeError, Value};
use super::{Format, Parsed, ReadOptions, TableOptions, env, json, properties, table, yaml, yaml_repair};
use crate::codec::invisible::{describe, is_invisible};
use crate::codec::text;

/// Reads a text file. `Err` means that the file as a whole is unreadable or ambiguous.
pub(crate) fn read(name: &str, bytes: &[u8], options: ReadOptions) -> Result<Parsed, String> {
    let Some(encoding) = options.encoding else {
        let advice = "or name its encoding with 'import --encoding', such as windows-1252 or utf-16le";
        return read_text(name, &text::read(bytes).map_err(|error| format!("{error}, {advice}"))?, &options);
    };
    let label = encoding.name();
    // The label `utf-16` names UTF-16LE, but people mean either byte order by it.
    let is_utf16 = |encoding: &Encoding| encoding == UTF_16LE || encoding == UTF_16BE;
    let marked = Encoding::for_bom(bytes).map_or(encoding, |(marked, _)| marked);
    if marked != encoding && !(is_utf16(marked) && is_utf16(encoding)) {
        let marked = marked.name();
        return Err(format!("line 1 has the byte order mark of {marked}, but --encoding is {label}; leave it out"));
    }
    // Exports of earlier releases can have a NUL in a value. The parsers reject one in any other position.
    let text = if encoding == UTF_8 { text::decode(bytes, encoding) } else { text::read_as(bytes, encoding) };
    let text = text.map_err(|error| format!("{error}, or name another encoding with 'import --encoding'"))?;
    let mut parsed = read_text(name, &text, &options)?;
    parsed.description.push_str(&format!(", in {}", marked.name()));
    if encoding != UTF_8 && text::read(bytes).is_ok_and(|other| other != text) {
        parsed.warnings.push(format!("the input is also valid UTF-8; check that --encoding {label} is right"));
    }
    Ok(parsed)
}

fn read_text(name: &str, text: &str, options: &ReadOptions) -> Result<Parsed, String> {
    // A tool that adds a byte order mark may add a second one.
    let text = text.trim_start_matches('\u{feff}');
    if text.trim_start().starts_with("```") && text.trim_end().ends_with("\n```") {
        return Err("the text is in a Markdown code block; remove the lines that begin with ```".to_owned());
    }
    let format = options.format.map_or_else(|| detect_format(name, text, options.table), Ok)?;
    let is_table = matches!(format, Format::Csv | Format::Tsv);
    if !is_table && options.table != TableOptions::default() {
        return Err("--separator and --header apply only to the formats csv and tsv".to_owned());
    }
    if (is_table || matches!(format, Format::Env | Format::Properties)) && json::begins_with_document(text) {
        return Err(format!("the content is JSON, not {}; use --format jsonl, or no --format", format.title()));
    }
    if is_table || format == Format::Env {
        options.selection.require_none()?;
    }
    let mut parsed = match format {
        // Line ends inside a quoted cell are part of the value.
        Format::Csv | Format::Tsv => table::read(text, format, options.table)?,
        Format::Env => env::read(&with_line_feeds(text)),
        Format::Properties => properties::read(&without_marks(with_line_feeds(text)), &options.selection)?,
        _ => read_documents(&without_marks(with_line_feeds(text)), format, options)?,
    };
    if !is_table {
        warn_of_suspect_pairs(&mut parsed, format);
    }
    if parsed.pairs.is_empty() && parsed.leased.is_empty() && parsed.errors.is_empty() && parsed.warnings.is_empty() {
        parsed.warnings.push("the input has no keys".to_owned());
    }
    Ok(parsed)
}

fn read_documents(text: &str, format: Format, options: &ReadOptions) -> Result<Parsed, String> {
    let is_explicit = options.format.is_some();
    let layout = match format {
        Format::Configmap => Layout::Manifests,
        Format::Consul => Layout::Consul,
        Format::Jsonl if is_explicit => Layout::Records,
        Format::Jsonl => Layout::Detect { fallback_to_records: true },
        Format::Json | Format::Yaml if !is_explicit => Layout::Detect { fallback_to_records: false },
        _ => Layout::KeyPaths,
    };
    let is_json = text.trim_start().starts_with(['{', '[']);
    let selection = &options.selection;
    let fail = |text, syntax, error| documents::read(text, syntax, layout, selection, std::iter::once(Err(error)));
    if format == Format::Toml {
        let root = tree::parse_toml(text).map_err(|error| with_likely_cause(text, error));
        return documents::read(text, format, layout, selection, std::iter::once(root));
    }
    if format != Format::Yaml && (format != Format::Configmap || is_json) {
        return documents::read(text, Format::Json, layout, selection, json::parse(text));
    }
    let repaired = match yaml_repair::repair(text) {
        Ok(repaired) => repaired,
        Err(error) => return fail(text, Format::Yaml, error),
    };
    let text = &*repaired.text;
    let mut parsed = match yaml::parse(text) {
        Ok(roots) => documents::read(text, Format::Yaml, layout, selection, roots.into_iter().map(Ok))?,
        Err(error) => fail(text, Format::Yaml, with_likely_cause(text, error))?,
    };
    repaired.warnings.report(&mut parsed);
    Ok(parsed)
}

/// Adds a cause that the parser's message does not name. The parser often fails only at a later line.
fn with_likely_cause(text: &str, mut error: TreeError) -> TreeError {
    let lines = text.lines().zip(1..=LineIndex::new(text).position(error.at).0);
    let causes = lines.filter_map(|(line, number)| {
        if is_foreign_comment(line.trim_start()) {
            Some(format!("; line {number} looks like a comment, but only # begins one"))
        } else {
            let character = line.chars().find(|character| is_invisible(*character))?;
            Some(format!("; line {number} has {}, which may be the cause", describe(character)))
        }
    });
    error.reason.extend(causes.last());
    error
}

/// Turns CRLF and CR into LF.
fn with_line_feeds(text: &str) -> Cow<'_, str> {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n").into() } else { text.into() }
}

/// Removes the byte order marks that concatenating files leaves at the start of lines.
fn without_marks(text: Cow<'_, str>) -> Cow<'_, str> {
    if text.contains("\n\u{feff}") { text.replace("\n\u{feff}", "\n").into() } else { text }
}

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
    if has_sections && tree::parse_toml(text).is_ok() {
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
