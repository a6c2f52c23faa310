//! Converts OpenMetrics to the Prometheus text format 0.0.4, for scrapers and checkers that need it.
//!
//! Each series keeps the name that Prometheus gives it when it reads OpenMetrics. Series in microseconds are omitted
//! because `promtool` rejects them; each has a counterpart in seconds.

use std::fmt::Write as _;

/// The content type of [`plain_text`].
pub const PLAIN_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converts the output of [`super::Metrics::encode`] to the Prometheus text format.
#[must_use]
pub fn plain_text(open_metrics: &str) -> String {
    let mut plain = String::with_capacity(open_metrics.len());
    let mut help = "";
    let mut is_left_out = false;
    for line in open_metrics.lines() {
        // Hold HELP back until TYPE is read: in this format both lines need the series' suffix, such as `_total`.
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((family, kind)) = line.strip_prefix("# TYPE ").and_then(|typed| typed.split_once(' ')) {
            is_left_out = family.ends_with("_microseconds");
            let (ending, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            if !is_left_out {
                // Writing to a string can't fail.
                let _ = write!(plain, "# HELP {family}{ending} {help}\n# TYPE {family}{ending} {kind}\n");
            }
        } else if !line.starts_with('#') && !is_left_out {
            plain.push_str(line);
            plain.push('\n');
        }
    }
    plain
}
