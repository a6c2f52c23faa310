//! Results that are a list of named fields, printed as aligned lines or as one JSON object.
//!
//! Both forms use the same names. Times are RFC 3339 in UTC.

use std::time::Duration;

use serde_json::{Map, Value};

use super::connect::Global;
use crate::cli::Failure;
pub(in crate::cli) use crate::cli::output::Field;
use crate::clock;
use crate::types::units::format_duration;
pub(in crate::cli) use crate::types::units::{format_size as size, rfc3339 as time};
use crate::types::{WallTime, escape};

/// The fields as a JSON object.
pub(in crate::cli) fn object(fields: impl IntoIterator<Item = Field>) -> Map<String, Value> {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The fields as aligned lines. `plain` formats values other than strings and null.
pub(in crate::cli) fn lines(fields: &[Field], plain: impl Fn(&Value) -> String) -> String {
    let width = fields.iter().map(|(name, _)| name.len() + 1).max().unwrap_or(0);
    let line = |(name, value): &Field| {
        let value = match value {
            Value::Null => "-".to_owned(),
            Value::String(text) => escape::inline(text).into_owned(),
            other => plain(other),
        };
        format!("{:<width$}  {value}\n", format!("{name}:"))
    };
    fields.iter().map(line).collect()
}

/// Prints the fields as a command's whole output.
pub(in crate::cli) fn print(global: &Global, fields: Vec<Field>) -> Result<(), Failure> {
    let text = lines(&fields, Value::to_string);
    global.print_with(&object(fields), |out| out.text(&text))
}

/// Formats the age of a time. A time in the future has none.
pub(in crate::cli) fn ago(unix_ms: u64) -> String {
    if clock::is_future(WallTime::new(unix_ms)) {
        return "in the future (wrong clock)".to_owned();
    }
    let seconds = clock::wall().get().saturating_sub(unix_ms) / 1_000;
    format!("{} ago", format_duration(Duration::from_secs(seconds)))
}
