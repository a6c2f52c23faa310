//! The simulated object store, which all machines share.
//!
//! Every request has a random delay, and may be rejected or executed without a response. All of this follows from the
//! seed. Objects are dated by the simulation's true clock. Replacing or changing an object is recorded as a violation.
//! Bit rot and lagging listings are not simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use parking_lot::Mutex;
use quorate::types::{LogPosition, NodeId};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::sim::network::MachineIndex;

/// With the planted bug, one in this many log objects is lost.
const FORGETS_EACH: u64 = 4;

/// The simulated behaviour of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoreBehaviour {
    /// The minimum and maximum one-way delay of a request, in steps.
    pub(crate) delay: (u64, u64),
    /// Rejected requests per thousand.
    pub(crate) refused: u32,
    /// Requests per thousand that are executed but get no response.
    pub(crate) unanswered: u32,
}

/// The part of a witness's record that protects acknowledged writes.
#[derive(Clone, serde::Deserialize)]
pub(crate) struct WitnessRecord {
    pub(crate) floor: Option<LogPosition>,
    pub(crate) replicas: Vec<NodeId>,
}

/// The folder of the witness, if this is one of its records.
fn witness_of(location: &Path) -> Option<&str> {
    let (folder, name) = location.as_ref().split_once('/')?;
    (folder.starts_with("witness-") && name.ends_with(".json")).then_some(folder)
}

struct StoreState {
    /// The last record that each witness has stored.
    records: BTreeMap<String, WitnessRecord>,
    engagements: u64,
    /// The delay of each machine's late writes, and the writes with the time at which they are executed.
    write_delays: BTreeMap<MachineIndex, Option<u64>>,
    late_writes: Vec<(u64, Path, PutPayload)>,
    behaviour: StoreBehaviour,
    random: SmallRng,
    /// The true time, in milliseconds since the epoch.
    now: u64,
    /// When each object was stored.
    stored: BTreeMap<Path, u64>,
    /// The number of active cuts between each machine and the store.
    cuts: BTreeMap<MachineIndex, u32>,
    /// The machines on which the store is a directory that is not mounted.
    unmounted: BTreeSet<MachineIndex>,
    /// What lies below each machine's mount point.
    local_disks: BTreeMap<MachineIndex, Arc<InMemory>>,
    /// A planted bug: some log objects are dropped.
    forgets: bool,
    puts: u64,
    /// Forbidden requests that the store has received.
    offences: Vec<String>,
}

/// The store. Clones share its state.
#[derive(Clone)]
pub(crate) struct Store {
    objects: Arc<InMemory>,
    inside: Arc<Mutex<StoreState>>,
}

/// What becomes of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Done,
    Refused,
    Unanswered,
}

impl Store {
    pub(crate) fn new(random: SmallRng, behaviour: StoreBehaviour) -> Self {
        let inside = StoreState {
            records: BTreeMap::new(),
            engagements: 0,
            write_delays: BTreeMap::new(),
            late_writes: Vec::new(),
            behaviour,
            random,
            now: 0,
            stored: BTreeMap::new(),
            cuts: BTreeMap::new(),
            unmounted: BTreeSet::new(),
            local_disks: BTreeMap::new(),
            forgets: false,
            puts: 0,
            offences: Vec::new(),
        };
        Self { objects: Arc::default(), inside: Arc::new(Mutex::new(inside)) }
    }

    /// The store as a machine reaches it.
    pub(crate) fn line(&self, from: MachineIndex) -> Arc<dyn ObjectStore> {
        Arc::new(Line { store: self.clone(), from })
    }

    /// Direct access to the objects, without delays or faults.
    pub(crate) fn sound(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.objects) as Arc<dyn ObjectStore>
    }

    pub(crate) fn set_now(&self, now: u64) {
        self.inside.lock().now = now;
        let due: Vec<_> = self.inside.lock().late_writes.extract_if(.., |(at, ..)| *at <= now).collect();
        for (_, location, payload) in due {
            drop(self.put(&location, payload, PutMode::Create.into()).now_or_never().expect("memory does not wait"));
        }
    }

    pub(crate) fn delay_writes(&self, place: MachineIndex, delay: Option<u64>) {
        self.inside.lock().write_delays.insert(place, delay);
    }

    pub(crate) fn witness_records(&self) -> Vec<WitnessRecord> {
        self.inside.lock().records.values().cloned().collect()
    }

    pub(crate) fn engagements(&self) -> u64 {
        self.inside.lock().engagements
    }

    pub(crate) fn delete_witness_objects(&self, numbers: &Range<u64>) {
        let number_of =
            |location: &Path| witness_of(location).and(location.filename()?.strip_suffix(".json")?.parse().ok());
        let is_deleted = |location: &&Path| number_of(location).is_some_and(|number: u64| numbers.contains(&number));
        for location in self.inside.lock().stored.keys().filter(is_deleted) {
            drop(self.objects.delete(location).now_or_never().expect("memory does not wait"));
        }
    }

    async fn put(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let done = self.objects.put_opts(location, payload.clone(), opts).await?;
        self.note_stored(location);
        if let Some(witness) = witness_of(location) {
            let object: serde_json::Value = serde_json::from_slice(&bytes::Bytes::from(payload)).expect("JSON");
            let record: WitnessRecord = serde_json::from_value(object["record"].clone()).expect("a record");
            let mut inside = self.inside.lock();
            inside.engagements += u64::from(!record.replicas.is_empty());
            inside.records.insert(witness.to_owned(), record);
        }
        Ok(done)
    }

    /// Keeps a write for later if it is to be late. Returns whether it is.
    fn postpones(&self, from: MachineIndex, location: &Path, payload: &PutPayload) -> bool {
        let mut inside = self.inside.lock();
        let at =
            witness_of(location).and(inside.write_delays.get(&from).copied().flatten()).map(|delay| inside.now + delay);
        inside.late_writes.extend(at.map(|at| (at, location.clone(), payload.clone())));
        at.is_some()
    }

    pub(crate) fn set_forgets(&self, on: bool) {
        self.inside.lock().forgets = on;
    }

    /// Whether the planted bug drops an object that was just stored.
    fn forgets(&self, location: &Path) -> bool {
        let mut inside = self.inside.lock();
        if !inside.forgets || !location.as_ref().ends_with(".zst") {
            return false;
        }
        inside.puts += 1;
        inside.puts.is_multiple_of(FORGETS_EACH)
    }

    pub(crate) fn set_behaviour(&self, behaviour: StoreBehaviour) {
        self.inside.lock().behaviour = behaviour;
    }

    /// Adds or removes one cut between a machine and the store.
    pub(crate) fn cut(&self, place: MachineIndex, on: bool) {
        let mut inside = self.inside.lock();
        let cuts = inside.cuts.entry(place).or_default();
        *cuts = if on { *cuts + 1 } else { cuts.saturating_sub(1) };
    }

    pub(crate) fn set_mounted(&self, place: MachineIndex, is_mounted: bool) {
        let unmounted = &mut self.inside.lock().unmounted;
        if is_mounted {
            unmounted.remove(&place);
        } else {
            unmounted.insert(place);
        }
    }

    /// What a machine has below its mount point, while it lacks the mount.
    fn local_disk(&self, place: MachineIndex) -> Option<Arc<InMemory>> {
        let mut inside = self.inside.lock();
        inside.unmounted.contains(&place).then(|| Arc::clone(inside.local_disks.entry(place).or_default()))
    }

    fn seen_by(&self, place: MachineIndex) -> Arc<InMemory> {
        self.local_disk(place).unwrap_or_else(|| Arc::clone(&self.objects))
    }

    /// Takes the oldest forbidden request.
    pub(crate) fn offence(&self) -> Option<String> {
        self.inside.lock().offences.pop()
    }

    fn draw(&self, from: MachineIndex) -> (Fate, Duration, Duration) {
        let mut inside = self.inside.lock();
        let StoreBehaviour { delay, refused, unanswered } = inside.behaviour;
        let drawn = inside.random.random_range(0..1_000);
        let mut one_way = || Duration::from_millis(inside.random.random_range(delay.0..=delay.1));
        let (there, back) = (one_way(), one_way());
        let is_cut = inside.cuts.get(&from).is_some_and(|cuts| *cuts > 0);
        let fate = match drawn {
            _ if is_cut => Fate::Refused,
            drawn if drawn < refused => Fate::Refused,
            drawn if drawn < refused + unanswered => Fate::Unanswered,
            _ => Fate::Done,
        };
        (fate, there, back)
    }

    /// Carries out a request from a machine.
    async fn ask<T>(&self, from: MachineIndex, request: impl Future<Output = Result<T>>) -> Result<T> {
        let (fate, there, back) = self.draw(from);
        tokio::time::sleep(there).await;
        if fate == Fate::Refused {
            return Err(failed("503 slow down"));
        }
        let done = request.await;
        tokio::time::sleep(back).await;
        if fate == Fate::Unanswered { Err(failed("connection reset")) } else { done }
    }

    fn note_stored(&self, location: &Path) {
        let mut inside = self.inside.lock();
        let now = inside.now;
        inside.stored.insert(location.clone(), now);
    }

    fn offend(&self, what: String) {
        self.inside.lock().offences.insert(0, what);
    }

    /// Replaces the real modification time with the simulated one.
    fn timed(&self, mut meta: ObjectMeta) -> ObjectMeta {
        let stored = self.inside.lock().stored.get(&meta.location).copied().unwrap_or_default();
        meta.last_modified = (std::time::UNIX_EPOCH + std::time::Duration::from_millis(stored)).into();
        meta
    }
}

fn failed(why: &'static str) -> Error {
    Error::Generic { store: "simulated", source: why.into() }
}

/// The store as one machine reaches it.
struct Line {
    store: Store,
    from: MachineIndex,
}

impl Line {
    fn check_mounted(&self, location: &Path) -> Result<()> {
        if self.store.inside.lock().unmounted.contains(&self.from) {
            self.store.offend(format!("machine {} puts {location} below an unmounted mount point", self.from));
            return Err(failed("not mounted"));
        }
        Ok(())
    }
}

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Line").field("from", &self.from).finish_non_exhaustive()
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the simulated store, from machine {}", self.from)
    }
}

#[async_trait]
impl ObjectStore for Line {
    async fn put_opts(&self, location: &Path, payload: PutPayload, opts: PutOptions) -> Result<PutResult> {
        // A member that has never seen the mount can't know better than to create a marker and an id.
        if let Some(local) = self.store.local_disk(self.from).filter(|_| location.parts().count() == 1) {
            return local.put_opts(location, payload, opts).await;
        }
        self.check_mounted(location)?;
        let putting = async {
            if opts.mode != PutMode::Create {
                self.store.offend(format!("machine {} puts {location} without asking that it be new", self.from));
            }
            if self.store.postpones(self.from, location, &payload) {
                return Err(failed("timed out"));
            }
            let done = self.store.put(location, payload, opts).await?;
            if self.store.forgets(location) {
                self.store.objects.delete(location).await?;
            }
            Ok(done)
        };
        self.store.ask(self.from, putting).await
    }

    async fn put_multipart_opts(&self, location: &Path, opts: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.check_mounted(location)?;
        let upload = self.store.ask(self.from, self.store.objects.put_multipart_opts(location, opts)).await?;
        let (store, location) = (self.store.clone(), location.clone());
        Ok(Box::new(LineUpload { upload, store, from: self.from, location }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let mut found = self.store.ask(self.from, self.store.seen_by(self.from).get_opts(location, options)).await?;
        found.meta = self.store.timed(found.meta);
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (store, from) = (self.store.clone(), self.from);
        let deleting = move |location: Result<Path>| {
            let store = store.clone();
            async move {
                let location = location?;
                let one = stream::once(std::future::ready(Ok(location.clone()))).boxed();
                let done = store.ask(from, store.objects.delete_stream(one).try_collect::<Vec<_>>()).await;
                done.map(|_| location)
            }
        };
        locations.then(deleting).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, from, prefix) = (self.store.clone(), self.from, prefix.cloned());
        let listing = async move {
            let listed =
                store.seen_by(from).list(prefix.as_ref()).map_ok(|meta| store.timed(meta)).try_collect::<Vec<_>>();
            store.ask(from, listed).await
        };
        stream::once(listing).map_ok(|listed| stream::iter(listed.into_iter().map(Ok))).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.ask(self.from, self.store.seen_by(self.from).list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, _from: &Path, to: &Path, _options: CopyOptions) -> Result<()> {
        self.store.offend(format!("machine {} copies to {to}", self.from));
        Err(failed("it copies nothing"))
    }
}

struct LineUpload {
    upload: Box<dyn MultipartUpload>,
    store: Store,
    from: MachineIndex,
    location: Path,
}

impl fmt::Debug for LineUpload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LineUpload").field("location", &self.location).finish_non_exhaustive()
    }
}

#[async_trait]
impl MultipartUpload for LineUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (part, store, from) = (self.upload.put_part(data), self.store.clone(), self.from);
        Box::pin(async move { store.ask(from, part).await })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let Self { upload, store, from, location } = self;
        let (store, location) = (&*store, &*location);
        let completing = async {
            if store.objects.head(location).await.is_ok() {
                store.offend(format!("machine {from} replaces {location}"));
            }
            let done = upload.complete().await?;
            store.note_stored(location);
            Ok(done)
        };
        store.ask(*from, completing).await
    }

    async fn abort(&mut self) -> Result<()> {
        let aborting = self.upload.abort();
        self.store.ask(self.from, aborting).await
    }
}
