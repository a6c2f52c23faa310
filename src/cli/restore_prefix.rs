//! `restore --prefix … --into …`: restores one prefix from an archive into a running cluster.
//!
//! A prefix that fits in one transaction is restored atomically. A larger one is split into key ranges (`batches`),
//! which are written in order, each atomically (`writer`). The keys get new revisions.
//!
//! Existing keys are an error unless `--replace` is given; replaced values stay in history. If several transactions are
//! needed, keys that equal the archive's are accepted, so the same command resumes an interrupted restore.

mod batches;
mod writer;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde_json::json;

use self::batches::{Batch, Survey};
use self::writer::Writer;
use super::Failure;
use super::archive::{fetch, restore_failure};
use super::connect::Global;
use super::failure::note;
use super::fields::{self, size};
use super::prompt::ask;
use super::restore_warnings::{needs_later_log, report_mismatches};
use super::scratch::scratch;
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::Plan;
use crate::backup::rebuild::ReplaySummary;
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::encryption::{self, Keyring};
use crate::node::{self, RestoreError};
use crate::state::{StateMachine, StateView};
use crate::types::KeyRange;
use crate::types::limits::TXN_KEYS_MAX;

/// The options for restoring one prefix into a running cluster.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct PrefixArgs {
    /// Restore only the keys with this prefix into a running cluster; atomic up to 1,023 keys and 8 MiB
    #[arg(long, value_name = "PREFIX", requires = "into", conflicts_with_all = ["data_dir", "name", "peer_addr", "client_url", "bump_revision"])]
    prefix: Option<OsString>,
    /// With --prefix: client URL of a node of that cluster
    #[arg(long, value_name = "URL", requires = "prefix")]
    into: Option<String>,
    /// With --prefix: replace all existing keys with the prefix; without it, existing keys are an error
    #[arg(long, requires = "prefix")]
    replace: bool,
    /// With --prefix: directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR", requires = "prefix")]
    scratch: Option<PathBuf>,
}

impl PrefixArgs {
    /// Whether `--prefix` was given.
    pub(super) fn is_given(&self) -> bool {
        self.prefix.is_some()
    }

    pub(super) async fn run(
        self,
        global: &Global,
        repository: &Repository,
        (plan, longer): (&Plan, Option<Plan>),
        identities: &Identities,
        asks: bool,
        encrypts: bool,
    ) -> Result<(), Failure> {
        let prefix = KeyRange::prefix(self.prefix.unwrap_or_default().into_encoded_bytes());
        let prefix = prefix.map_err(|error| Failure::usage(error.to_string()))?;
        let into = self.into.unwrap_or_default();
        let writer = Writer::new(global.client_at("--into", &into)?);
        // Contact the cluster before the download, so that a wrong URL or a missing permission is reported at once.
        writer.count(&prefix).await?;

        let folder = scratch(self.scratch.as_ref())?;
        if encrypts {
            encryption::unlock(folder.path(), Keyring::ephemeral());
        }
        let (machine, reached, mismatches) = build_state(repository, (plan, longer), identities, folder.path()).await?;
        let (view, scanned) = (machine.reader().view(), prefix.clone());
        let survey = blocking(move || Ok(Survey::of(&view, &scanned)?)).await?;
        let (cluster, revision, warnings) = (plan.cluster, reached.revision, report_mismatches(&mismatches, plan));
        if survey.skipped_claims > 0 {
            note(&format!("lock and election claims are not restored; {} were skipped", survey.skipped_claims));
        }
        if survey.keys == 0 {
            return Err(Failure::refused(format!(
                "cluster {cluster} had no key with this prefix at revision {revision}; nothing was changed"
            )));
        }

        let (existing, ranges) = (writer.count(&prefix).await?, survey.ranges(&prefix, self.replace));
        let mut job = PrefixRestore { view: machine.reader().view(), ranges, writer, existing, replace: self.replace };
        if !job.is_allowed().await? {
            return Err(Failure::refused(format!(
                "{into} has {existing} keys with this prefix; give --replace to replace them"
            )));
        }
        let (replaced, already_restored) = if self.replace { (existing, 0) } else { (0, existing) };
        if !job.is_atomic() {
            note(&format!(
                "this restore needs several transactions, so clients can see a partly restored prefix. If it is \
                 interrupted, run it again with --to-revision {revision} as the restore point"
            ));
        }
        if asks {
            ask(&format!(
                "{} keys ({}) from revision {revision} of cluster {cluster} will be written to {into}, replacing \
                 {replaced} existing keys.",
                survey.keys,
                size(survey.bytes),
            ))
            .await?;
        }
        job.write_all().await?;
        let result = vec![
            ("keys", json!(survey.keys)),
            ("replaced", json!(replaced)),
            ("already_restored", json!(already_restored)),
            ("transactions", json!(job.ranges.len())),
            ("from_revision", json!(revision.get())),
            ("from_index", json!(reached.position.index.get())),
            ("revision", json!(job.writer.revision)),
        ];
        fields::print(global, [result, warnings].concat())
    }
}

/// Rebuilds the archived state in `folder`. If `plan` ends before the target revision, retries with `longer`, which
/// replays more of the log.
async fn build_state(
    repository: &Repository,
    (plan, longer): (&Plan, Option<Plan>),
    identities: &Identities,
    folder: &Path,
) -> Result<(StateMachine, ReplaySummary, HashMismatches), Failure> {
    let build = async |plan: &Plan| {
        let staged = fetch(repository, plan, identities, &folder.join("stage")).await?;
        let (point, state_dir) = (plan.target, folder.join(format!("state-{}", plan.segments.len())));
        blocking(move || Ok(node::unchecked_state_at(&staged, point, &state_dir))).await
    };
    let mut built = Box::pin(build(plan)).await?;
    if let Some(longer) = longer.filter(|_| needs_later_log(&built)) {
        built = Box::pin(build(&longer)).await?;
    }
    built.map_err(restore_failure)
}

/// The restore of a prefix, from the rebuilt state to the running cluster.
struct PrefixRestore {
    view: StateView,
    /// The key range of each transaction.
    ranges: Vec<KeyRange>,
    writer: Writer,
    /// How many keys the running cluster had under the prefix.
    existing: u64,
    replace: bool,
}

impl PrefixRestore {
    /// Whether there are more existing keys than one transaction can delete.
    fn has_excess(&self) -> bool {
        self.replace && self.existing > TXN_KEYS_MAX as u64
    }

    fn is_atomic(&self) -> bool {
        self.ranges.len() == 1 && !self.has_excess()
    }

    async fn read(&self, range: &KeyRange) -> Result<Batch, Failure> {
        let (view, range) = (self.view.clone(), range.clone());
        blocking(move || Ok(Batch::read(&view, &range)?)).await
    }

    /// Whether the existing keys allow the restore. All ranges are checked first, so that a refusal changes nothing.
    async fn is_allowed(&mut self) -> Result<bool, Failure> {
        if self.replace || self.existing == 0 {
            return Ok(true);
        }
        // An atomic restore leaves nothing to resume.
        if self.is_atomic() {
            return Ok(false);
        }
        for range in &self.ranges {
            let mut batch = self.read(range).await?;
            if !self.writer.skip_restored(range, &mut batch).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn write_all(&mut self) -> Result<(), Failure> {
        for (done, range) in self.ranges.clone().iter().enumerate() {
            if let Err(failure) = self.write(range).await {
                return Err(failure.with(&match self.ranges.len() {
                    1 => "it is safe to run the restore again".to_owned(),
                    all => format!("{done} of {all} transactions are confirmed; it is safe to run the restore again"),
                }));
            }
        }
        Ok(())
    }

    async fn write(&mut self, range: &KeyRange) -> Result<(), Failure> {
        let mut batch = self.read(range).await?;
        if self.has_excess() {
            self.writer.delete_excess(range).await?;
        }
        if !self.replace && self.existing > 0 && !self.writer.skip_restored(range, &mut batch).await? {
            return Err(Failure::refused("a key with this prefix was changed during the restore"));
        }
        self.writer.write(&batch, self.replace.then_some(range)).await
    }
}

/// Runs work that reads the rebuilt state on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())).map_err(restore_failure)
}
