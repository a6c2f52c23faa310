//! Logging setup and the metrics registry.
//!
//! Logs go to standard error by default, one line per event. `/metrics` serves text that Prometheus accepts. Series
//! names start with `quorate_`, or with `process_` for the standard process metrics. Each module defines its own series
//! and registers them here.

use std::fmt;
use std::io::IsTerminal;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{EnvFilter, ParseError};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{Layer as _, fmt as lines};

use crate::types::escape;

mod outputs;
mod process;
mod prometheus_text;
pub(crate) mod stages;

pub use prometheus_text::{PLAIN_CONTENT_TYPE, plain_text};

/// The shared bucket bounds of latency histograms, in seconds, from a loopback call to a timeout.
const LATENCY_BUCKETS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1.0, 2.5,
    10.0,
];

/// The name and the value of the only label of a series.
pub(crate) type OneLabel = [(&'static str, &'static str); 1];

/// The bucket bounds of the HTTP and gRPC request histograms, in seconds.
pub(crate) const REQUEST_BUCKETS: [f64; 16] =
    [0.0001, 0.000_25, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.25, 0.5, 1.0, 5.0, 60.0];

/// The upper bounds of every histogram of counts: entries in a batch, commands in a round.
const COUNT_BUCKETS: [f64; 13] =
    [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 4_096.0, 16_384.0];

/// The buckets of latency histograms, in seconds: 50 µs to 10 s.
pub fn latency_buckets() -> impl Iterator<Item = f64> {
    LATENCY_BUCKETS.into_iter()
}

/// The buckets of count histograms: 1 to 16,384.
pub fn count_buckets() -> impl Iterator<Item = f64> {
    COUNT_BUCKETS.into_iter()
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// For people: time, level, module, message, fields. Coloured on a terminal.
    #[default]
    Text,
    /// For machines: one JSON object per line, with the event's fields beside the message. No field may be named
    /// `timestamp`, `level`, `target` or `message`, because the object would have that key twice.
    Json,
}

/// Why logging was not set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// `RUST_LOG` is not a valid filter.
    #[error("RUST_LOG={value:?} is invalid: {source}; write it like \"info,quorate::raft=debug\"")]
    EnvironmentDirectives {
        /// The value of the variable.
        value: String,
        /// The parse error.
        source: ParseError,
    },
    /// The default filter is invalid.
    #[error("the log level {value:?} is invalid: {source}; write it like \"info\" or \"info,quorate::raft=debug\"")]
    Directives {
        /// The filter as it was given.
        value: String,
        /// The parse error.
        source: ParseError,
    },
    /// Logging is already initialized.
    #[error("logging is already initialized: {0}")]
    Twice(#[from] TryInitError),
}

/// Sends the process's logs to standard error. The filter is `RUST_LOG` if set, and otherwise `default_directive`, such
/// as `info,quorate::raft=debug`. Colours are used only on a terminal, and not if `NO_COLOR` is set. etcd mode gives its
/// list of `stderr`, `stdout` and paths, and gets etcd's JSON keys too.
///
/// # Errors
/// [`TelemetryError`] if the filter is invalid, or logging is already initialized.
#[expect(clippy::disallowed_methods, reason = "only this function reads the logging variables")]
pub fn init(format: LogFormat, default_directive: &str, etcd_outputs: Option<&[String]>) -> Result<(), TelemetryError> {
    let outputs = etcd_outputs.unwrap_or_default();
    let filter = filter(std::env::var(EnvFilter::DEFAULT_ENV).ok(), default_directive)?;
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let (writer, failures) = outputs::open(outputs);
    let lines = lines::layer().with_writer(writer).with_ansi(colours && outputs.is_empty());
    let lines = match format {
        LogFormat::Text => lines.fmt_fields(EscapedFields).boxed(),
        LogFormat::Json if etcd_outputs.is_some() => {
            lines.json().flatten_event(true).map_event_format(outputs::ZapKeys).boxed()
        }
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).try_init()?;
    for (file, error) in failures {
        tracing::warn!(file, %error, "can't open the log file; logging to standard error instead");
    }
    Ok(())
}

/// Formats the message and the fields of a log line with control characters escaped. They may quote a client.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::inline(&text))
    }
}

/// Builds the log filter. An empty variable counts as unset.
fn filter(environment: Option<String>, default_directive: &str) -> Result<EnvFilter, TelemetryError> {
    let builder = EnvFilter::builder();
    match environment.filter(|value| !value.trim().is_empty()) {
        Some(value) => builder.parse(&value).map_err(|source| TelemetryError::EnvironmentDirectives { value, source }),
        None => builder
            .parse(default_directive)
            .map_err(|source| TelemetryError::Directives { value: default_directive.to_owned(), source }),
    }
}

/// The metrics registry of this process. Clones share it.
#[derive(Clone)]
pub struct Metrics {
    registries: Arc<Mutex<Registries>>,
}

struct Registries {
    /// Names begin with `quorate_`.
    ours: Registry,
    /// The standard `process_` metrics.
    process: Registry,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// The content type of [`Metrics::encode`]. Prometheus chooses its parser by it, and the `text/plain` parser
    /// rejects the `info` type.
    pub(crate) const CONTENT_TYPE: &'static str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

    /// A registry with the series of the process (memory, CPU, descriptors, start; on Linux) and `quorate_build_info`.
    #[must_use]
    pub fn new() -> Self {
        let mut ours = Registry::with_prefix("quorate");
        let commit = crate::types::build::COMMIT.map(|commit| ("commit", commit));
        let build =
            Info::new(commit.into_iter().chain([("version", crate::types::build::VERSION)]).collect::<Vec<_>>());
        ours.register("build", "Build information of the running program", build);
        let mut process = Registry::default();
        process.register_collector(Box::new(process::ProcessCollector));
        Self { registries: Arc::new(Mutex::new(Registries { ours, process })) }
    }

    /// Lets a module register its series, whose names get the prefix `quorate_`. Returns the closure's result, so that
    /// a module's own `register(&mut Registry) -> Self` fits: `metrics.register(TransportMetrics::register)`.
    pub fn register<T>(&self, register: impl FnOnce(&mut Registry) -> T) -> T {
        register(&mut self.registries.lock().ours)
    }

    /// All series now, as OpenMetrics text; see `Metrics::CONTENT_TYPE`.
    #[must_use]
    pub fn encode(&self) -> String {
        let registries = self.registries.lock();
        let mut text = String::new();
        let result = encode_registry(&mut text, &registries.process)
            .and_then(|()| encode_registry(&mut text, &registries.ours))
            .and_then(|()| encode_eof(&mut text));
        if result.is_err() {
            // The text lacks `# EOF`, so a scraper correctly rejects it as incomplete.
            tracing::error!("a metric could not be encoded");
        }
        text
    }
}

#[cfg(test)]
mod tests;
