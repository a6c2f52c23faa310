//! The versions of nodes, as `status` and `doctor` show them.
//!
//! The newest format level is always shown, because it decides which builds can run together.

use std::collections::BTreeMap;

use crate::types::build;
use crate::wire::StatusReply;

/// The Quorate build that a node runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Program {
    /// The version, with the commit where it is known.
    pub(crate) version: String,
    /// The newest format level; unknown if only another member reported the version.
    pub(crate) newest_level: Option<u8>,
}

impl Program {
    pub(crate) fn of(status: &StatusReply) -> Self {
        Self { version: status.version.clone(), newest_level: status.format.as_ref().map(|format| format.newest) }
    }
}

/// One phrase for each build, with the names of the nodes that run it.
pub(crate) fn by_program(nodes: &[(String, Program)]) -> Vec<String> {
    let mut names: BTreeMap<&Program, Vec<&str>> = BTreeMap::new();
    for (name, program) in nodes {
        names.entry(program).or_default().push(name);
    }
    let phrase = |(program, names): (&Program, Vec<&str>)| {
        format!("{} on {}", build::describe(&program.version, program.newest_level), names.join(", "))
    };
    names.into_iter().map(phrase).collect()
}
