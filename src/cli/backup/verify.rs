//! `backup verify`: the flags and the report of checking an archive.
//!
//! All findings are printed, and corruption is exit code 4.

use std::sync::LazyLock;

use serde_json::{Value, json};

use super::check::CheckArgs;
use crate::backup::layout::cluster_name;
use crate::backup::verify::{Level, Progress, Report, Severity};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size};
use crate::cli::support::progress::bytes_bar;

/// Check an archive for missing or corrupt data
///
/// Level 1 checks that every object exists and has the right size.
///
/// Level 2 also checks that the chain of manifests is complete as far back as needed, and that the log has no
/// unrecorded gap.
///
/// Level 3 also downloads, decrypts and decodes every object.
///
/// Level 4 also replays the log, and compares the state with the hashes that the cluster recorded.
///
/// The result is stored in the repository as a verification report.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    quorate backup verify main --level 2\n  \
    quorate backup verify s3://bucket/prefix --identity key.txt --every 24h")]
pub(in crate::cli) struct Verify {
    #[command(flatten)]
    check: CheckArgs,
    /// Verification level, 1 to 4 [default: 4, or 2 for an encrypted archive without --identity]
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u8).range(1..=4))]
    level: Option<u8>,
}

impl Verify {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        self.check.run(async || self.once(global).await).await
    }

    async fn once(&self, global: &Global) -> Result<(), Failure> {
        let check = self.check.open(global).await?;
        // The bar appears with the first progress, and dropping it clears it.
        let bar = LazyLock::new(|| bytes_bar("checking", 0));
        let progress = move |progress: Progress| {
            bar.set_length(progress.bytes_total);
            bar.set_position(progress.bytes);
        };
        let report = check.verify(self.level.and_then(Level::of), progress).await?;
        print(global, &report)?;
        if report.passed() {
            Ok(())
        } else {
            Err(Failure::integrity("the archive failed verification; see the findings above"))
        }
    }
}

fn fields_of(report: &Report) -> Vec<Field> {
    vec![
        ("cluster", json!(cluster_name(report.cluster))),
        ("level", json!(report.level.number())),
        ("passed", json!(report.passed())),
        ("manifest", json!(report.head.map(|head| head.seq))),
        ("objects", json!(report.objects)),
        ("bytes", json!(report.bytes)),
        ("entries", json!(report.entries)),
        ("records", json!(report.records)),
        ("states_compared", json!(report.compared)),
        ("index", json!(report.reached.map(|(position, _)| position.index.get()))),
        ("revision", json!(report.reached.map(|(_, mark)| mark.revision.get()))),
        ("state_hash", json!(report.reached.map(|(_, mark)| format!("{:032x}", mark.hash)))),
        ("orphans", json!(report.orphans.len())),
        ("lost", json!(report.lost.len())),
    ]
}

fn print(global: &Global, report: &Report) -> Result<(), Failure> {
    let fields = fields_of(report);
    let findings = report.findings.iter().map(|finding| {
        json!({
            "damage": finding.severity == Severity::Damage,
            "object": finding.object,
            "what": finding.what,
            "advice": finding.advice,
        })
    });
    let all = fields.iter().cloned().chain([("findings", findings.collect())]);
    global.print_with(&fields::object(all), |out| {
        out.text(&fields::lines(&fields, Value::to_string))?;
        let waste = report.orphans.iter().fold(0_u64, |sum, object| sum.saturating_add(object.bytes));
        if waste > 0 {
            out.line(&format!("\n{} of objects are orphaned; 'quorate backup prune' removes them", size(waste)))?;
        }
        report.findings.iter().try_for_each(|finding| out.line(&format!("\n{}: {finding}", finding.label())))
    })
}
