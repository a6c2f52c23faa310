//! Adds the keys of etcd's JSON log, so that existing log pipelines find the time and the message.

use std::fmt;

use serde_json::Value;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// etcd's keys, and the keys that they repeat.
const KEYS: [(&str, &str); 3] = [("ts", "timestamp"), ("caller", "target"), ("msg", "message")];

/// Wraps a JSON format.
pub(super) struct ZapKeys<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for ZapKeys<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let (Some(start), Ok(fields)) = (line.trim_end().strip_suffix('}'), serde_json::from_str::<Value>(&line))
        else {
            return writer.write_str(&line);
        };
        writer.write_str(start)?;
        for (key, source) in KEYS {
            if let (None, Some(value)) = (fields.get(key), fields.get(source)) {
                write!(writer, ",\"{key}\":{value}")?;
            }
        }
        writer.write_str("}\n")
    }
}
