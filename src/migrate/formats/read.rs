//! Decodes a file to text, and passes it to the parser of its format.

use std::borrow::Cow;

use super::detect::{detect_format, format_of_name};
use super::documents::{self, Layout};
use super::tree::LineIndex;
use super::{Format, Parsed, ReadOptions, TableOptions, env, json, properties, table, toml_tree, yaml};
use crate::codec::text::{self, TextError};

/// Reads a text file. `Err` means that the file as a whole is unreadable or ambiguous.
pub(crate) fn read(name: &str, bytes: &[u8], options: ReadOptions) -> Result<Parsed, String> {
    let is_properties = options.format.or_else(|| format_of_name(name)) == Some(Format::Properties);
    let (text, encoding) = match text::read(bytes) {
        Ok(text) => (text, ""),
        Err(error @ TextError::NotUtf8 { .. }) if is_properties => {
            (properties::decode_latin1(bytes).ok_or_else(|| error.to_string())?.into(), " in ISO 8859-1")
        }
        Err(error) => return Err(error.to_string()),
    };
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
    let mut parsed = match format {
        // Line ends inside a quoted cell are part of the value.
        Format::Csv | Format::Tsv => table::read(text, format, options.table)?,
        Format::Env => env::read(&with_line_feeds(text)),
        Format::Properties => properties::read(&without_marks(with_line_feeds(text))),
        _ => read_documents(&without_marks(with_line_feeds(text)), format, options.format.is_some())?,
    };
    parsed.description.push_str(encoding);
    if parsed.pairs.is_empty() && parsed.errors.is_empty() && parsed.warnings.is_empty() {
        parsed.warnings.push("the input has no keys".to_owned());
    }
    Ok(parsed)
}

fn read_documents(text: &str, format: Format, is_explicit: bool) -> Result<Parsed, String> {
    let layout = match format {
        Format::Configmap => Layout::Manifests,
        Format::Consul => Layout::Consul,
        Format::Jsonl if is_explicit => Layout::Records,
        Format::Jsonl => Layout::Detect { fallback_to_records: true },
        Format::Json | Format::Yaml if !is_explicit => Layout::Detect { fallback_to_records: false },
        _ => Layout::KeyPaths,
    };
    let is_json = text.trim_start().starts_with(['{', '[']);
    let (syntax, roots) = match format {
        Format::Toml => (Format::Toml, toml_tree::parse(text).map(|root| vec![root])),
        Format::Yaml => (Format::Yaml, yaml::parse(text)),
        Format::Configmap if !is_json => (Format::Yaml, yaml::parse(text)),
        _ => return documents::read(text, Format::Json, layout, json::parse(text)),
    };
    match roots {
        Ok(roots) => documents::read(text, syntax, layout, roots.into_iter().map(Ok)),
        Err(mut error) => {
            // A no-break space looks like a space, so the parser's message alone would confuse the user.
            if let Some(at) = text.find('\u{a0}').filter(|at| *at <= error.at) {
                let (line, _) = LineIndex::new(text).position(at);
                error.reason.push_str(&format!("; line {line} has a no-break space (U+00A0), which may be the cause"));
            }
            documents::read(text, syntax, layout, std::iter::once(Err(error)))
        }
    }
}

/// Turns CRLF and CR into LF.
fn with_line_feeds(text: &str) -> Cow<'_, str> {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n").into() } else { text.into() }
}

/// Removes the byte order marks that concatenating files leaves at the start of lines.
fn without_marks(text: Cow<'_, str>) -> Cow<'_, str> {
    if text.contains("\n\u{feff}") { text.replace("\n\u{feff}", "\n").into() } else { text }
}
