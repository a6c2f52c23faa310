//! This node's metric time series for the last hour, and warnings derived from their trends.
//!
//! `sampler` measures the node every [`STEP`]. It stores the samples in `series`, and passes them to `warnings`. That
//! runs the detectors `slowdown`, `lag` and `growth`, which see only numbers. `exchange` collects the series of all
//! members. Everything is in memory, is bounded, and starts again when the node restarts.

pub(super) mod exchange;
mod growth;
mod lag;
mod metrics;
mod progress;
pub(super) mod requests;
pub(super) mod sampler;
pub(super) mod series;
mod slowdown;
#[cfg(test)]
mod tests;
mod warnings;

use std::time::Duration;

use parking_lot::Mutex;

use self::requests::RequestStats;
use self::series::Series;
use self::warnings::Outlook;

/// The time between two samples. The detectors count time in these steps.
pub(crate) const STEP: Duration = Duration::from_secs(10);

/// The number of steps in this many minutes.
const fn steps(minutes: usize) -> usize {
    minutes * 60 / STEP.as_secs() as usize
}

/// What the sampler shares with requests, scrapes and other members.
#[derive(Debug, Default)]
pub(super) struct Trends {
    pub(super) requests: RequestStats,
    series: Mutex<Series>,
    outlook: Mutex<Outlook>,
}

/// The middle value; zero if there is none.
fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}
