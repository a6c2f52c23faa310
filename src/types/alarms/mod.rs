//! The alarms that a node can raise: their names, severities, titles and runbooks.
//!
//! `table` has one row for each. The reference page, the console's list and the alert rules are generated from it, by
//! the tests here. `node::alarms` raises and clears the alarms.

mod table;

use std::fmt;

pub(crate) use table::AlarmName;

/// How urgent an alarm is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Requests fail or data is at risk, so its alert pages.
    Critical,
    Warning,
}

/// Who is authorized to see an alarm's details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Every user. The details are about machines and members.
    Users,
    /// The users who may read the quota's prefix. The subject is that prefix, so it is hidden from the others too.
    QuotaReaders,
    /// Administrators. The details can quote keys, hashes or URLs.
    Administrators,
}

impl Audience {
    /// The audience of any alarm, also of one that only a newer member knows.
    pub(crate) fn of(name: &str) -> Self {
        match AlarmName::parse(name) {
            Some(known) => known.audience(),
            None if name.starts_with("quota_") => Self::QuotaReaders,
            None => Self::Administrators,
        }
    }
}

impl AlarmName {
    /// `None` for a name that this version does not know.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|known| known.as_str() == name)
    }

    /// The path of the runbook in the manual, with its anchor.
    pub(crate) fn runbook_path(self) -> String {
        runbook_path(self.runbook())
    }
}

impl fmt::Display for AlarmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

const RUNBOOKS: &str = "docs/runbooks.md";

fn runbook_path(heading: &str) -> String {
    format!("{RUNBOOKS}#{}", heading.to_lowercase().replace(',', "").replace(' ', "-"))
}

#[cfg(test)]
mod tests;
