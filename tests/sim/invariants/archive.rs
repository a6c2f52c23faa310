//! The backup archive matches the committed log, and restoring it gives the state at that point.
//!
//! Every log object that was ever in the archive holds consecutive committed entries, starting after the entry that it
//! names. Each full snapshot, and each state recorded after a log object, matches the reference. A gap is allowed only
//! where no node could still have the entries. No object is replaced. At the end the product restores several points,
//! and the archive must catch up. Objects outside any manifest are not checked.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate::internals::backup::format::catalogue::Catalogue;
use quorate::internals::backup::format::layout::Kind;
use quorate::internals::backup::format::manifest::Object;
use quorate::internals::backup::format::marker;
use quorate::internals::backup::format::seal::Identities;
use quorate::internals::backup::format::segment::{SegmentReader, StateMark};
use quorate::internals::backup::restore::plan::{RestorePoint, plan, windows};
use quorate::internals::backup::restore::rebuild;
use quorate::internals::backup::restore::stage::Stage;
use quorate::internals::backup::store::repository::Repository;
use quorate::internals::backup::store::transfer::fetch;
use quorate::internals::raft::types::Payload;
use quorate::internals::state::{LogContent, LogEntry, StateConfig};
use quorate::types::{ClusterId, LogIndex, LogPosition};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::runtime::{Builder, Runtime};

use super::committed_log::CommittedLog;
use super::reference::{Reference, Summary};
use super::{Violation, successors};
use crate::sim::store::Store;
use crate::storage::MemoryEngine;

const NAME: &str = "the archive is the log";

/// The number of random points that are restored at the end, in addition to the latest.
const POINTS: usize = 2;

/// The checker's view of the archive.
pub(crate) struct Archive {
    store: Store,
    repository: Repository,
    runtime: Runtime,
    scratch: PathBuf,
    known: Option<Catalogue>,
    /// Objects that were read.
    seen: BTreeSet<String>,
    entries: u64,
    restored: u64,
    /// Whether log objects may have wrong hashes. The snapshots and the restored states must still be right.
    pub(super) has_wrong_hashes: bool,
}

fn wrong(what: impl Into<String>) -> Violation {
    Violation::new(NAME, what)
}

impl Archive {
    /// Downloaded objects are stored below `home`.
    pub(crate) fn new(store: &Store, home: &Path) -> Self {
        let repository = Repository::new(store.sound(), object_store::path::Path::default(), "sound:");
        let runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
        let scratch = home.join("archive");
        std::fs::create_dir_all(&scratch).expect("a folder");
        let (known, seen) = (None, BTreeSet::new());
        Self {
            store: store.clone(),
            repository,
            runtime,
            scratch,
            known,
            seen,
            entries: 0,
            restored: 0,
            has_wrong_hashes: false,
        }
    }

    /// The numbers of objects read, entries read, and points restored.
    pub(crate) fn figures(&self) -> (u64, u64, u64) {
        (self.seen.len() as u64, self.entries, self.restored)
    }

    /// Checks the objects that were added since the last call.
    pub(super) fn follow(&mut self, committed_log: &CommittedLog, reference: &Reference) -> Result<(), Violation> {
        if let Some(offence) = self.store.offence() {
            return Err(Violation::new("nothing archived is replaced", offence));
        }
        self.refresh()?;
        let Some(catalogue) = &self.known else { return Ok(()) };
        let new: Vec<Object> = catalogue.objects().filter(|one| !self.seen.contains(&one.name)).cloned().collect();
        let cluster = catalogue.cluster();
        for object in new {
            match object.kind {
                Kind::Full => is_committed(&object, object.last.into(), committed_log)?,
                Kind::Log => self.entries += self.check_segment(&object, cluster, committed_log)?,
            }
            let recorded = object.state.map(StateMark::from).map(|state| (state.revision, state.hash));
            let expected = reference.after(object.last.index).map(|state| (state.revision, state.hash));
            if recorded.is_some_and(|recorded| Some(recorded) != expected)
                && !(self.has_wrong_hashes && object.kind == Kind::Log)
            {
                return Err(wrong(format!(
                    "{} records {recorded:?} after its last entry, not {expected:?}",
                    object.name
                )));
            }
            self.seen.insert(object.name);
        }
        Ok(())
    }

    fn refresh(&mut self) -> Result<(), Violation> {
        let Self { repository, runtime, known, .. } = self;
        let read = runtime.block_on(async {
            match known {
                Some(known) => known.refresh(repository).await.map(drop).map_err(|error| error.to_string()),
                None => {
                    // The repository is empty until the first node archives.
                    let Ok(clusters) = marker::clusters(repository).await else { return Ok(()) };
                    let [cluster] = clusters[..] else { return Ok(()) };
                    *known = Some(Catalogue::read(repository, cluster).await.map_err(|error| error.to_string())?);
                    Ok(())
                }
            }
        });
        read.map_err(wrong)
    }

    /// Checks a log segment. Returns its number of entries.
    fn check_segment(
        &self,
        object: &Object,
        cluster: ClusterId,
        committed_log: &CommittedLog,
    ) -> Result<u64, Violation> {
        let corrupt = |error: &dyn std::fmt::Display| wrong(format!("{}: {error}", object.name));
        let file = self.scratch.join("piece");
        let no_keys = Identities::default();
        let fetching = fetch(&self.repository, object, &no_keys, &file, |_| ());
        self.runtime.block_on(fetching).map_err(|error| corrupt(&error))?;
        let bytes = std::fs::read(&file).expect("it was just written");
        let mut reader = SegmentReader::new(&bytes[..]).map_err(|error| corrupt(&error))?;
        let previous = reader.header().previous;
        if reader.header().cluster != cluster || previous.map(Into::into) != object.previous {
            return Err(corrupt(&"its header says something else than the manifest"));
        }
        if let Some(previous) = previous {
            is_committed(object, previous, committed_log)?;
        }
        let mut next = previous.map_or(0, |previous| previous.index.get() + 1);
        let first = next;
        while let Some(entry) = reader.next_entry().map_err(|error| corrupt(&error))? {
            if entry.position.index.get() != next || !is_entry(&entry, committed_log) {
                let expected = committed_log.get(next).map(|entry| LogPosition::from(entry.log_id));
                return Err(corrupt(&format!("{} is where {expected:?} was committed", entry.position)));
            }
            next += 1;
        }
        if next != object.last.index + 1 {
            return Err(corrupt(&format!("it ends before {next}, not with {}", object.last.index)));
        }
        Ok(next - first)
    }

    /// Checks that every committed entry is archived. `purged` is the highest index that any node has purged: a gap is
    /// allowed only below it. Other gaps may exist temporarily, until the entries before a full snapshot are uploaded.
    pub(super) fn is_complete(&self, committed_log: &CommittedLog, purged: u64) -> Result<(), Violation> {
        let windows = self.known.as_ref().map(windows).unwrap_or_default();
        for pair in windows.windows(2) {
            let (end, begin) = (pair[0].to.index.get(), pair[1].from.index.get());
            if purged <= end {
                let what = format!("nothing is archived between {end} and {begin}, but every node has {}", end + 1);
                return Err(wrong(what));
            }
        }
        let (end, last) = (self.known.as_ref().and_then(Catalogue::end), committed_log.last());
        if end == last { Ok(()) } else { Err(wrong(format!("it ends at {end:?}, but {last:?} is committed"))) }
    }

    /// Restores the latest point and some random ones, and compares them with the reference.
    pub(super) fn restores(&mut self, reference: &Reference, random: &mut SmallRng) -> Result<(), Violation> {
        let Some(known) = &self.known else { return Ok(()) };
        let cluster = known.cluster();
        let walked = self.runtime.block_on(Catalogue::walk(&self.repository, cluster, |_, _| ()));
        let catalogue = walked.map_err(|error| wrong(error.to_string()))?;
        let windows = windows(&catalogue);
        let mut targets = vec![RestorePoint::Latest];
        for _ in 0..POINTS {
            let Some(window) = windows.get(random.random_range(0..windows.len().max(1))) else { continue };
            let index = random.random_range(window.from.index.get()..=window.to.index.get());
            targets.push(RestorePoint::Index(LogIndex::new(index)));
        }
        for target in targets {
            let (index, state) = self.restore(&catalogue, target).map_err(|why| wrong(format!("{target}: {why}")))?;
            let expected = reference.after(index);
            if expected != Some(state) {
                return Err(wrong(format!("{target}: restored to entry {index} with {state:?}, not {expected:?}")));
            }
            self.restored += 1;
        }
        Ok(())
    }

    pub(super) fn successors(&self, reference: &Reference, random: &mut SmallRng) -> Result<(), Violation> {
        let window = self.known.as_ref().and_then(|known| windows(known).pop()).ok_or_else(|| wrong("it is empty"))?;
        let (first, last) = (window.from.index.get(), window.to.index.get());
        let point = |index| (index, reference.after(index).expect("archived entries are committed"));
        self.runtime.block_on(successors::copy_archive(&self.store, &self.scratch)).expect("memory does not fail");
        successors::check(&self.scratch, [last, random.random_range(first..=last)].map(point))
    }

    /// Restores one point. Returns its index and a summary of its state.
    fn restore(&self, catalogue: &Catalogue, target: RestorePoint) -> Result<(u64, Summary), String> {
        let describe = |error: &dyn std::fmt::Display| error.to_string();
        let plan = plan(catalogue, target).map_err(|error| describe(&error))?;
        let folder = self.scratch.join("stage");
        let stage = Stage::open(&folder).map_err(|error| describe(&error))?;
        let no_keys = Identities::default();
        let filling = stage.fill(&self.repository, &plan, &no_keys, None, |_| ());
        let staged = self.runtime.block_on(filling).map_err(|error| describe(&error))?;
        let config = StateConfig::new(64 << 20, 0);
        let loaded = rebuild::load(Arc::new(MemoryEngine::new()), config, staged.cluster, &staged.snapshot, None);
        let (mut machine, _) = loaded.map_err(|error| describe(&error))?;
        // Unlike `quorate restore`, this check fails if the last hash is wrong.
        let skips_hashes = self.has_wrong_hashes && target != RestorePoint::Latest;
        let steps = staged.steps().filter(|step| !(skips_hashes && matches!(step, Ok(rebuild::Step::Mark(..)))));
        let replayed = rebuild::replay_unchecked(&mut machine, steps, target, |_| ());
        let (reached, mismatches) = replayed.map_err(|error| describe(&error))?;
        mismatches.check().map_err(|error| describe(&error))?;
        std::fs::remove_dir_all(&folder).map_err(|error| describe(&error))?;
        let (oldest, level) = (machine.applied().compacted, machine.applied().level);
        Ok((reached.position.index.get(), Summary { revision: reached.revision, hash: reached.hash, oldest, level }))
    }
}

fn is_committed(object: &Object, position: LogPosition, committed_log: &CommittedLog) -> Result<(), Violation> {
    let found = committed_log.get(position.index.get()).map(|entry| LogPosition::from(entry.log_id));
    if found == Some(position) {
        return Ok(());
    }
    Err(wrong(format!("{} is of {position}, where {found:?} was committed", object.name)))
}

/// Whether the entry equals the committed entry at its index.
fn is_entry(entry: &LogEntry, committed_log: &CommittedLog) -> bool {
    let Some(expected) = committed_log.get(entry.position.index.get()) else { return false };
    let same = match (&entry.content, &expected.payload) {
        (LogContent::Blank, Payload::Blank) | (LogContent::Membership(_), Payload::Membership(_)) => true,
        (LogContent::Commands(one), Payload::Normal(other)) => one == other,
        _ => false,
    };
    same && entry.position == LogPosition::from(expected.log_id)
}
