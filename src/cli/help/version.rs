//! The text of `--version`, and the warning about an unoptimized program.

use std::sync::LazyLock;

use crate::cli::failure::note;
use crate::state::Level;
use crate::types::build;

/// What `--version` prints after the program's name.
pub(in crate::cli) fn of_this_program() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| build::describe(&build::reported_version(), Some(Level::NEWEST.get())));
    &TEXT
}

/// Warns on standard error if this program is unoptimized.
pub(in crate::cli) fn warn_if_unoptimized() {
    if let Some(warning) = build::UNOPTIMIZED_WARNING {
        note(&format!("warning: {warning}"));
    }
}
