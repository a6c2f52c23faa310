//! Decodes a file to text, and passes it to the parser of its format.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

use super::detect::detect_format;
use super::documents::{self, Layout};
use super::names::{is_foreign_comment, warn_of_suspect_pairs};
use super::tree::{LineIndex, TreeError};
use super::{Format, Parsed, ReadOptions, TableOptions, env, json, properties, table, toml_tree, yaml, yaml_repair};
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
        let root = toml_tree::parse(text).map_err(|error| with_likely_cause(text, error));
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
