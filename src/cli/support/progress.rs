//! Notes, progress bars and status lines on standard error. Bars and status lines are drawn only on a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::failure::note;
use crate::cli::terminal;
use crate::recovery::{Observer, ProgressCounter};

/// Shows the warnings and the progress of a recovery on standard error.
pub(in crate::cli) struct Console;

impl Observer for Console {
    fn note(&self, text: &str) {
        note(text);
    }

    fn progress(&self, what: &'static str, bytes: u64) -> ProgressCounter {
        // Dropping the bar clears it.
        let bar = bytes_bar(what, bytes);
        Box::new(move |done| bar.inc(done))
    }
}

/// A progress bar that ends at `length`.
pub(in crate::cli) fn bar(length: u64, template: &str, status: &str) -> ProgressBar {
    let bar = ProgressBar::new(length);
    // An invalid template only affects the bar's appearance.
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    terminal::set_status(&bar, status);
    bar
}

/// A progress bar that counts bytes.
pub(in crate::cli) fn bytes_bar(what: &'static str, bytes: u64) -> ProgressBar {
    bar(bytes, "{msg:9} {bar:30} {bytes:>11} of {total_bytes:11} {bytes_per_sec:>13} {eta:>5}", what)
}

/// A progress bar that counts milliseconds.
pub(in crate::cli) fn time_bar(duration: Duration) -> ProgressBar {
    bar(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), "{bar:20} {elapsed:>4}  {msg}", "starting")
}
