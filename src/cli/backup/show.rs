//! `backup list` and `backup show`: the contents of a repository, according to its manifests.
//!
//! They read no backup data, so they are cheap and need no key. `backup verify` checks the objects themselves.

use serde_json::{Value, json};

use super::location::Location;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{cluster_name, is_encrypted};
use crate::backup::format::manifest::Object;
use crate::backup::format::report::{self, ReportKind, StoredReport};
use crate::backup::restore::plan;
use crate::backup::store::repository::Repository;
use crate::cli::output::known;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size, time};
use crate::cli::support::repository::{ClusterArg, StoreArgs};
use crate::cli::{Failure, Output};
use crate::recovery::catalogues::{self, ClusterArchive, ReadableArchive};
use crate::recovery::{ErrorKind, store_failure};
use crate::types::{ClusterId, WallTime};

/// List the clusters that have an archive in a repository
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup list s3://bucket/prefix")]
pub(in crate::cli) struct List {
    /// Repository URL (s3://, az://, gs:// or file:///), or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    store: StoreArgs,
}

/// Show a cluster's archive: point-in-time recovery windows, full backups, the log and its gaps
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup show s3://bucket/prefix --output json")]
pub(in crate::cli) struct Show {
    /// Repository URL (s3://, az://, gs:// or file:///), or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    store: StoreArgs,
}

impl List {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let repository = Location::resolve(global, &self.repository, &self.store).await?.open()?;
        let clusters = catalogues::read_all(&repository).await?;
        let listed: Vec<_> = clusters.iter().map(|found| fields::object(listed(found))).collect();
        global.print_with(&json!({ "repository": repository.url(), "clusters": listed }), |out| {
            out.table(&["CLUSTER", "WRITTEN", "FULLS", "LOG", "BYTES", "CAN BE RESTORED"], clusters.iter().map(row))
        })?;
        // Corruption shows in the cluster's row. An unavailable store fails the command, because the result is unknown.
        let mut errors = clusters.into_iter().filter_map(|(_, read)| read.err());
        errors.find(|error| error.kind == ErrorKind::Unavailable).map_or(Ok(()), |error| Err(error.into()))
    }
}

/// The summary of a cluster's archive, or the error from reading it.
fn listed((cluster, read): &ClusterArchive) -> Vec<Field> {
    match read {
        Ok(ReadableArchive { catalogue, gap }) => {
            summary_fields(catalogue).into_iter().chain(gap.iter().map(|gap| ("error", json!(gap)))).collect()
        }
        Err(failure) => vec![
            ("cluster", json!(cluster_name(*cluster))),
            ("cluster_id", json!(cluster.get())),
            ("error", json!(failure.masked())),
        ],
    }
}

fn written(catalogue: &Catalogue) -> Option<String> {
    catalogue.head().map(|head| time(WallTime::new(head.written_at)))
}

fn bytes<'a>(objects: impl Iterator<Item = &'a Object>) -> u64 {
    // Sizes in manifests are untrusted, so the sum could overflow.
    objects.fold(0, |sum: u64, object| sum.saturating_add(object.bytes))
}

fn windows(catalogue: &Catalogue) -> Vec<String> {
    plan::windows(catalogue).iter().map(ToString::to_string).collect()
}

fn row((cluster, read): &ClusterArchive) -> Vec<String> {
    let ReadableArchive { catalogue, gap } = match read {
        Ok(archive) => archive,
        Err(failure) => {
            let unknown = std::iter::repeat_n("?".to_owned(), 4);
            return std::iter::once(cluster_name(*cluster)).chain(unknown).chain([failure.masked()]).collect();
        }
    };
    let windows = windows(catalogue);
    let restorable = if windows.is_empty() { "nothing".to_owned() } else { windows.join("; ") };
    vec![
        cluster_name(catalogue.cluster()),
        known(written(catalogue)),
        catalogue.fulls().len().to_string(),
        catalogue.segments().len().to_string(),
        size(bytes(catalogue.objects())),
        restorable + &gap.as_ref().map(|gap| format!("; {gap}")).unwrap_or_default(),
    ]
}

fn summary_fields(catalogue: &Catalogue) -> Vec<Field> {
    vec![
        ("cluster", json!(cluster_name(catalogue.cluster()))),
        ("cluster_id", json!(catalogue.cluster().get())),
        ("manifest", json!(catalogue.head().map(|head| head.seq))),
        ("written_at", json!(written(catalogue))),
        ("fulls", json!(catalogue.fulls().len())),
        ("full_bytes", json!(bytes(catalogue.fulls().into_iter()))),
        ("log_objects", json!(catalogue.segments().len())),
        ("log_bytes", json!(bytes(catalogue.segments().into_iter()))),
        ("unencrypted", json!(catalogue.objects().filter(|object| !is_encrypted(&object.name)).count())),
        ("window", json!(windows(catalogue))),
    ]
}

impl Show {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let location = Location::resolve(global, &self.repository, &self.store).await?;
        let (repository, cluster) = location.open_archive(&self.cluster).await?;
        let ReadableArchive { catalogue, gap } = catalogues::read_to_gap(&repository, cluster).await?;
        let gaps = gaps(&catalogue);
        let reports = latest_reports(&repository, catalogue.cluster()).await?;
        let mut fields = fields::object(summary_fields(&catalogue));
        fields.insert("gaps".into(), json!(gaps));
        fields.extend(gap.iter().map(|gap| ("error".into(), json!(gap))));
        fields.insert("proofs".into(), json!(reports));
        fields.insert("objects".into(), json!(catalogue.objects().collect::<Vec<_>>()));
        global.print_with(&fields, |out| text(out, &catalogue, &gaps, &reports))?;
        gap.map_or(Ok(()), |gap| Err(Failure::integrity(format!("{}: {gap}", repository.url()))))
    }
}

/// The newest verification report and the newest drill report.
async fn latest_reports(repository: &Repository, cluster: ClusterId) -> Result<Vec<StoredReport>, Failure> {
    let mut found = Vec::new();
    for kind in [ReportKind::Verify, ReportKind::Drill] {
        let newest = report::newest(repository, cluster, kind, false).await;
        found.extend(newest.map_err(|error| store_failure(repository, &error))?);
    }
    Ok(found)
}

/// The first and the last log index of each gap in the archived log.
fn gaps(catalogue: &Catalogue) -> Vec<(u64, u64)> {
    let windows = plan::windows(catalogue);
    let between = windows.windows(2).map(|pair| (pair[0].to.index.get() + 1, pair[1].from.index.get()));
    between.collect()
}

fn text(out: &mut Output, catalogue: &Catalogue, gaps: &[(u64, u64)], reports: &[StoredReport]) -> Result<(), Failure> {
    let plain = |value: &Value| match value {
        Value::Array(lines) if lines.is_empty() => "nothing can be restored".to_owned(),
        Value::Array(lines) => lines.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("; "),
        other => other.to_string(),
    };
    out.text(&fields::lines(&summary_fields(catalogue), plain))?;
    for (first, last) in gaps {
        out.line(&format!("gap:          log entries {first} to {last} were not archived"))?;
    }
    for report in reports {
        let passed = if report.passed { "passed" } else { "FAILED" };
        let level = report.level.map(|level| format!(" of level {level}")).unwrap_or_default();
        let at = time(WallTime::new(report.at));
        out.line(&format!("{:<13} {passed} at {at}{level}", format!("{}:", report.kind.name())))?;
    }
    out.line("")?;
    let rows = catalogue.fulls().into_iter().map(|full| {
        vec![
            full.name.rsplit('/').next().unwrap_or_default().to_owned(),
            full.last.index.to_string(),
            known(full.state.map(|state| state.revision)),
            known(full.times.map(|(at, _)| time(WallTime::new(at)))),
            size(full.bytes),
        ]
    });
    out.table(&["FULL", "INDEX", "REVISION", "WRITTEN", "BYTES"], rows)
}
