//! Range scans over the overlay and the engine together. Pagination is in `view`.
//!
//! Both scans read in chunks: first the layers under a short lock, then the engine without it. The result is exact at
//! the requested revision without an engine snapshot, because records are immutable and move from overlay to engine,
//! the order in which they are read.
//!
//! The cost of a scan of the newest state does not depend on the length of the history. A scan of an older state
//! searches the history of each key that has changed since. Runs of deleted keys are read once and then skipped
//! (`gaps`).

use std::ops::Bound;

use bytes::Bytes;

use super::gaps::{DELETED_MIN, DeletedSince, Gap};
use super::history;
use super::interval::{Interval, edge_after, edge_before};
use super::record::VersionedRecord;
use super::rows::{
    ExternalValue, FILE_VALUE_BYTES_MIN, Pointer, ShallowRecord, decode_file_ref, decode_links, decode_record,
};
use super::schema::{StorageKey, decode_latest_key, decode_record_key, stored_key};
use super::space::{LiveValue, Overlay, RecordSpace};
use super::version_chain::RecordId;
use crate::storage::{Engine, Error, Order, Scan};
use crate::types::{KeyRange, Revision};

/// The least keys in the first chunk of a range, and the most in any chunk. An engine prefers large chunks, and a short
/// page small ones. Tests use tiny chunks, so that they cross many boundaries.
const CHUNK_KEYS_MIN: usize = if cfg!(test) { 1 } else { 16 };
const CHUNK_KEYS_MAX: usize = if cfg!(test) { 4 } else { 512 };
/// The most bytes of pointers that one engine scan returns. The last pair may exceed it.
const POINTER_CHUNK_BYTES_MAX: usize = if cfg!(test) { 100 } else { 1024 * 1024 };
/// The most bytes of records that one engine scan returns. The last pair may exceed it.
const RECORD_CHUNK_BYTES_MAX: usize = if cfg!(test) { 100 } else { 4 * 1024 * 1024 };

/// A key of a chunk that may be live.
enum Candidate {
    /// Its value at the revision; `None` for a delete.
    Known(Option<LiveValue>),
    /// The engine's pointer, not resolved yet.
    Pointer(Pointer),
    /// The key is inside a gap, and must be looked up.
    InGap,
}

/// The result of [`LiveScan::next_within`].
pub(in crate::state) enum ScanStep {
    Key(Bytes, LiveValue),
    /// The scan has reached its row limit. The interval is the unread part of the range.
    Paused(Interval),
    End,
}

/// The keys of a range that have a value at a revision, in order.
pub(in crate::state) struct LiveScan<'a> {
    store: &'a RecordSpace,
    at: Revision,
    order: Order,
    /// The unread part of the range; `None` at the end.
    rest: Option<Interval>,
    /// The next chunk's size, in keys.
    chunk: usize,
    ready: std::vec::IntoIter<(Bytes, Candidate)>,
    run: DeletedRun<'a>,
    deleted_since: DeletedSince,
    rows: usize,
    skips_gaps: bool,
    reads_ahead: bool,
}

impl<'a> LiveScan<'a> {
    /// `expected` is how many keys the caller is likely to read.
    pub(in crate::state) fn new(
        store: &'a RecordSpace,
        range: &KeyRange,
        at: Revision,
        order: Order,
        expected: usize,
    ) -> Self {
        Self::over(store, range.into(), at, order, expected)
    }

    pub(in crate::state) fn over(
        store: &'a RecordSpace,
        interval: Interval,
        at: Revision,
        order: Order,
        expected: usize,
    ) -> Self {
        Self {
            store,
            at,
            order,
            rest: (!interval.is_empty()).then_some(interval),
            chunk: expected.saturating_add(1).clamp(CHUNK_KEYS_MIN, CHUNK_KEYS_MAX),
            ready: Vec::new().into_iter(),
            run: DeletedRun::new(store, at, order),
            deleted_since: DeletedSince::new(at),
            rows: 0,
            skips_gaps: true,
            reads_ahead: false,
        }
    }

    /// Sets whether the scan reads values ahead, because the caller will read most of them.
    pub(in crate::state) fn with_read_ahead(mut self, reads_ahead: bool) -> Self {
        self.reads_ahead = reads_ahead;
        self
    }

    /// Makes the scan read every row, like a replica whose gap index does not reach back to the revision.
    pub(in crate::state) fn ignore_gaps(&mut self) {
        self.skips_gaps = false;
    }

    /// Reads about `rows` rows from the start of an interval, only to find gaps. Returns what is left, and the rows
    /// read.
    pub(in crate::state) fn sweep(
        store: &'a RecordSpace,
        interval: Interval,
        at: Revision,
        rows: usize,
    ) -> Result<(Option<Interval>, usize), Error> {
        let start = interval.start.clone();
        let mut scan = Self::over(store, interval, at, Order::Ascending, rows);
        // A run of deleted keys may span sweep steps. Treat both ends as gap edges, so that its parts are merged.
        scan.run.start_at_gap(start);
        while let Some(rest) = scan.rest.take() {
            if scan.rows >= rows {
                scan.run.end_at_gap(&rest.start);
                return Ok((Some(rest), scan.rows));
            }
            scan.fill(rest)?;
            while scan.next_ready()?.is_some() {}
        }
        scan.run.end();
        Ok((None, scan.rows))
    }

    /// How many rows were read so far. Replicas differ in this, so it must never decide the outcome of a command.
    pub(in crate::state) fn rows(&self) -> usize {
        self.rows
    }

    pub(in crate::state) fn next(&mut self) -> Result<Option<(Bytes, LiveValue)>, Error> {
        Ok(match self.next_within(usize::MAX)? {
            ScanStep::Key(key, live) => Some((key, live)),
            ScanStep::Paused(_) | ScanStep::End => None,
        })
    }

    /// The next key, unless the scan would have to read another chunk after `rows_max` rows. The scan then ends.
    pub(in crate::state) fn next_within(&mut self, rows_max: usize) -> Result<ScanStep, Error> {
        loop {
            if let Some((key, live)) = self.next_ready()? {
                return Ok(ScanStep::Key(key, live));
            }
            let rest = match self.rest.take() {
                Some(rest) if self.rows < rows_max => rest,
                rest => {
                    self.run.end();
                    return Ok(rest.map_or(ScanStep::End, ScanStep::Paused));
                }
            };
            let rows_before = self.rows;
            self.fill(rest)?;
            self.store.note_rows_read(self.rows - rows_before);
        }
    }

    /// Skips the rest of an interval that contains the last key returned. Reads none of its rows.
    pub(in crate::state) fn skip(&mut self, skipped: &Interval) {
        while self.ready.as_slice().first().is_some_and(|(key, _)| skipped.contains(key)) {
            self.ready.next();
        }
        let order = self.order;
        let reaches_into = |rest: &mut Interval| match order {
            Order::Ascending => skipped.end.as_ref().is_none_or(|end| rest.start < *end),
            Order::Descending => rest.end.as_ref().is_none_or(|end| skipped.start < *end),
        };
        if let Some(rest) = self.rest.take_if(reaches_into) {
            // A run of deleted keys must not span keys that were not read.
            self.run.end();
            self.rest = rest.after(skipped, order);
            self.chunk = CHUNK_KEYS_MIN;
        }
    }

    /// The next live key of the current chunk.
    fn next_ready(&mut self) -> Result<Option<(Bytes, LiveValue)>, Error> {
        for (key, candidate) in self.ready.by_ref() {
            let live = match candidate {
                Candidate::Known(live) => live,
                Candidate::Pointer(pointer) => self.store.resolve(&key, pointer, self.at, None)?,
                Candidate::InGap => match self.store.find(&key, self.at)? {
                    Some(live) => return Ok(Some((key, live))),
                    None => continue,
                },
            };
            if let Some(live) = live {
                self.run.end();
                return Ok(Some((key, live)));
            }
            self.run.extend(key);
        }
        Ok(None)
    }

    /// Reads the next chunk: a part of a gap, or rows up to the next gap.
    fn fill(&mut self, rest: Interval) -> Result<(), Error> {
        let store = self.store;
        let order = self.order;
        let layers = store.layers();
        let first_gap = if self.skips_gaps { layers.gaps.first_in(&rest, order) } else { None };
        let mut covered = match first_gap {
            None => rest.clone(),
            Some((part, gap)) => match part.front_edge(order).filter(|edge| Some(*edge) != rest.front_edge(order)) {
                Some(edge) => rest.before(edge.clone(), order),
                None if layers.gaps.can_skip(gap, &rest, &mut self.deleted_since, self.rows) => {
                    let keys = self.keys_in_gap(gap, &part);
                    // Release the overlay lock first: adding the run of deleted keys to the gap index takes it again.
                    drop(layers);
                    self.skip_gap(rest, &part, keys);
                    return Ok(());
                }
                None => part.clone(),
            },
        };
        let mut found = self.read_layers(&layers, &mut covered);
        drop(layers);
        self.read_pointers(&mut covered, &mut found)?;
        // The sort is stable, so `dedup_by` keeps the entry from the newest source.
        match order {
            Order::Ascending => found.sort_by(|a, b| a.0.cmp(&b.0)),
            Order::Descending => found.sort_by(|a, b| b.0.cmp(&a.0)),
        }
        found.dedup_by(|duplicate, kept| duplicate.0 == kept.0);
        while found.last().is_some_and(|(key, _)| !covered.contains(key)) {
            found.pop();
        }
        if self.reads_ahead {
            let pointers = found.iter().filter_map(|(_, candidate)| match candidate {
                Candidate::Pointer(pointer) if pointer.meta.mod_revision <= self.at => Some(pointer),
                _ => None,
            });
            read_ahead(&*store.engine, pointers);
        }
        self.advance(rest, &covered, found);
        Ok(())
    }

    fn advance(&mut self, rest: Interval, covered: &Interval, found: Vec<(Bytes, Candidate)>) {
        self.rest = rest.after(covered, self.order);
        self.ready = found.into_iter();
        self.chunk = (self.chunk * 2).min(CHUNK_KEYS_MAX);
    }

    /// The first keys in a part of a gap that may be live, up to a chunk.
    fn keys_in_gap(&self, gap: &Gap, part: &Interval) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for listed in [gap.live(), self.deleted_since.keys()] {
            let listed = listed.range::<[u8], _>(part.bounds()).cloned();
            match self.order {
                Order::Ascending => keys.extend(listed.take(self.chunk)),
                Order::Descending => keys.extend(listed.rev().take(self.chunk)),
            }
        }
        keys.sort();
        keys.dedup();
        if self.order == Order::Descending {
            keys.reverse();
        }
        keys.truncate(self.chunk);
        keys
    }

    /// Takes [`Self::keys_in_gap`] as the next chunk.
    fn skip_gap(&mut self, rest: Interval, part: &Interval, keys: Vec<Bytes>) {
        let order = self.order;
        let covered = match keys.last().filter(|_| keys.len() == self.chunk) {
            Some(last) => part.before(edge_after(last, order), order),
            None => part.clone(),
        };
        if let Some(edge) = part.front_edge(order) {
            self.run.end_at_gap(edge);
        }
        if let Some(edge) = covered.back_edge(order) {
            self.run.start_at_gap(edge.clone());
        }
        self.rows += keys.len();
        self.advance(rest, &covered, keys.into_iter().map(|key| (key, Candidate::InGap)).collect());
    }

    /// Reads up to a chunk of keys from each overlay layer. If a layer has more, shrinks `covered` to the part read.
    fn read_layers(&mut self, layers: &Overlay, covered: &mut Interval) -> Vec<(Bytes, Candidate)> {
        let mut found = Vec::new();
        for layer in layers.newest_first() {
            for (passed, (key, versions)) in (1..).zip(layer.range(covered, self.order)) {
                self.rows += 1;
                if let Some(version) = versions.at(self.at) {
                    let live = LiveValue::from_version(version.revision, &version.change);
                    found.push((key.clone(), Candidate::Known(live)));
                }
                // Skipped keys count too, because the writer also waits while they are visited.
                if passed == self.chunk {
                    *covered = covered.before(edge_after(key, self.order), self.order);
                    break;
                }
            }
        }
        found
    }

    /// Reads up to a chunk of the engine's pointers. If there may be more, shrinks `covered` to the part read.
    fn read_pointers(&mut self, covered: &mut Interval, found: &mut Vec<(Bytes, Candidate)>) -> Result<(), Error> {
        let start = StorageKey::Latest { key: &covered.start }.encode();
        let end = covered.end.as_deref().map_or(StorageKey::LatestEnd, |key| StorageKey::Latest { key }).encode();
        let pairs = self.store.engine.scan(Scan {
            start: Bound::Included(&start),
            end: Bound::Excluded(&end),
            order: self.order,
            limit: self.chunk,
            bytes_max: POINTER_CHUNK_BYTES_MAX,
        })?;
        self.rows += pairs.len();
        found.reserve(pairs.len());
        for (key, value) in &pairs {
            found.push((decode_latest_key(key)?, Candidate::Pointer(Pointer::decode(value)?)));
        }
        let bytes: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        let is_cut = pairs.len() >= self.chunk || bytes >= POINTER_CHUNK_BYTES_MAX;
        if is_cut && let Some((last, _)) = found.last() {
            *covered = covered.before(edge_after(last, self.order), self.order);
        }
        Ok(())
    }
}

/// The records from one revision to another, both included, in the order in which they were made.
pub(in crate::state) struct ChangeScan<'a> {
    store: &'a RecordSpace,
    /// The next record to read; `None` at the end.
    next: Option<RecordId>,
    to: Revision,
    /// The first byte of the wanted keys; `None` for all keys.
    kind: Option<u8>,
    /// Whether values in files are left there.
    is_shallow: bool,
    ready: std::vec::IntoIter<ShallowRecord>,
}

impl<'a> ChangeScan<'a> {
    /// Every revision up to `to` must have been applied.
    pub(in crate::state) fn new(store: &'a RecordSpace, from: Revision, to: Revision) -> Self {
        Self {
            store,
            next: Some(RecordId::first_of(from)),
            to,
            kind: None,
            is_shallow: false,
            ready: Vec::new().into_iter(),
        }
    }

    /// Restricts the scan to keys whose first byte is `kind`. The values of other keys are not read.
    pub(in crate::state) fn only(self, kind: u8) -> Self {
        Self { kind: Some(kind), ..self }
    }

    /// The records with references instead of the values that are in files.
    pub(in crate::state) fn shallow(mut self) -> impl Iterator<Item = Result<ShallowRecord, Error>> {
        self.is_shallow = true;
        std::iter::from_fn(move || self.next_shallow())
    }

    fn next_shallow(&mut self) -> Option<Result<ShallowRecord, Error>> {
        loop {
            if let Some(record) = self.ready.next() {
                return Some(Ok(record));
            }
            let from = self.next.take().filter(|from| from.revision <= self.to)?;
            if let Err(error) = self.fill(from) {
                self.next = None;
                return Some(Err(error));
            }
        }
    }

    fn is_wanted(&self, key: &[u8]) -> bool {
        self.kind.is_none_or(|kind| key.first() == Some(&kind))
    }

    /// Reads the next chunk. The overlay has every record from its oldest one on, and the engine has the earlier ones.
    /// Records that move meanwhile are in both.
    fn fill(&mut self, from: RecordId) -> Result<(), Error> {
        let mut chunk = Vec::new();
        let (next, end) = {
            let layers = self.store.layers();
            match layers.first() {
                Some(first) if first <= from => (self.read_layers(&layers, from, &mut chunk)?, None),
                Some(first) => (None, Some(first.min(RecordId::first_of(self.to.next())))),
                None => (None, Some(RecordId::first_of(self.to.next()))),
            }
        };
        self.next = match end {
            None => next,
            // The overlay's records follow those of the engine.
            Some(end) => self.read_engine(from, end, &mut chunk)?.or(Some(end)),
        };
        self.ready = chunk.into_iter();
        Ok(())
    }

    /// Reads a chunk of the overlay. Returns the start of the next chunk, if there is one.
    fn read_layers(
        &self,
        layers: &Overlay,
        from: RecordId,
        chunk: &mut Vec<ShallowRecord>,
    ) -> Result<Option<RecordId>, Error> {
        for layer in layers.oldest_first() {
            for (record_id, key) in layer.changes_from(from).iter().take_while(|row| row.0.revision <= self.to) {
                if chunk.len() >= CHUNK_KEYS_MAX {
                    return Ok(Some(*record_id));
                }
                let RecordId { revision, sub } = *record_id;
                if self.is_wanted(key)
                    && let Some(version) = layer.version(key, revision)
                {
                    let change = version.change.clone();
                    chunk.push(VersionedRecord { key: stored_key(key.clone())?, revision, sub, change }.into());
                }
            }
        }
        Ok(None)
    }

    /// Reads a chunk of the engine. Returns the start of the next chunk, if there may be one before `end`.
    fn read_engine(
        &self,
        from: RecordId,
        end: RecordId,
        chunk: &mut Vec<ShallowRecord>,
    ) -> Result<Option<RecordId>, Error> {
        if from >= end {
            return Ok(None);
        }
        let start = StorageKey::Record(from).encode();
        let end = StorageKey::Record(end).encode();
        let pairs = self.store.engine.scan(Scan {
            start: Bound::Included(&start),
            end: Bound::Excluded(&end),
            order: Order::Ascending,
            limit: CHUNK_KEYS_MAX,
            bytes_max: RECORD_CHUNK_BYTES_MAX,
        })?;
        let mut bytes = 0;
        let mut last = None;
        chunk.reserve(pairs.len());
        for (key, body) in &pairs {
            let engine = &*self.store.engine;
            let record_id = decode_record_key(key)?;
            last = Some(record_id.next());
            if self.kind.is_some() && !self.is_wanted(decode_links(body)?.0) {
                continue;
            }
            let mut file_ref = None;
            let read = |external| match external {
                ExternalValue::File(found) if self.is_shallow => {
                    file_ref = Some(found);
                    Ok(Bytes::new())
                }
                external => history::external_value(engine, record_id, external),
            };
            let record = decode_record(record_id, body, read)?.record;
            bytes += record.payload_len();
            chunk.push(ShallowRecord { record, file_ref });
            if bytes >= RECORD_CHUNK_BYTES_MAX {
                return Ok(last);
            }
        }
        // The engine may have stopped early at the same limit, because it also counts the records' overhead.
        let scanned: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        let is_cut = pairs.len() >= CHUNK_KEYS_MAX || scanned >= RECORD_CHUNK_BYTES_MAX;
        Ok(last.filter(|_| is_cut))
    }
}

impl Iterator for ChangeScan<'_> {
    type Item = Result<VersionedRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_shallow()?.map(|shallow| shallow.record))
    }
}

/// A run of more deleted keys is added to the gap index in parts, because adding a gap blocks the writer.
const PART_KEYS: usize = if cfg!(test) { 5 } else { 4_096 };

/// The run of deleted keys that a scan is in. Each run is reported as a gap.
///
/// A reported interval has no live key at the revision of the scan. A run that starts at a gap is reported from that
/// gap on, so that the two become one.
struct DeletedRun<'a> {
    space: &'a RecordSpace,
    at: Revision,
    order: Order,
    /// The edge at which the run starts; `None` outside a run.
    start: Option<Bytes>,
    starts_at_gap: bool,
    last: Option<Bytes>,
    keys: usize,
}

impl<'a> DeletedRun<'a> {
    fn new(space: &'a RecordSpace, at: Revision, order: Order) -> Self {
        Self { space, at, order, start: None, starts_at_gap: false, last: None, keys: 0 }
    }

    /// The scan has passed a key that is not live.
    fn extend(&mut self, key: Bytes) {
        if self.start.is_none() {
            self.start = Some(edge_before(&key, self.order));
        }
        self.keys += 1;
        if self.keys < PART_KEYS {
            self.last = Some(key);
        } else {
            let edge = edge_after(&key, self.order);
            self.end_at_gap(&edge);
            self.start_at_gap(edge);
        }
    }

    /// The scan has reached a live key, or its end.
    fn end(&mut self) {
        let last = self.last.take().filter(|_| self.is_worth_adding());
        self.finish(last.map(|last| edge_after(&last, self.order)).as_ref());
    }

    /// The scan has reached a gap.
    fn end_at_gap(&mut self, edge: &Bytes) {
        self.finish(self.is_worth_adding().then_some(edge));
    }

    /// The scan has left a gap.
    fn start_at_gap(&mut self, edge: Bytes) {
        self.start = Some(edge);
        self.starts_at_gap = true;
    }

    /// Extending a gap takes no more memory, so even a short run is worth it.
    fn is_worth_adding(&self) -> bool {
        self.starts_at_gap || self.keys >= DELETED_MIN
    }

    /// Ends the run of deleted keys. If `edge` is given, adds the run up to there to the gap index.
    fn finish(&mut self, edge: Option<&Bytes>) {
        if let (Some(first), Some(second)) = (self.start.take(), edge) {
            let (start, end) = if self.order == Order::Ascending { (&first, second) } else { (second, &first) };
            if start < end {
                self.space.add_gap(start, end, self.at, self.keys);
            }
        }
        self.starts_at_gap = false;
        self.last = None;
        self.keys = 0;
    }
}

/// Reading ahead costs a second lookup of each record, so it stops if this many values in a row were in memory.
const CACHED_IN_A_ROW_MAX: usize = 16;

/// The most bytes of values that are read ahead at once.
const READ_AHEAD_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Starts reading the long values of these pointers. Neighbouring keys have them in unrelated places, which the disk can
/// read in parallel. The reads that follow report any error.
fn read_ahead<'a>(engine: &dyn Engine, pointers: impl Iterator<Item = &'a Pointer>) {
    let Some(values) = engine.values() else { return };
    let long = pointers.filter(|pointer| pointer.value_len >= Some(FILE_VALUE_BYTES_MIN as u64));
    let locations = long.map_while(|pointer| {
        let record_id = RecordId { revision: pointer.meta.mod_revision, sub: pointer.sub };
        let body = engine.get(&StorageKey::Record(record_id).encode()).ok()??;
        Some(decode_file_ref(&body).ok()??.location)
    });
    let mut cached_in_a_row = 0;
    let mut bytes = 0;
    for location in locations {
        bytes += location.stored_bytes();
        if cached_in_a_row == CACHED_IN_A_ROW_MAX || bytes > READ_AHEAD_BYTES_MAX {
            return;
        }
        cached_in_a_row = if values.read_ahead(location) { 0 } else { cached_in_a_row + 1 };
    }
}
