//! Restores every key of a prefix, in key ranges that are written in order, each atomically.
//!
//! Existing keys are an error. If several transactions are needed, keys that equal the archive's are accepted, so the
//! same command resumes an interrupted restore.

use super::Request;
use super::batches::{Batch, Survey};
use super::writer::Writer;
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::recovery::replay::blocking;
use crate::state::StateView;
use crate::types::KeyRange;

/// The restore of a whole prefix, from the rebuilt state to the running cluster.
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
    pub(super) async fn plan(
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

    pub(super) async fn write_all(&self, writer: &mut Writer) -> Result<(), Error> {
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
