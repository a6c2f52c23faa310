//! Format detection, and parsing for every file format.
//!
//! Parsing continues after an error, so that all errors are reported, each with its position.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::assignments::{read_env, read_properties};
use super::documents::{read_consul, read_manifest};
use super::{Format, ItemError, Pair, Parsed};

/// The form of a file by its name, or else by how it begins.
pub(crate) fn detect_format(name: &str, text: &str) -> Option<Format> {
    let name = name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let ending = name.rsplit_once('.').map_or("", |(_, ending)| ending);
    match ending {
        "jsonl" | "ndjson" => return Some(Format::Jsonl),
        "csv" | "tsv" => return Some(Format::Csv),
        "env" => return Some(Format::Env),
        "properties" => return Some(Format::Properties),
        _ if name.starts_with(".env") => return Some(Format::Env),
        _ => {}
    }
    match text.trim_start().bytes().next()? {
        b'[' => Some(Format::Consul),
        b'{' if serde_json::from_str::<Map<String, Value>>(text).is_ok_and(|all| all.contains_key("kind")) => {
            Some(Format::Configmap)
        }
        b'{' => Some(Format::Jsonl),
        _ => None,
    }
}

pub(crate) fn read(form: Format, text: &str) -> Parsed {
    match form {
        Format::Jsonl => read_lines(text),
        Format::Csv => read_table(text),
        Format::Env => read_env(text),
        Format::Properties => read_properties(text),
        Format::Configmap => read_manifest(text),
        Format::Consul => read_consul(text),
    }
}

/// A record, of which only key and value count.
#[derive(Deserialize)]
struct Line {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

fn either(name: &str, plain: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (plain, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(text)) => STANDARD
            .decode(&text)
            .map(Bytes::from)
            .map_err(|error| format!("{name}_base64 is not valid base64: {error}")),
        (None, None) => Err(format!("{name} is missing")),
        (Some(_), Some(_)) => Err(format!("both {name} and {name}_base64 are present; give only one")),
    }
}

fn read_lines(text: &str) -> Parsed {
    let (mut pairs, mut faults) = (Vec::new(), Vec::new());
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        let read = serde_json::from_str::<Line>(line).map_err(|error| ItemError::of_json(number, &error));
        let field = |name: &str, plain, base64| {
            let column = || line.find(&format!("\"{name}_base64\"")).unwrap_or(0) + 1;
            either(name, plain, base64).map_err(|why| ItemError::at(number, column(), why))
        };
        let pair = read.and_then(|Line { key, key_base64, value, value_base64 }| {
            let (key, value) = (field("key", key, key_base64)?, field("value", value, value_base64)?);
            Ok(Pair { key, value, line: number })
        });
        match pair {
            Ok(pair) => pairs.push(pair),
            Err(fault) => faults.push(fault),
        }
    }
    (pairs, faults)
}

/// What separates the columns: spreadsheets take what is no decimal sign where they are.
fn separator(text: &str) -> u8 {
    let first = text.lines().next().unwrap_or_default();
    // What stands in quotes separates nothing.
    let bare: Vec<u8> = first.split('"').step_by(2).flat_map(str::bytes).collect();
    let count = |sign: u8| bare.iter().filter(|byte| **byte == sign).count();
    // Of as many the last one is taken.
    b"\t;,".iter().copied().max_by_key(|sign| count(*sign)).unwrap_or(b',')
}

fn read_table(text: &str) -> Parsed {
    let (mut pairs, mut faults) = (Vec::new(), Vec::new());
    let mut table = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator(text))
        .from_reader(text.as_bytes());
    let (mut columns, mut width) = ([Some(0), Some(1), None], 2);
    for (at, row) in table.records().enumerate() {
        let row = match row {
            Ok(row) => row,
            Err(error) => {
                faults.push(ItemError { place: "the table".into(), why: error.to_string() });
                continue;
            }
        };
        let line = row.position().map_or(0, |position| {
            // A row is said to begin before empty lines, and in the middle of a CRLF.
            let ends = text.bytes().skip(position.byte() as usize).take_while(|byte| b"\r\n".contains(byte));
            position.line() as usize + ends.filter(|byte| *byte == b'\n').count()
        });
        let place = |name: &str| row.iter().position(|cell| cell.trim().eq_ignore_ascii_case(name));
        if at == 0 && place("key").is_some() && place("value").is_some() {
            (columns, width) = ([place("key"), place("value"), place("encoding")], row.len());
            continue;
        }
        // As spreadsheets write empty rows.
        if row.iter().all(str::is_empty) {
            continue;
        }
        if row.iter().skip(width).any(|cell| !cell.is_empty()) {
            let why = format!(
                "the row has {} cells, expected {width}; put a value that contains the separator in quotes",
                row.len()
            );
            faults.push(ItemError::at(line, width + 1, why));
            continue;
        }
        let [key, value, encoding] = columns.map(|column| column.and_then(|column| row.get(column)));
        let fault = |of: usize, why: String| ItemError::at(line, columns[of].unwrap_or(0) + 1, why);
        let pair = match (key, value, encoding.unwrap_or_default().trim()) {
            (Some(key), Some(value), "") => Ok((key.to_owned().into(), value.to_owned().into())),
            (Some(key), Some(value), "base64") => {
                let decode = |of: usize, text: &str| {
                    STANDARD
                        .decode(text)
                        .map(Bytes::from)
                        .map_err(|error| fault(of, format!("invalid base64: {error}")))
                };
                decode(0, key).and_then(|key| Ok((key, decode(1, value)?)))
            }
            (Some(_), Some(_), other) => {
                Err(fault(2, format!("unknown encoding '{other}'; it must be base64 or empty")))
            }
            _ => Err(ItemError::at(line, row.len() + 1, "expected two columns: the key, then the value")),
        };
        match pair {
            Ok((key, value)) => pairs.push(Pair { key, value, line }),
            Err(fault) => faults.push(fault),
        }
    }
    (pairs, faults)
}
