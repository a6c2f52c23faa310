//! `backup verify`: checks an archive for missing and corrupt data, at one of four levels.
//!
//! The archive only gains a verification report. All findings are printed, and corruption is exit code 4.

use serde_json::{Value, json};

use super::check::CheckArgs;
use crate::backup::layout::{cluster_name, is_encrypted};
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::backup::verify::{self, Level, Report, Severity, VerifyError, VerifyOptions};
use crate::cli::Failure;
use crate::cli::failure::Exit;
use crate::cli::output::Format;
use crate::cli::recovery::archive;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size};
use crate::clock;
use crate::types::ClusterId;

/// The author that the report records.
const AUTHOR: &str = "quorate backup verify";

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
        let (repository, cluster) = self.check.open(global).await?;
        let catalogue = match archive::read(&repository, cluster).await {
            Ok(catalogue) => Some(catalogue),
            // Continue if the manifest chain is corrupt: the verification reports that as a finding, with advice.
            Err(Failure::Line(Exit::Integrity, _)) => None,
            Err(error) => return Err(error),
        };
        let identities = self.check.keys.identities()?;
        let sealed = catalogue.is_some_and(|found| found.objects().any(|object| is_encrypted(&object.name)));
        let deepest = if sealed && identities.is_empty() { Level::Chain } else { Level::Replay };
        let level = self.level.and_then(Level::of).unwrap_or(deepest);
        let began = clock::wall();
        let report = self.report(&repository, cluster, level, &identities).await?;
        self.check.store_report(&repository, cluster, &report.proof(AUTHOR, began, clock::wall())).await;
        print(global, &report)?;
        if report.passed() {
            Ok(())
        } else {
            Err(Failure::integrity("the archive failed verification; see the findings above"))
        }
    }

    async fn report(
        &self,
        repository: &Repository,
        cluster: ClusterId,
        level: Level,
        identities: &Identities,
    ) -> Result<Report, Failure> {
        let folder = self.check.scratch()?;
        let bar = archive::bytes_bar("checking", 0);
        let scope = VerifyOptions { level, identities, scratch: folder.path() };
        let seen = |progress: verify::Progress| {
            bar.set_length(progress.bytes_total);
            bar.set_position(progress.bytes);
        };
        let report = verify::verify(repository, cluster, scope, &seen).await;
        bar.finish_and_clear();
        report.map_err(|error| verify_failure(repository, &error))
    }
}

fn verify_failure(repository: &Repository, error: &VerifyError) -> Failure {
    match error {
        VerifyError::Store(error) => archive::store(repository, error),
        VerifyError::Marker(error) => archive::marker_failure(repository, error),
        VerifyError::NoArchive { .. }
        | VerifyError::NoIdentity
        | VerifyError::WrongIdentity
        | VerifyError::Newer { .. }
        | VerifyError::Scratch { .. }
        | VerifyError::Replay(_) => Failure::usage(error.to_string()),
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
    let mut out = global.out();
    let fields = fields_of(report);
    match out.format {
        Format::Json => {
            let findings = report.findings.iter().map(|finding| {
                json!({
                    "damage": finding.severity == Severity::Damage,
                    "object": finding.object,
                    "what": finding.what,
                    "advice": finding.advice,
                })
            });
            let mut fields = fields::object(fields);
            fields.insert("findings".into(), Value::Array(findings.collect()));
            out.json(&fields)?;
        }
        Format::Text => {
            out.text(&fields::lines(&fields, Value::to_string))?;
            let waste = report.orphans.iter().fold(0_u64, |sum, object| sum.saturating_add(object.bytes));
            if waste > 0 {
                out.line(&format!("\n{} of objects are orphaned; 'quorate backup prune' removes them", size(waste)))?;
            }
            for finding in &report.findings {
                out.line(&format!("\n{}: {finding}", finding.label()))?;
            }
        }
    }
    out.finish()
}
