//! Writes keys and values in every file format.
//!
//! A pair that the format can't hold is reported. Every other pair is read back unchanged.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::table::EXPORT_HEADER;
use super::{Format, ItemError, env, properties};

/// The longest YAML key that is written without the explicit key indicator `?`.
const YAML_KEY_BYTES_MAX: usize = 1000;

/// Writes one file.
pub(crate) struct Writer<W: Write> {
    format: Format,
    out: W,
    written: usize,
    /// The fields of a ConfigMap, which is written at the end.
    data: Map<String, Value>,
    binary: Map<String, Value>,
}

/// Why a pair was not written.
pub(crate) enum WriteError {
    /// The format can't hold it.
    Unsupported(ItemError),
    Failed(io::Error),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

fn text<'a>(key: &[u8], part: &str, bytes: &'a [u8]) -> Result<&'a str, WriteError> {
    let reason = || format!("its {part} is not valid UTF-8; --format jsonl holds any bytes");
    std::str::from_utf8(bytes).map_err(|_| WriteError::Unsupported(ItemError::of_key(key, reason())))
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(format: Format, mut out: W) -> io::Result<Self> {
        match format {
            Format::Csv => writeln!(out, "{EXPORT_HEADER}")?,
            Format::Tsv => writeln!(out, "{}", EXPORT_HEADER.replace(',', "\t"))?,
            Format::Json => write!(out, "{{")?,
            Format::Consul => write!(out, "[")?,
            Format::Jsonl | Format::Env | Format::Properties | Format::Configmap | Format::Yaml | Format::Toml => {}
        }
        Ok(Self { format, out, written: 0, data: Map::new(), binary: Map::new() })
    }

    pub(crate) fn written(&self) -> usize {
        self.written
    }

    /// `lease` is 0 for a key without one. Only JSON lines record it.
    pub(crate) fn put(&mut self, key: &Bytes, value: &Bytes, lease: u64) -> Result<(), WriteError> {
        let unsupported = |reason: &str| Err(WriteError::Unsupported(ItemError::of_key(key, reason)));
        match self.format {
            Format::Jsonl => self.put_record(key, value, lease)?,
            Format::Csv => self.put_row(key, value, b',')?,
            Format::Tsv => self.put_row(key, value, b'\t')?,
            Format::Json | Format::Yaml | Format::Toml => self.put_entry(key, value)?,
            Format::Env => {
                let name = text(key, "name", key)?;
                let value = text(key, "value", value)?;
                if !env::is_variable(name) {
                    return unsupported(
                        "a variable name can have only letters, digits and '_'; use --prefix to remove the key's prefix",
                    );
                }
                if value.contains('\0') {
                    return unsupported("a variable can't hold a NUL character; --format jsonl holds any bytes");
                }
                writeln!(self.out, "{name}={}", env::quote(value))?;
            }
            Format::Properties => {
                let name = text(key, "name", key)?;
                let value = text(key, "value", value)?;
                if name.is_empty() {
                    return unsupported("the name is empty after --prefix is removed");
                }
                writeln!(self.out, "{}={}", properties::escape(name, true), properties::escape(value, false))?;
            }
            Format::Configmap => {
                let name = text(key, "name", key)?.to_owned();
                if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) || name.is_empty() {
                    return unsupported(
                        "a ConfigMap key can have only letters, digits, '-', '_' and '.'; use --prefix to remove the key's \
                         prefix",
                    );
                }
                match std::str::from_utf8(value) {
                    Ok(text) => self.data.insert(name, json!(text)),
                    Err(_) => self.binary.insert(name, json!(STANDARD.encode(value))),
                };
            }
            Format::Consul => {
                let entry = json!({ "key": text(key, "name", key)?, "flags": 0, "value": STANDARD.encode(value) });
                write!(self.out, "{}\n\t", if self.written == 0 { "" } else { "," })?;
                serde_json::to_writer(&mut self.out, &entry).map_err(io::Error::from)?;
            }
        }
        self.written += 1;
        Ok(())
    }

    fn put_record(&mut self, key: &[u8], value: &[u8], lease: u64) -> io::Result<()> {
        let field = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) => (name.to_owned(), json!(text)),
            Err(_) => (format!("{name}_base64"), json!(STANDARD.encode(bytes))),
        };
        let mut line: Map<String, Value> = [field("key", key), field("value", value)].into_iter().collect();
        line.extend((lease != 0).then(|| ("lease".to_owned(), json!(lease))));
        serde_json::to_writer(&mut self.out, &line)?;
        writeln!(self.out)
    }

    /// Writes a CSV row. If either cell needs base64, both get it: every release applies `encoding` to key and value.
    fn put_row(&mut self, key: &[u8], value: &[u8], separator: u8) -> io::Result<()> {
        let mut row = csv::WriterBuilder::new().delimiter(separator).from_writer(Vec::new());
        match [key, value]
            .map(|cell| str::from_utf8(cell).ok().filter(|cell| !cell.contains('\0') && is_safe_in_spreadsheet(cell)))
        {
            [Some(key), Some(value)] => row.write_record([key, value, ""])?,
            _ => row.write_record([&STANDARD.encode(key), &STANDARD.encode(value), "base64"])?,
        }
        self.out.write_all(&row.into_inner().map_err(|error| error.into_error())?)
    }

    /// Writes one entry of a flat map. Nesting could not hold both `a` and `a/b`.
    fn put_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        let name = quote(text(key, "name", key)?);
        let value = match text(key, "value", value) {
            Err(_) if self.format == Format::Yaml => format!("!!binary {}", STANDARD.encode(value)),
            text => quote(text?),
        };
        match self.format {
            Format::Toml => writeln!(self.out, "{name} = {value}")?,
            Format::Yaml if name.len() > YAML_KEY_BYTES_MAX => writeln!(self.out, "? {name}\n: {value}")?,
            Format::Yaml => writeln!(self.out, "{name}: {value}")?,
            _ => write!(self.out, "{}\n  {name}: {value}", if self.written == 0 { "" } else { "," })?,
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        match self.format {
            Format::Consul => writeln!(self.out, "\n]")?,
            Format::Configmap => {
                let mut map = json!({
                    "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "quorate" }, "data": self.data,
                });
                if !self.binary.is_empty() {
                    map["binaryData"] = self.binary.into();
                }
                serde_json::to_writer_pretty(&mut self.out, &map)?;
                writeln!(self.out)?;
            }
            Format::Json => writeln!(self.out, "\n}}")?,
            _ => {}
        }
        self.out.flush()?;
        Ok(self.out)
    }
}

/// A string literal that is valid in JSON, YAML and TOML.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\n' => quoted.push_str("\\n"),
            '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                quoted.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            other => quoted.push(other),
        }
    }
    quoted + "\""
}

/// Whether a spreadsheet neither runs the cell as a formula nor drops its leading zeros.
fn is_safe_in_spreadsheet(cell: &str) -> bool {
    let unsigned = cell.strip_prefix('-').unwrap_or(cell).trim_matches(' ');
    if unsigned.starts_with(|first: char| first.is_ascii_digit()) && unsigned.parse::<f64>().is_ok() {
        return !matches!(unsigned.as_bytes(), [b'0', b'0'..=b'9', ..]);
    }
    // Depending on its locale, a spreadsheet also starts a new cell at a semicolon or a tab.
    let is_formula = |piece: &str| {
        let piece = piece.trim_start_matches(|character: char| character.is_whitespace() || character == '"');
        piece.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
    };
    !cell.split([';', '\t']).any(is_formula)
}
