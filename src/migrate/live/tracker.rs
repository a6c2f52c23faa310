//! Returns the changes that keep a copy equal to the keys of an etcd.
//!
//! The keys are read in one pass of pages. A watch runs meanwhile, and each page is read at the revision that the watch
//! has reached. The pass thus never needs an old revision, and a compaction does not interrupt it. If the watch loses
//! history, or is not permitted, another pass finds the differences.
//!
//! The versions of each key are returned in revision order. Between passes, that also holds across keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::connection::{Connection, RESPONSE_TIMEOUT, SourceError, retry_while_unavailable};
use super::pager::Pager;
use super::watch::{QUIET_INTERVAL, Watch, revision_of};
use crate::etcd_proto::etcdserverpb::RangeRequest;
use crate::etcd_proto::mvccpb::event::EventType;
use crate::etcd_proto::mvccpb::{Event, KeyValue};
use crate::migrate::Error;
use crate::types::KeyRange;

/// The key limits of the first page and of the largest page, and the target size of a page in bytes.
const PAGE_KEYS_FIRST: usize = 100;
const PAGE_KEYS_MAX: usize = 1_000;
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// The most passes in a row that a compaction may interrupt.
const PASSES_MAX: u32 = 10;

/// The newest version of a key that has been returned.
#[derive(Clone, Copy)]
struct KnownVersion {
    mod_revision: i64,
    lease: i64,
}

/// Lists the keys of an etcd, and then watches their changes.
pub(crate) struct Tracker {
    connection: Connection,
    range: KeyRange,
    /// The keys before the pager's cursor, or all keys between passes, have been returned as of this revision.
    position: i64,
    /// The latest revision that etcd has reported.
    newest: i64,
    /// `None` between passes.
    pager: Option<Pager>,
    page_keys: usize,
    unfinished_passes: u32,
    /// `None` if the user is not authorized to watch all keys.
    watch: Option<Watch>,
    /// The newest returned version of each key. `None` if an earlier run copied the keys, so no pass can compare them.
    known: Option<BTreeMap<Box<[u8]>, KnownVersion>>,
}

pub(crate) fn is_delete(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}

impl Tracker {
    /// Starts with all keys, or with the changes `after` a revision.
    pub(crate) async fn open(connection: Connection, after: Option<i64>) -> Result<Self, Error> {
        let range = KeyRange::prefix(connection.prefix().clone());
        let range = range.map_err(|error| Error::invalid(format!("--source-prefix: {error}")))?;
        let newest = retry_while_unavailable(async || connection.revision().await).await?;
        let position = after.unwrap_or(0);
        let mut tracker = Self {
            watch: Some(Watch::new(connection.clone(), position, true)),
            known: after.is_none().then(BTreeMap::new),
            connection,
            range,
            position,
            newest,
            pager: None,
            page_keys: PAGE_KEYS_FIRST,
            unfinished_passes: 0,
        };
        if after.is_none() {
            // List at the previous revision, so that the watch delivers the newest one, including its deletes.
            tracker.start_pass((newest - 1).max(1));
        }
        Ok(tracker)
    }

    /// The etcd revision that the copy equals once all returned changes are applied; `None` during a pass.
    pub(crate) fn revision(&self) -> Option<i64> {
        self.pager.is_none().then_some(self.position)
    }

    /// The latest revision that etcd has reported.
    pub(crate) fn newest(&self) -> i64 {
        self.newest.max(self.position)
    }

    /// Asks etcd for its latest revision.
    pub(crate) async fn poll_newest(&mut self) -> Result<i64, SourceError> {
        let newest = self.connection.revision().await?;
        let before = self.newest();
        if newest < before {
            return Err(SourceError::Refused(self.connection.describe(format!(
                "etcd went back from revision {before} to {newest}, so its history was replaced; start again"
            ))));
        }
        self.newest = newest;
        Ok(newest)
    }

    /// Starts another pass if etcd's key count differs from that of the copy. Returns whether the counts are equal.
    pub(crate) async fn check_count(&mut self) -> Result<bool, SourceError> {
        let (key, range_end) = Pager::new(&self.range).next_range();
        let request = RangeRequest { key, range_end, revision: self.position, count_only: true, ..Default::default() };
        let count = match self.connection.range(request, RESPONSE_TIMEOUT).await {
            Err(SourceError::Compacted(_)) => return Ok(false),
            counted => counted?.0.count,
        };
        if self.known.as_ref().is_none_or(|known| known.len() as i64 == count) {
            return Ok(true);
        }
        // A new pass needs a revision after `position`, because the changes up to there were already returned.
        let newest = self.poll_newest().await?;
        if newest == self.position {
            let message = format!("etcd has {count} keys at revision {newest}, but the copy differs; start again");
            return Err(SourceError::Refused(self.connection.describe(message)));
        }
        self.start_pass(newest);
        Ok(false)
    }

    /// The next changes, possibly none. `prev_kv` is set if the key existed, but may have only its lease. After
    /// [`SourceError::Unavailable`], call it again.
    pub(crate) async fn next(&mut self) -> Result<Vec<Event>, SourceError> {
        let result = match (&self.pager, &self.watch) {
            (Some(_), Some(_)) if self.position < self.newest - 1 => self.watch_up_to(self.newest - 1).await,
            (Some(_), _) => self.read_page().await,
            (None, Some(_)) => self.watch_up_to(i64::MAX).await,
            (None, None) => self.poll().await,
        };
        match result {
            Err(SourceError::Compacted(message)) => self.restart(&message).await.map(|()| Vec::new()),
            Err(error @ SourceError::Unavailable(_)) => {
                self.watch.iter_mut().for_each(Watch::disconnect);
                Err(error)
            }
            result => result,
        }
    }

    fn start_pass(&mut self, revision: i64) {
        self.position = revision;
        self.pager = Some(Pager::new(&self.range));
        self.watch = self.watch.take().map(|_| Watch::new(self.connection.clone(), revision, false));
    }

    /// Starts a pass at the latest revision, after history was lost.
    async fn restart(&mut self, message: &str) -> Result<(), SourceError> {
        if self.known.is_none() {
            return Err(SourceError::Refused(format!("{message}; start the import again, without --after")));
        }
        if self.unfinished_passes >= PASSES_MAX {
            return Err(SourceError::Refused(format!(
                "{message}; compactions have interrupted the copy {PASSES_MAX} times; compact less often, or use a \
                 user who can read all keys"
            )));
        }
        let newest = self.poll_newest().await?;
        self.unfinished_passes += 1;
        self.start_pass(newest);
        Ok(())
    }

    async fn poll(&mut self) -> Result<Vec<Event>, SourceError> {
        tokio::time::sleep(QUIET_INTERVAL).await;
        if self.poll_newest().await? > self.position {
            self.start_pass(self.newest);
        }
        Ok(Vec::new())
    }

    async fn watch_up_to(&mut self, last: i64) -> Result<Vec<Event>, SourceError> {
        let Some(watch) = &mut self.watch else { return Ok(Vec::new()) };
        let mut events = match watch.next(last).await {
            Ok(Some(events)) => events,
            Ok(None) => {
                if self.poll_newest().await? > self.position {
                    self.watch.as_mut().map(Watch::note_lag).transpose()?;
                }
                return Ok(Vec::new());
            }
            Err(SourceError::Denied(_)) if self.known.is_some() => {
                self.watch = None;
                return Ok(Vec::new());
            }
            Err(SourceError::Denied(message)) => {
                return Err(SourceError::Denied(format!(
                    "{message}; --after needs a user who can read all keys; start the import again without --after, \
                     and with --existing replace"
                )));
            }
            Err(error) => return Err(error),
        };
        self.position = events.last().map_or(self.position, revision_of);
        // Drop events for keys at or after the cursor: the pass has yet to read those keys, and will see the changes.
        let cursor = self.pager.as_ref().and_then(Pager::cursor);
        let is_read = |kv: &KeyValue| self.range.contains(&kv.key) && cursor.is_none_or(|cursor| kv.key < *cursor);
        events.retain(|event| event.kv.as_ref().is_some_and(is_read));
        events.iter_mut().for_each(|event| self.remember(event));
        Ok(events)
    }

    async fn read_page(&mut self) -> Result<Vec<Event>, SourceError> {
        let Some((key, range_end)) = self.pager.as_ref().map(Pager::next_range) else { return Ok(Vec::new()) };
        let limit = self.page_keys as i64;
        let revision = self.position;
        let request = RangeRequest { key: key.clone(), range_end, limit, revision, ..RangeRequest::default() };
        let (page, newest) = match self.connection.range(request, RESPONSE_TIMEOUT).await {
            // The page's revision was compacted. Advance the watch, so that the page can be read at a newer one.
            Err(SourceError::Compacted(_)) if self.watch.is_some() && key > *self.range.start() && key[..] != [0] => {
                let newest = self.poll_newest().await?;
                return self.watch_up_to(newest).await;
            }
            read => read?,
        };
        let Some(pager) = &mut self.pager else { return Ok(Vec::new()) };
        let keys: Vec<&[u8]> = page.kvs.iter().map(|kv| &kv.key[..]).collect();
        pager.advance(&keys, page.more, page.count.try_into().unwrap_or(0));
        let cursor = pager.cursor().cloned();
        if cursor.is_none() {
            self.pager = None;
            self.unfinished_passes = 0;
        }
        self.newest = self.newest.max(newest);
        if page.more {
            let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            self.page_keys = (self.page_keys * PAGE_BYTES / bytes.max(1)).clamp(1, PAGE_KEYS_MAX);
        }
        let mut events = self.differences(&key, cursor.as_deref(), page.kvs);
        events.iter_mut().for_each(|event| self.remember(event));
        Ok(events)
    }

    /// The changes that turn the known keys from `start` to `end` into `found`.
    fn differences(&self, start: &[u8], end: Option<&[u8]>, found: Vec<KeyValue>) -> Vec<Event> {
        let Some(known) = &self.known else { return Vec::new() };
        let event = |kind: EventType, kv| Event { r#type: kind.into(), kv: Some(kv), prev_kv: None };
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let is_gone = |key: &&[u8]| found.binary_search_by(|kv| kv.key[..].cmp(key)).is_err();
        // The exact revision at which a missing key was deleted is unknown, so use its upper bound, `position`.
        let tombstone =
            |key| KeyValue { key: Bytes::copy_from_slice(key), mod_revision: self.position, ..KeyValue::default() };
        let gone = known.range::<[u8], _>(bounds).map(|(key, _)| &key[..]).filter(is_gone);
        let mut events: Vec<Event> = gone.map(|key| event(EventType::Delete, tombstone(key))).collect();
        let is_new = |kv: &KeyValue| known.get(&kv.key[..]).is_none_or(|old| old.mod_revision != kv.mod_revision);
        events.extend(found.into_iter().filter(is_new).map(|kv| event(EventType::Put, kv)));
        events
    }

    /// Records a change that is about to be returned, and sets its `prev_kv`.
    fn remember(&mut self, event: &mut Event) {
        let (Some(known), Some(kv)) = (&mut self.known, &event.kv) else { return };
        let previous = if is_delete(event) {
            known.remove(&kv.key[..])
        } else {
            known.insert(kv.key[..].into(), KnownVersion { mod_revision: kv.mod_revision, lease: kv.lease })
        };
        event.prev_kv = previous.map(|previous| KeyValue { lease: previous.lease, ..KeyValue::default() });
    }
}
