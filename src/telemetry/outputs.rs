//! The log of etcd mode: the destinations of `--log-outputs`, and the JSON keys with which existing log pipelines find
//! the time and the message.

use std::fs::File;
use std::sync::Arc;
use std::{fmt, io};

use serde_json::Value;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// A writer to all outputs, and the files that can't be opened. It includes standard error if there is such a file, or
/// no output.
pub(super) fn open(outputs: &[String]) -> (BoxMakeWriter, Vec<(&str, io::Error)>) {
    let mut writers = Vec::new();
    let mut failures = Vec::new();
    let mut has_stderr = false;
    for output in outputs {
        match output.as_str() {
            // systemd sends standard error to the journal.
            "stderr" | "default" | "systemd/journal" => has_stderr = true,
            "stdout" => writers.push(BoxMakeWriter::new(io::stdout)),
            path => match File::options().create(true).append(true).open(path) {
                Ok(file) => writers.push(BoxMakeWriter::new(Arc::new(file))),
                Err(error) => failures.push((path, error)),
            },
        }
    }
    let stderr = || BoxMakeWriter::new(io::stderr);
    writers.extend((has_stderr || !failures.is_empty()).then(stderr));
    let joined = writers.into_iter().reduce(|one, other| BoxMakeWriter::new(one.and(other)));
    (joined.unwrap_or_else(stderr), failures)
}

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
