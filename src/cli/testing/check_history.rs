//! `check-history`: checks recorded histories for consistency violations. It needs no cluster.
//!
//! The exit code is 0 only if every file is valid, 4 if one has a violation or can't be decided, and 2 if one can't be
//! read.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, Output};
use crate::cli::support::connect::Global;
use crate::cli::support::progress::bytes_bar;
use crate::workload::history::{self, CheckResult, FileError, History, Verdict};

/// The size of the read buffer, in bytes.
const READ_BYTES: usize = 1024 * 1024;

/// Check recorded histories for linearizability and the other consistency guarantees
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  quorate workload --duration 60s --history run.history && quorate check-history run.history"
)]
pub(in crate::cli) struct CheckHistory {
    /// History files; '-' is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

impl CheckHistory {
    pub(in crate::cli) fn run(self, global: &Global) -> Result<(), Failure> {
        let mut out = global.out();
        let mut unreadable = Vec::new();
        let mut wrong = 0;
        for file in &self.files {
            let name = file.display().to_string();
            match read(file) {
                Err(error) => unreadable.push(format!("{name}: {error}")),
                Ok(history) => {
                    let result = history::check_history(&history.operations);
                    wrong += usize::from(result.verdict != Verdict::Right);
                    print(&mut out, &name, &history, &result)?;
                }
            }
        }
        out.finish()?;
        let last = if wrong == 0 { unreadable.pop() } else { None };
        unreadable.iter().for_each(|line| note(line));
        match (wrong, last) {
            (0, None) => Ok(()),
            (0, Some(line)) => Err(Failure::usage(line)),
            (wrong, _) => Err(Failure::integrity(match self.files.len() {
                1 => "the history failed the check".to_owned(),
                files => format!("{wrong} of {files} histories failed the check"),
            })),
        }
    }
}

fn read(path: &Path) -> Result<History, FileError> {
    if path.as_os_str() == "-" {
        return history::read(io::stdin().lock(), &mut |_| {});
    }
    let file = File::open(path)?;
    let bar = bytes_bar("reading", file.metadata().map_or(0, |meta| meta.len()));
    let read = history::read(BufReader::with_capacity(READ_BYTES, file), &mut |bytes| bar.set_position(bytes));
    bar.finish_and_clear();
    read
}

fn print(out: &mut Output, name: &str, history: &History, result: &CheckResult) -> Result<(), Failure> {
    match out.format {
        Format::Json => {
            let mut report = json!(result);
            report["file"] = json!(name);
            report["started"] = json!(history.head.started);
            report["nodes"] = json!(history.head.nodes);
            out.json(&report)
        }
        Format::Text => out.text(&text_of(name, history, result)),
    }
}

fn text_of(name: &str, history: &History, result: &CheckResult) -> String {
    let summary = &result.summary;
    let verdict = match result.verdict {
        Verdict::Right => "right",
        Verdict::Violated => "NOT RIGHT",
        Verdict::Undecided => "UNDECIDED",
    };
    let mut text = format!(
        "{name}: {verdict}: {} operations of {} clients on {} keys at {} nodes in {:.1} s, from {}\n",
        summary.operations,
        summary.clients,
        summary.keys,
        history.head.nodes.len(),
        summary.span_seconds,
        history.head.started
    );
    let kinds: Vec<String> = summary.by_kind.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    text += &format!("  {}\n", kinds.join(", "));
    text += &format!(
        "  {} done, {} refused, {} of unknown outcome, of which {} were observed to be applied\n",
        summary.done, summary.refused, summary.unknown, summary.unknown_seen
    );
    text += &format!(
        "  {} keys checked by their revisions, {} by a search of {} states; {} without a final read\n",
        summary.keys_by_revision, summary.keys_by_search, summary.search_tried, summary.keys_without_final_read
    );
    for violation in &result.violations {
        text += &format!("  {violation}\n");
    }
    if result.violations_total > result.violations.len() {
        text += &format!("  and {} more\n", result.violations_total - result.violations.len());
    }
    text
}
