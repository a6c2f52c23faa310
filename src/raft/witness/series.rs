//! The numbered objects of one witness. The newest is its record.
//!
//! A write creates the next object only if that does not exist, and no object is deleted (W1). So a stale read can only
//! make a write fail. A series that is found to break either rule is not continued.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::objects::{LONG_TIMEOUT, Objects, REQUEST_TIMEOUT, RaceOutcome, WitnessStore, WitnessStores, with_timeout};
use super::record::{Record, WitnessError, WitnessLocation, WitnessReport};
use crate::clock::{self, Instant};
use crate::raft::types::LeaderId;

/// How often the store is opened again, and the whole series is listed.
const CHECK_INTERVAL: Duration = Duration::from_mins(5);

/// How often writers race for a new object, and the limit to which that doubles while deletes fail.
const RACE_INTERVAL: Duration = Duration::from_secs(60);
const LONG_RACE_INTERVAL: Duration = Duration::from_mins(15);

const FENCED: &str = "the witness was fenced by 'quorate recover --fence-witness', and grants no vote; stop this \
                      member if the recovered cluster has replaced this one, and otherwise replace the witness";

/// An object of the series, and when this node first saw it.
#[derive(Debug, Clone)]
pub(super) struct Version {
    number: u64,
    pub(super) record: Record,
    pub(super) seen_at: Instant,
}

pub(in crate::raft) struct Series {
    location: WitnessLocation,
    stores: Arc<dyn WitnessStores>,
    created_at: Instant,
    cache: Mutex<SeriesCache>,
}

#[derive(Default)]
struct SeriesCache {
    /// The store, and when it was opened.
    store: Option<(Arc<dyn WitnessStore>, Instant)>,
    newest: Option<Version>,
    /// The highest number that any member is known to have seen.
    highest: u64,
    /// The leader as which this process has last tried to raise the floor.
    floor_writer: Option<LeaderId>,
    /// When the whole series was last listed.
    listed_at: Option<Instant>,
    /// `None` until the store has passed a race.
    next_race: Option<Instant>,
    race_interval: Duration,
    /// Only a successful request of the same kind clears each of these three.
    read_error: Option<String>,
    list_error: Option<String>,
    create_error: Option<String>,
    gap: Option<String>,
    /// Proof that the store has accepted two writes to one name. It stays, because a race can be passed by chance.
    overwrite: Option<String>,
}

impl SeriesCache {
    fn is_fenced(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| newest.record.is_fenced())
    }

    /// Why the series must not be continued.
    fn refusal(&self) -> Option<&str> {
        self.is_fenced().then_some(FENCED).or(self.overwrite.as_deref()).or(self.gap.as_deref())
    }
}

impl Series {
    pub(in crate::raft) fn new(location: WitnessLocation, stores: Arc<dyn WitnessStores>) -> Self {
        Self { location, stores, created_at: clock::now(), cache: Mutex::default() }
    }

    /// Creates object 0. A dry run only checks that the store can be read.
    pub(in crate::raft) async fn begin(&self, is_dry_run: bool) -> Result<(), String> {
        let store = with_timeout(REQUEST_TIMEOUT, self.stores.open(&self.location)).await?;
        let objects = self.objects(&*store);
        objects.get(0).await?;
        if is_dry_run {
            return objects.list(0, REQUEST_TIMEOUT).await.map(drop);
        }
        objects.check_create_only().await?;
        let (outcome, listed) = futures::join!(objects.race(true), objects.list(0, REQUEST_TIMEOUT));
        if let RaceOutcome::NotAtomic(reason) = outcome? {
            return Err(reason);
        }
        if !listed?.is_empty() || !objects.create(0, Record::default()).await? {
            return Err(format!("{} exists already", objects.name(0)));
        }
        Ok(())
    }

    /// Checks that this node can read and continue the series.
    pub(in crate::raft) async fn check(&self) -> Result<(), String> {
        self.read().await.map(drop)
    }

    /// Tries to read the series and to create an object, so that [`Self::report`] is current.
    pub(super) async fn probe(&self) -> Result<(), String> {
        self.read().await?;
        self.race(&*self.reported_store().await?).await?;
        self.check_refusal()
    }

    /// The newest object that this node has seen.
    pub(super) fn cached(&self) -> Option<Version> {
        self.cache.lock().newest.clone()
    }

    /// Whether the first read may still succeed. Each of its requests has a time limit, and an early error is retried.
    pub(super) fn awaits_first_read(&self) -> bool {
        let cache = self.cache.lock();
        cache.newest.is_none() && (cache.read_error.is_none() || self.created_at.elapsed() < REQUEST_TIMEOUT)
    }

    /// Whether this process has tried to raise the floor as this leader.
    pub(super) fn has_written_floor_of(&self, leader: LeaderId) -> bool {
        self.cache.lock().floor_writer == Some(leader)
    }

    pub(super) fn highest(&self) -> u64 {
        self.cache.lock().highest
    }

    /// Records that this object has existed. From now on, a series that ends below it can't be read.
    pub(super) fn raise_highest(&self, number: u64) {
        let mut cache = self.cache.lock();
        cache.highest = cache.highest.max(number);
    }

    pub(super) fn report(&self) -> WitnessReport {
        let cache = self.cache.lock();
        let unfenced = cache.newest.as_ref().filter(|_| !cache.is_fenced());
        let failure = [&cache.read_error, &cache.list_error, &cache.create_error].into_iter().flatten().next();
        WitnessReport {
            number: cache.newest.as_ref().map(|newest| newest.number),
            replicas: unfenced.map(|newest| newest.record.replicas.clone()).unwrap_or_default(),
            is_counted: false,
            error: cache.refusal().map(str::to_owned).or(failure.cloned()).map(WitnessError::Store),
        }
    }

    /// Updates [`Self::cached`] without a listing. It may stop at a gap, so a write must start with [`Self::read`].
    pub(super) async fn refresh(&self) -> Result<Version, String> {
        let result = async { self.find_newest(&*self.store().await?).await }.await;
        self.note_result(result, |cache| &mut cache.read_error)
    }

    /// Reads the newest object. Fails if the series must not be continued.
    pub(super) async fn read(&self) -> Result<Version, String> {
        self.check_refusal()?;
        let store = self.reported_store().await?;
        let is_first = self.cache.lock().listed_at.is_none();
        let (listed, newest) = futures::join!(self.look_for_gap(&*store, is_first), self.refresh());
        let newest = newest?;
        listed?;
        self.check_refusal().map(|()| newest)
    }

    /// Creates the object after `base`, with `vote`. Returns its record, or `None` if that is not known to be stored.
    pub(super) async fn write(&self, base: Version, vote: LeaderId, edit: impl FnOnce(&mut Record)) -> Option<Record> {
        // W2
        if base.record.vote() > vote {
            return None;
        }
        if base.number < self.highest() || self.check_refusal().is_err() {
            return None;
        }
        let number = base.number + 1;
        let mut record = Record { vote: (vote.term, vote.node_id), ..base.record };
        edit(&mut record);
        if record.floor != base.record.floor {
            self.cache.lock().floor_writer = Some(vote);
        }
        let result = async { self.objects(&*self.store().await?).append(number, record.clone()).await }.await;
        if result == Ok(false) {
            return None;
        }
        self.note_create(result).ok()?;
        self.remember(number, record.clone());
        Some(record)
    }

    /// Runs the checks that are due or have failed, for faults that reads don't show. Returns whether all passed.
    pub(super) async fn audit(&self) -> bool {
        let (store, must_list, must_race) = {
            let cache = self.cache.lock();
            // While the store can't be read, that error is the one to report.
            let Some((store, _)) = cache.store.clone().filter(|_| !cache.is_fenced() && cache.overwrite.is_none())
            else {
                return true;
            };
            let is_list_due = cache.listed_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
            let must_list = is_list_due || cache.gap.is_some() || cache.list_error.is_some();
            (store, must_list, cache.create_error.is_some() || cache.next_race.is_none_or(|at| clock::now() >= at))
        };
        let is_listed = !must_list || self.look_for_gap(&*store, true).await.is_ok();
        let has_raced = !must_race || self.race(&*store).await.is_ok();
        is_listed && has_raced && self.check_refusal().is_ok()
    }

    /// Lists the whole series, or only the objects above the highest known number.
    async fn look_for_gap(&self, store: &dyn WitnessStore, is_whole: bool) -> Result<(), String> {
        let (after, timeout) = if is_whole { (0, LONG_TIMEOUT) } else { (self.highest(), REQUEST_TIMEOUT) };
        let result = self.objects(store).find_gap(after, timeout).await;
        let result = result.map_err(|error| format!("listing the objects failed: {error}"));
        let gap = self.note_result(result, |cache| &mut cache.list_error)?;
        let mut cache = self.cache.lock();
        if is_whole {
            cache.listed_at = Some(clock::now());
        }
        if is_whole || gap.is_some() {
            cache.gap.clone_from(&gap);
        }
        gap.map_or(Ok(()), Err)
    }

    async fn race(&self, store: &dyn WitnessStore) -> Result<(), String> {
        let is_first = self.cache.lock().next_race.is_none();
        match self.note_create(self.objects(store).race(is_first).await)? {
            RaceOutcome::Passed { is_cleaned_up } => {
                if is_first && !is_cleaned_up {
                    tracing::warn!(
                        "can't delete the witness's probe objects; allow that, or probes become less frequent"
                    );
                }
                let mut cache = self.cache.lock();
                let longest = if is_cleaned_up { RACE_INTERVAL } else { LONG_RACE_INTERVAL };
                cache.race_interval = (cache.race_interval * 2).clamp(RACE_INTERVAL, longest);
                cache.next_race = Some(clock::now() + cache.race_interval);
            }
            RaceOutcome::NotAtomic(reason) => self.cache.lock().overwrite = Some(reason),
        }
        Ok(())
    }

    fn check_refusal(&self) -> Result<(), String> {
        self.cache.lock().refusal().map_or(Ok(()), |reason| Err(reason.to_owned()))
    }

    fn note_create<T>(&self, result: Result<T, String>) -> Result<T, String> {
        let result = result.map_err(|error| format!("creating a new object failed: {error}"));
        self.note_result(result, |cache| &mut cache.create_error)
    }

    /// After an error the store is opened again, in case its credentials have changed.
    fn note_result<T>(
        &self,
        result: Result<T, String>,
        error: fn(&mut SeriesCache) -> &mut Option<String>,
    ) -> Result<T, String> {
        let mut cache = self.cache.lock();
        *error(&mut cache) = result.as_ref().err().cloned();
        cache.store.take_if(|_| result.is_err());
        result
    }

    fn remember(&self, number: u64, record: Record) -> Version {
        self.raise_highest(number);
        let newest = &mut self.cache.lock().newest;
        // A fence stays, even if an undelete brings back objects with higher numbers.
        newest.take_if(|newest| (newest.record.is_fenced(), newest.number) < (record.is_fenced(), number));
        newest.get_or_insert(Version { number, record, seen_at: clock::now() }).clone()
    }

    fn objects<'a>(&'a self, store: &'a dyn WitnessStore) -> Objects<'a> {
        Objects { store, folder: &self.location.folder }
    }

    /// [`Self::store`], whose failure is reported as that of a read.
    async fn reported_store(&self) -> Result<Arc<dyn WitnessStore>, String> {
        self.store().await.or_else(|error| self.note_result(Err(error), |cache| &mut cache.read_error))
    }

    async fn store(&self) -> Result<Arc<dyn WitnessStore>, String> {
        let cached = self.cache.lock().store.clone();
        if let Some((store, _)) = cached.filter(|(_, opened_at)| opened_at.elapsed() < CHECK_INTERVAL) {
            return Ok(store);
        }
        let store = with_timeout(REQUEST_TIMEOUT, self.stores.open(&self.location)).await?;
        let objects = self.objects(&*store);
        if objects.get(0).await?.is_none() {
            self.look_for_fence(&objects).await;
            return Err(objects.missing(0));
        }
        objects.check_create_only().await?;
        self.cache.lock().store = Some((store.clone(), clock::now()));
        Ok(store)
    }

    /// A leader must obey a fence at the end of a damaged series too, whatever its number.
    async fn look_for_fence(&self, objects: &Objects<'_>) {
        if let Ok(numbers) = objects.list(0, REQUEST_TIMEOUT).await
            && let Some(&last) = numbers.last()
            && let Ok(Some(record)) = objects.get(last).await
            && record.is_fenced()
        {
            self.remember(last, record);
        }
    }

    /// Searches with doubling steps, so that a long series needs few requests.
    async fn find_newest(&self, store: &dyn WitnessStore) -> Result<Version, String> {
        let objects = self.objects(store);
        let known = self.highest();
        // The known object is read again, because a series that was deleted must not be continued.
        let (current, mut next) = futures::try_join!(objects.get(known), objects.get(known.saturating_add(1)))?;
        let Some(mut newest) = current else {
            self.look_for_fence(&objects).await;
            return Err(objects.missing(known));
        };
        if self.cached().is_some_and(|cached| cached.number == known && cached.record != newest) {
            self.cache.lock().overwrite = Some(format!(
                "{} has changed: it was deleted and written again, or the store's conditional writes are not atomic",
                objects.name(known)
            ));
        }
        let mut number = known;
        let mut step = 1_u64;
        let mut is_bounded = false;
        loop {
            is_bounded |= next.is_none();
            if let Some(record) = next {
                number += step;
                newest = record;
            }
            step = if is_bounded { step / 2 } else { step * 2 };
            if step == 0 {
                return Ok(self.remember(number, newest));
            }
            next = objects.get(number + step).await?;
        }
    }
}

#[cfg(test)]
mod tests;
