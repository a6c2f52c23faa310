//! Writes keys and values in every file format.
//!
//! A pair that the format can't hold is reported. Every other pair is read back unchanged.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::assignments::{escaped_for_properties, is_variable, quoted_for_env};
use super::{Format, ItemError};

/// A file in the making.
pub(crate) struct Writer<W: Write> {
    form: Format,
    out: W,
    written: usize,
    /// Of a form that is one document.
    data: Map<String, Value>,
    binary: Map<String, Value>,
}

/// Why a pair was not written.
pub(crate) enum WriteError {
    /// It can't stand in this form.
    LeftOut(ItemError),
    Failed(io::Error),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

fn text<'a>(key: &[u8], what: &str, bytes: &'a [u8]) -> Result<&'a str, WriteError> {
    let why = || format!("its {what} is not valid UTF-8; --format jsonl holds any bytes");
    std::str::from_utf8(bytes).map_err(|_| WriteError::LeftOut(ItemError::of_key(key, why())))
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(form: Format, mut out: W) -> io::Result<Self> {
        match form {
            Format::Csv => writeln!(out, "key,value,encoding")?,
            Format::Consul => write!(out, "[")?,
            Format::Jsonl | Format::Env | Format::Properties | Format::Configmap => {}
        }
        Ok(Self { form, out, written: 0, data: Map::new(), binary: Map::new() })
    }

    pub(crate) fn written(&self) -> usize {
        self.written
    }

    pub(crate) fn put(&mut self, key: &Bytes, value: &Bytes) -> Result<(), WriteError> {
        let left_out = |why: &str| Err(WriteError::LeftOut(ItemError::of_key(key, why)));
        match self.form {
            Format::Jsonl => {
                let field = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
                    Ok(text) => (name.to_owned(), json!(text)),
                    Err(_) => (format!("{name}_base64"), json!(STANDARD.encode(bytes))),
                };
                let line: Map<String, Value> = [field("key", key), field("value", value)].into_iter().collect();
                serde_json::to_writer(&mut self.out, &line).map_err(io::Error::from)?;
                writeln!(self.out)?;
            }
            Format::Csv => {
                let mut row = csv::WriterBuilder::new().from_writer(Vec::new());
                let written = match (std::str::from_utf8(key), std::str::from_utf8(value)) {
                    (Ok(key), Ok(value)) => row.write_record([key, value, ""]),
                    _ => row.write_record([&STANDARD.encode(key), &STANDARD.encode(value), "base64"]),
                };
                written.map_err(io::Error::other)?;
                self.out.write_all(&row.into_inner().map_err(|error| io::Error::other(error.to_string()))?)?;
            }
            Format::Env => {
                let (name, value) = (text(key, "name", key)?, text(key, "value", value)?);
                if !is_variable(name) {
                    return left_out(
                        "a variable name can have only letters, digits and '_'; use --prefix to remove the key's prefix",
                    );
                }
                writeln!(self.out, "{name}={}", quoted_for_env(value))?;
            }
            Format::Properties => {
                let (name, value) = (text(key, "name", key)?, text(key, "value", value)?);
                if name.is_empty() {
                    return left_out("the name is empty after --prefix is removed");
                }
                writeln!(self.out, "{}={}", escaped_for_properties(name, true), escaped_for_properties(value, false))?;
            }
            Format::Configmap => {
                let name = text(key, "name", key)?.to_owned();
                if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) || name.is_empty() {
                    return left_out(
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

    pub(crate) fn finish(mut self) -> io::Result<W> {
        match self.form {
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
            Format::Jsonl | Format::Csv | Format::Env | Format::Properties => {}
        }
        self.out.flush()?;
        Ok(self.out)
    }
}
