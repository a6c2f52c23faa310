//! `restore --prefix … --into …`: restores one prefix from an archive into a running cluster.
//!
//! A prefix that fits in one transaction is restored atomically. A larger one is split into key ranges (`batches`),
//! which are written in order, each atomically (`writer`). The keys get new revisions.
//!
//! Existing keys are an error unless `--replace` is given; replaced values stay in history. If several transactions are
//! needed, keys that equal the archive's are accepted, so the same command resumes an interrupted restore.
//!
//! A restore that leaves some keys alone compares key by key instead (`difference`, `selective`).

mod batches;
mod difference;
mod selective;
mod writer;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde_json::json;

pub(in crate::cli) use self::batches::blocking;
use self::batches::{Batch, Survey};
use self::difference::Comparison;
use self::writer::Writer;
use super::archive::{fetch, restore_failure};
use super::restore_warnings::{needs_later_log, report_mismatches};
use crate::backup::catalogue::Catalogue;
use crate::backup::plan::{Plan, RestorePoint};
use crate::backup::rebuild::ReplaySummary;
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::recovery::undo_scope::{UndoScope, warn_of_leased};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field, size};
use crate::cli::support::prompt::ask;
use crate::cli::support::scratch::scratch;
use crate::encryption::{self, Keyring};
use crate::node;
use crate::state::{StateMachine, StateView};
use crate::types::limits::TXN_KEYS_MAX;
use crate::types::{KeyRange, Revision};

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
    #[command(flatten)]
    scope: UndoScope,
    /// With --change, --only-deleted or --skip-leased: also restore keys that had a lease, on new leases
    #[arg(long, requires = "prefix")]
    new_leases: bool,
    /// With --prefix: directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR", requires = "prefix")]
    scratch: Option<PathBuf>,
}

impl PrefixArgs {
    /// Whether `--prefix` was given.
    pub(in crate::cli) fn is_given(&self) -> bool {
        self.prefix.is_some()
    }

    /// Rejects options that contradict each other.
    pub(in crate::cli) fn check(&self, point: RestorePoint) -> Result<(), Failure> {
        let keeps_other_changes = self.scope.change.is_some() || self.scope.only_deleted;
        let problem = if !self.is_given() && (self.scope.is_selective() || self.scope.is_all_or_nothing()) {
            "--change, --only-deleted, --skip-leased and --all-or-nothing need --prefix and --into"
        } else if self.scope.change.is_some() && point != RestorePoint::Latest {
            "--change sets the restore point; leave out --to-revision, --to-time and --to-index"
        } else if self.replace && keeps_other_changes {
            "--replace overwrites the whole prefix; leave it out with --change and --only-deleted"
        } else if self.scope.skip_leased && !self.replace && !keeps_other_changes {
            "--skip-leased needs --replace; to write only the missing keys, give --only-deleted"
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem))
    }

    /// The points just before and just after `--change`.
    pub(super) fn change_points(&self) -> Option<[RestorePoint; 2]> {
        let change = self.scope.change?;
        Some([change.first - 1, change.last].map(|revision| RestorePoint::Revision(Revision::new(revision))))
    }

    pub(in crate::cli) async fn run(
        self,
        global: &Global,
        source: &ArchiveSource<'_>,
        plan: &Plan,
        after_change: Option<Plan>,
        asks: bool,
        encrypts: bool,
    ) -> Result<(), Failure> {
        let prefix = KeyRange::prefix(self.prefix.clone().unwrap_or_default().into_encoded_bytes());
        let prefix = prefix.map_err(|error| Failure::usage(error.to_string()))?;
        let into = self.into.as_deref().unwrap_or_default();
        let mut writer = Writer::new(global.client_at("--into", into)?);
        // Contact the cluster before the download, so that a wrong URL or a missing permission is reported at once.
        writer.count(&prefix).await?;

        let folder = scratch(self.scratch.as_ref())?;
        if encrypts {
            encryption::unlock(folder.path(), Keyring::ephemeral());
        }
        let (machine, reached, mut warnings) = source.build_state(plan, folder.path(), "old").await?;
        let view = machine.reader().view();
        let scanned = prefix.clone();
        let survey = blocking(move || Ok(Survey::of(&view, &scanned)?)).await?;
        let cluster = plan.cluster;
        let revision = reached.revision;
        if survey.skipped_claims > 0 {
            note(&format!("lock and election claims are not restored; {} were skipped", survey.skipped_claims));
        }
        if survey.keys == 0 && self.scope.change.is_none() {
            return Err(Failure::refused(format!(
                "cluster {cluster} had no key with this prefix at revision {revision}; nothing was changed"
            )));
        }

        let route = format!("from revision {revision} of cluster {cluster} will be written to {into}");
        let question = asks.then_some(route.as_str());
        let old = machine.reader().view();
        let mut result = if self.scope.is_selective() {
            let mut later_machine = None;
            if let Some(plan) = &after_change {
                let (machine, _, later_warnings) = source.build_state(plan, folder.path(), "changed").await?;
                later_machine = Some(machine);
                if warnings.is_empty() {
                    warnings = later_warnings;
                }
            }
            let after_change = later_machine.as_ref().map(|machine| machine.reader().view());
            let comparison =
                Comparison { old, after_change, only_deleted: self.scope.only_deleted, new_leases: self.new_leases };
            selective::restore(&mut writer, comparison, &prefix, self.scope, question).await?
        } else {
            self.restore_whole(&mut writer, old, &prefix, &survey, question).await?
        };
        let is_partial = result.iter().any(|(name, count)| *name == "changed_later" && *count != 0);
        result.extend([
            ("from_revision", json!(revision.get())),
            ("from_index", json!(reached.position.index.get())),
            ("revision", json!(writer.revision)),
        ]);
        fields::print(global, [result, warnings].concat())?;
        if is_partial {
            return Err(Failure::refused("some keys were not put back, because they were changed again"));
        }
        Ok(())
    }

    /// Writes every key of the prefix. With `route`, which names the source and the destination, it asks first.
    async fn restore_whole(
        &self,
        writer: &mut Writer,
        view: StateView,
        prefix: &KeyRange,
        survey: &Survey,
        route: Option<&str>,
    ) -> Result<Vec<Field>, Failure> {
        let into = self.into.as_deref().unwrap_or_default();
        let revision = view.revision();
        if self.replace {
            warn_of_leased(&writer.leased_keys(prefix).await?);
        }
        let existing = writer.count(prefix).await?;
        let ranges = survey.ranges(prefix, self.replace);
        let mut job = PrefixRestore { view, ranges, writer, existing, replace: self.replace };
        self.scope.check(None, job.is_atomic())?;
        if !job.is_allowed().await? {
            return Err(Failure::refused(format!(
                "{into} has {existing} keys with this prefix; give --replace to replace them, or --only-deleted to \
                 write only the missing keys"
            )));
        }
        let (replaced, already_restored) = if self.replace { (existing, 0) } else { (0, existing) };
        if !job.is_atomic() {
            note(&format!(
                "this restore needs several transactions, so clients can see a partly restored prefix. If it is \
                 interrupted, run it again with --to-revision {revision} as the restore point"
            ));
        }
        if let Some(route) = route {
            ask(&format!("{} keys ({}) {route}, replacing {replaced} existing keys.", survey.keys, size(survey.bytes)))
                .await?;
        }
        job.write_all().await?;
        Ok(vec![
            ("keys", json!(survey.keys)),
            ("replaced", json!(replaced)),
            ("already_restored", json!(already_restored)),
            ("transactions", json!(job.ranges.len())),
        ])
    }
}

/// The archive that a prefix is restored from.
pub(in crate::cli) struct ArchiveSource<'a> {
    pub(in crate::cli) repository: &'a Repository,
    pub(in crate::cli) catalogue: &'a Catalogue,
    pub(in crate::cli) identities: &'a Identities,
}

impl ArchiveSource<'_> {
    /// Rebuilds an archived state in subdirectories of `folder` that begin with `name`, and also returns the fields that
    /// report hash mismatches. If `plan` ends before the target revision, retries with more of the log.
    pub(in crate::cli) async fn build_state(
        &self,
        plan: &Plan,
        folder: &Path,
        name: &str,
    ) -> Result<(StateMachine, ReplaySummary, Vec<Field>), Failure> {
        let build = async |plan: &Plan| {
            let staged = fetch(self.repository, plan, self.identities, &folder.join(format!("{name}-stage"))).await?;
            let point = plan.target;
            let state_dir = folder.join(format!("{name}-state-{}", plan.segments.len()));
            blocking(move || Ok(node::unchecked_state_at(&staged, point, &state_dir))).await
        };
        let mut built = Box::pin(build(plan)).await?;
        if let Some(longer) = plan.with_later_log(self.catalogue).filter(|_| needs_later_log(&built)) {
            built = Box::pin(build(&longer)).await?;
        }
        let (machine, reached, mismatches) = built.map_err(restore_failure)?;
        Ok((machine, reached, report_mismatches(&mismatches, plan)))
    }
}

/// The restore of a prefix, from the rebuilt state to the running cluster.
struct PrefixRestore<'a> {
    view: StateView,
    /// The key range of each transaction.
    ranges: Vec<KeyRange>,
    writer: &'a mut Writer,
    /// How many keys the running cluster had under the prefix.
    existing: u64,
    replace: bool,
}

impl PrefixRestore<'_> {
    /// Whether there are more existing keys than one transaction can delete.
    fn has_excess(&self) -> bool {
        self.replace && self.existing > TXN_KEYS_MAX as u64
    }

    fn is_atomic(&self) -> bool {
        self.ranges.len() == 1 && !self.has_excess()
    }

    async fn read(&self, range: &KeyRange) -> Result<Batch, Failure> {
        let view = self.view.clone();
        let range = range.clone();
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
