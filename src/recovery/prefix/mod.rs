//! `quorate restore --prefix`: restores one prefix from an archive into a running cluster.
//!
//! A prefix that fits in one transaction is restored atomically. The keys get new revisions, and replaced values stay
//! in history. [`WholeRestore`] fills an empty prefix. A restore beside existing keys compares key by key instead (`selective`),
//! and so leaves locks and leased keys to their holders. [`PrefixRestore::plan`] changes nothing, so the caller can ask
//! for confirmation before [`PrefixRestore::write`].

mod batches;
mod selective;
mod writer;

use std::path::PathBuf;

use self::batches::{Batch, Survey};
use self::selective::{Comparison, SelectiveRestore};
use self::writer::Writer;
use super::archive::replay::{ArchiveSource, blocking};
use super::error::Error;
use super::files::scratch::{Scratch, scratch};
use super::scope::Scope;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::Plan;
use crate::backup::restore::rebuild::ReplaySummary;
use crate::client::Client;
use crate::recovery::observer::Observer;
use crate::state::{StateMachine, StateView};
use crate::types::KeyRange;

/// What the operator has asked for.
pub(crate) struct Request<'a> {
    pub(crate) prefix: KeyRange,
    /// The running cluster's URL, for messages.
    pub(crate) into: &'a str,
    pub(crate) plan: &'a Plan,
    /// The plan for the state after the one change to undo.
    pub(crate) after_change: Option<Plan>,
    pub(crate) scope: Scope,
    pub(crate) replace: bool,
    /// Whether a selective restore also writes keys that had a lease.
    pub(crate) new_leases: bool,
    /// The parent of the temporary directory.
    pub(crate) scratch: Option<&'a PathBuf>,
}

/// The writes of a restore.
pub(crate) enum Writes {
    Whole(Box<WholeRestore>),
    Selective(Box<SelectiveRestore>),
}

/// A restore that is checked, and ready to write.
pub(crate) struct PrefixRestore {
    pub(crate) writes: Writes,
    /// The archived point.
    pub(crate) reached: ReplaySummary,
    pub(crate) mismatches: HashMismatches,
    writer: Writer,
    // The states close their files before the folder is removed.
    _states: Vec<StateMachine>,
    _folder: Scratch,
}

impl PrefixRestore {
    /// Rebuilds the archived state, and compares it with the cluster of `client`.
    pub(crate) async fn plan(client: Client, source: ArchiveSource<'_>, request: &Request<'_>) -> Result<Self, Error> {
        let Request { prefix, plan, scope, .. } = request;
        let observer = source.observer;
        let mut writer = Writer::new(client);
        // Contact the cluster before the download, so that a wrong URL or a missing permission is reported at once.
        writer.count(prefix).await?;

        let folder = scratch(request.scratch)?;
        let (machine, reached, mut mismatches) = source.build_state(plan, folder.path(), "old").await?;
        let view = machine.reader().view();
        let scanned = prefix.clone();
        let survey = blocking(move || Ok(Survey::of(&view, &scanned)?)).await?;
        if survey.skipped_claims > 0 {
            observer
                .note(&format!("lock and election claims are not restored; {} were skipped", survey.skipped_claims));
        }
        if survey.keys == 0 && scope.change.is_none() {
            return Err(Error::refused(format!(
                "cluster {} had no key with this prefix at revision {}; nothing was changed",
                plan.cluster, reached.revision
            )));
        }

        let mut states = vec![machine];
        if let Some(plan) = &request.after_change {
            let (machine, _, later_mismatches) = source.build_state(plan, folder.path(), "changed").await?;
            states.push(machine);
            if mismatches.count() == 0 {
                mismatches = later_mismatches;
            }
        }
        let old = states[0].reader().view();
        let writes = if request.replace || scope.keeps_other_changes() {
            let after_change = states.get(1).map(|machine| machine.reader().view());
            let comparison = Comparison {
                old,
                after_change,
                only_deleted: scope.only_deleted,
                new_leases: request.new_leases || scope.include_leased,
                include_leased: scope.include_leased,
            };
            Writes::Selective(Box::new(
                SelectiveRestore::plan(&mut writer, comparison, prefix, *scope, observer).await?,
            ))
        } else {
            Writes::Whole(Box::new(WholeRestore::plan(&mut writer, old, &survey, request, observer).await?))
        };
        Ok(Self { writes, reached, mismatches, writer, _states: states, _folder: folder })
    }

    /// Returns the newest revision that the restore has written or read.
    pub(crate) async fn write(&mut self) -> Result<u64, Error> {
        match &self.writes {
            Writes::Whole(whole) => whole.write_all(&mut self.writer).await?,
            Writes::Selective(selective) => selective.write_all(&mut self.writer).await?,
        }
        Ok(self.writer.revision)
    }
}

/// The restore of a whole prefix, from the rebuilt state to the running cluster.
///
/// Existing keys are an error. If several transactions are needed, keys that equal the archive's are accepted, so the
/// same command resumes an interrupted restore.
pub(crate) struct WholeRestore {
    view: StateView,
    /// The key range of each transaction.
    ranges: Vec<KeyRange>,
    /// How many keys an earlier run has written.
    pub(crate) already_restored: u64,
    pub(crate) keys: u64,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
}

impl WholeRestore {
    /// Splits the prefix. Fails if the scope or the existing keys forbid the restore.
    async fn plan(
        writer: &mut Writer,
        view: StateView,
        survey: &Survey,
        request: &Request<'_>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let Request { prefix, into, scope, .. } = request;
        let revision = view.revision();
        let existing = writer.count(prefix).await?;
        let ranges = survey.ranges(prefix);
        let restore = Self { view, ranges, already_restored: existing, keys: survey.keys, bytes: survey.bytes };
        scope.check(None, restore.is_atomic())?;
        if !restore.is_allowed(writer).await? {
            return Err(Error::refused(format!(
                "{into} has {existing} keys with this prefix; give --replace to replace them, or --only-deleted to \
                 write only the missing keys"
            )));
        }
        if !restore.is_atomic() {
            observer.note(&format!(
                "this restore needs several transactions, so clients can see a partly restored prefix. If it is \
                 interrupted, run it again with --to-revision {revision} as the restore point"
            ));
        }
        Ok(restore)
    }

    pub(crate) const fn transactions(&self) -> usize {
        self.ranges.len()
    }

    fn is_atomic(&self) -> bool {
        self.ranges.len() == 1
    }

    async fn read(&self, range: &KeyRange) -> Result<Batch, Error> {
        let view = self.view.clone();
        let range = range.clone();
        blocking(move || Ok(Batch::read(&view, &range)?)).await
    }

    /// Whether the existing keys allow the restore. All ranges are checked first, so that a refusal changes nothing.
    async fn is_allowed(&self, writer: &mut Writer) -> Result<bool, Error> {
        if self.already_restored == 0 {
            return Ok(true);
        }
        // An atomic restore leaves nothing to resume.
        if self.is_atomic() {
            return Ok(false);
        }
        for range in &self.ranges {
            let mut batch = self.read(range).await?;
            if !writer.skip_restored(range, &mut batch).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn write_all(&self, writer: &mut Writer) -> Result<(), Error> {
        for (done, range) in self.ranges.iter().enumerate() {
            if let Err(error) = self.write(writer, range).await {
                return Err(error.with(&match self.ranges.len() {
                    1 => "it is safe to run the restore again".to_owned(),
                    all => format!("{done} of {all} transactions are confirmed; it is safe to run the restore again"),
                }));
            }
        }
        Ok(())
    }

    async fn write(&self, writer: &mut Writer, range: &KeyRange) -> Result<(), Error> {
        let mut batch = self.read(range).await?;
        if self.already_restored > 0 && !writer.skip_restored(range, &mut batch).await? {
            return Err(Error::refused("a key with this prefix was changed during the restore"));
        }
        writer.write(&batch).await
    }
}
