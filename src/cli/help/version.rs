//! The text of `--version`, and the versions of nodes as `status` and `doctor` show them.
//!
//! The first two releases both report 0.1.0. Only their newest format level distinguishes them, so it is always shown.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::cli::failure::note;
use crate::state::Level;
use crate::types::build;
use crate::wire::StatusReply;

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

/// The Quorate build that a node runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli) struct Program {
    /// The version, with the commit where it is known.
    pub(in crate::cli) version: String,
    /// The newest format level; unknown if only another member reported the version.
    pub(in crate::cli) newest_level: Option<u8>,
}

impl Program {
    pub(in crate::cli) fn of(status: &StatusReply) -> Self {
        // The first release reports no format level.
        let newest = status.format.as_ref().map_or(Level::FIRST.get(), |format| format.newest);
        Self { version: status.version.clone(), newest_level: Some(newest) }
    }
}

/// One phrase for each build, with the names of the nodes that run it.
pub(in crate::cli) fn by_program(nodes: &[(String, Program)]) -> Vec<String> {
    let mut names: BTreeMap<&Program, Vec<&str>> = BTreeMap::new();
    for (name, program) in nodes {
        names.entry(program).or_default().push(name);
    }
    let phrase = |(program, names): (&Program, Vec<&str>)| {
        format!("{} on {}", build::describe(&program.version, program.newest_level), names.join(", "))
    };
    names.into_iter().map(phrase).collect()
}
