//! Notes and progress bars on standard error, for the procedures of `recovery`.

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::failure::note;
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

/// A progress bar that counts bytes. It is hidden unless standard error is a terminal.
pub(in crate::cli) fn bytes_bar(what: &'static str, bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(bytes);
    // An invalid template only affects the bar's appearance.
    if let Ok(style) =
        ProgressStyle::with_template("{msg:9} {bar:30} {bytes:>11} of {total_bytes:11} {bytes_per_sec:>13} {eta:>5}")
    {
        bar.set_style(style);
    }
    crate::cli::terminal::set_status(&bar, what);
    bar
}
