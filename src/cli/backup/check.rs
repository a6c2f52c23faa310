//! `backup verify` and `backup drill`: check an archive, once or repeatedly.
//!
//! All findings are printed, and corruption is exit code 4.

use std::path::PathBuf;
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::location::ArchiveArgs;
use crate::backup::format::layout::cluster_name;
use crate::backup::maintain::verify::{Level, Progress, Report, Severity};
use crate::cli::Failure;
use crate::cli::failure::Exit;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size};
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::progress::{Console, bytes_bar};
use crate::cli::support::repository::PointArgs;
use crate::config::{Span, StoreOptions};
use crate::node::DrillSettings;
use crate::process::drill::yield_to_node;
use crate::recovery::verification::ArchiveCheck;
use crate::{clock, recovery};

/// The arguments that `verify` and `drill` share.
#[derive(Debug, clap::Args)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Repeat with this pause between runs; a failed run is reported and does not stop the command
    #[arg(long, value_name = "DURATION")]
    every: Option<Span>,
    /// Do not store a verification report in the repository
    #[arg(long)]
    no_proof: bool,
    /// The download limit, in bytes per second.
    #[arg(skip)]
    bandwidth: Option<u64>,
}

impl CheckArgs {
    /// Runs the check once, or repeatedly with `--every`. A repeated check reports a failure and continues.
    pub(super) async fn run(&self, once: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
        let Some(Span(pause)) = self.every else { return interruptible(once()).await };
        if pause.is_zero() {
            return Err(Failure::usage("--every is 0s; it must be greater than zero"));
        }
        let repeat = async {
            loop {
                if let Err(error) = once().await {
                    let _ = error.report();
                }
                tokio::time::sleep(pause).await;
            }
        };
        interruptible(repeat).await
    }

    /// Applies the settings sent by the node that started this command.
    pub(super) fn apply_node_options(&mut self, settings: DrillSettings) {
        self.archive.store.take(StoreOptions::from(settings.options));
        self.bandwidth = settings.bandwidth;
    }

    /// Opens the repository, and selects the cluster.
    pub(super) async fn open(&self, global: &Global) -> Result<ArchiveCheck<'_>, Failure> {
        let (repository, cluster) = self.archive.open(global).await?;
        Ok(ArchiveCheck {
            repository: repository.limited(self.bandwidth),
            cluster,
            identity_files: &self.archive.keys.identity,
            scratch: self.scratch.as_ref(),
            stores_report: !self.no_proof,
            observer: &Console,
        })
    }
}

/// Test a restore: restore a random point in a temporary directory, start it and read from it
///
/// The drill runs every step of a real recovery: download, decrypt, load, replay, compare the state hash, serve. It
/// prints the time of each step. It also stores a report in the repository, from which the nodes learn when the last
/// drill ran.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, weekly, on a machine that is not a member:\n  \
 quorate backup drill s3://bucket/prefix --identity key.txt --every 7d")]
pub(in crate::cli) struct Drill {
    #[command(flatten)]
    check: CheckArgs,
    #[command(flatten)]
    point: PointArgs,
    /// The node that started this drill and sends further options on standard input; the drill yields disk, memory and
    /// CPU to it
    #[arg(long, value_name = "NAME", hide = true)]
    by_node: Option<String>,
}

impl Drill {
    pub(super) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        if self.by_node.is_some() {
            let settings = DrillSettings::read(std::io::stdin().lock()).map_err(Failure::usage)?;
            yield_to_node(settings.parent, &Console, exit_at_once)?;
            self.check.apply_node_options(settings);
        }
        self.check.run(async || self.once(global).await).await
    }

    async fn once(&self, global: &Global) -> Result<(), Failure> {
        let check = self.check.open(global).await?;
        let begun = clock::now();
        let result = Box::pin(check.drill(self.point.target(), self.by_node.as_deref())).await?;
        let mut fields = vec![
            ("cluster", json!(cluster_name(result.plan.cluster))),
            ("target", json!(result.plan.target.to_string())),
            ("full", json!(result.plan.full.name)),
        ];
        fields.extend(result.extent().map(|(name, value)| (name, json!(value))));
        fields.push(("state_hash", json!(format!("{:032x}", result.reached.hash))));
        fields.extend(result.metrics().map(|(name, value)| (name, json!(value))));
        fields.push(("total_ms", json!(begun.elapsed().as_millis())));
        fields::print(global, fields)
    }
}

#[expect(clippy::exit, reason = "other threads would go on allocating; the node removes the drill's folder")]
fn exit_at_once(error: recovery::Error) -> ! {
    let _ = Failure::from(error).report();
    std::process::exit(Exit::Unavailable as i32)
}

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
