//! The versions of one key that can still be read, newest first, deletes included.
//!
//! The result depends only on replicated state. It has every change after the compaction revision, and the value that
//! the key had at that revision. Older records are ignored, whether or not this replica has removed them. Each version
//! costs a number of rows that is logarithmic in the length of the key's history.

use bytes::Bytes;

use super::browse::EntrySize;
use super::view::StateView;
use crate::state::mvcc::history;
use crate::state::mvcc::record::RecordMeta;
use crate::state::mvcc::rows::Pointer;
use crate::state::mvcc::schema::StorageKey;
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::timeline::TimeBounds;
use crate::state::mvcc::version_chain::RecordId;
use crate::storage::Error;
use crate::types::{Key, Revision};

/// The limits of a page of versions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryRead {
    pub(crate) limit: usize,
    /// The size limit of a page, in bytes. A page always includes its first version, however large.
    pub(crate) bytes_max: usize,
    /// Leave the values out.
    pub(crate) keys_only: bool,
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyVersion {
    pub(crate) revision: Revision,
    /// `None` for a delete.
    pub(crate) put: Option<PutVersion>,
    pub(crate) time: TimeBounds,
}

/// What a put wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PutVersion {
    pub(crate) meta: RecordMeta,
    /// `None` if values were left out.
    pub(crate) value: Option<Bytes>,
    pub(crate) value_bytes: u64,
}

/// What precedes the oldest version of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OlderVersions {
    /// More versions, which a view at this revision lists.
    Kept(Revision),
    /// Nothing: the key had no earlier version.
    None,
    /// Versions that were compacted.
    Compacted,
    /// The key may have existed and been deleted in the compacted history.
    Unknown,
}

/// One page of a key's versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyHistory {
    pub(crate) versions: Vec<KeyVersion>,
    /// The oldest revision that can be read.
    pub(crate) compacted: Revision,
    pub(crate) older: OlderVersions,
}

impl RecordSpace {
    /// A key's last change at or below `at`. May be `None` if that change was compacted.
    pub(in crate::state) fn last_change(&self, key: &[u8], at: Revision) -> Result<Option<RecordId>, Error> {
        let in_overlay = self.layers().newest_first().find_map(|layer| Some(layer.find(key, at)?.record_id()));
        if in_overlay.is_some() {
            return Ok(in_overlay);
        }
        let Some(pointer) = self.engine.get(&StorageKey::Latest { key }.encode())? else { return Ok(None) };
        history::search(&*self.engine, key, &Pointer::decode(&pointer)?.chain, at)
    }
}

impl StateView {
    /// The versions of a key, from the one in effect at this view's revision backwards. Blocks on the disk.
    pub(crate) fn key_history(&self, key: &Key, read: HistoryRead, size: EntrySize) -> Result<KeyHistory, Error> {
        let space = &self.store.users;
        let key = key.as_bytes();
        let applied = self.store.published.load_full();
        // The compaction revision may have passed this view's revision, which stays readable while the view exists.
        let compacted = applied.compacted.min(self.revision());
        let mut versions = Vec::<KeyVersion>::new();
        let mut bytes = 0;
        let mut at = self.revision();
        loop {
            let live = space.find(key, at)?;
            let changed = match &live {
                Some(live) => Some(live.meta.mod_revision),
                None => space.last_change(key, at)?.map(|id| id.revision).filter(|deleted| *deleted > compacted),
            };
            let Some(revision) = changed else { break };
            if versions.len() >= read.limit {
                return Ok(KeyHistory { versions, compacted, older: OlderVersions::Kept(at) });
            }
            let put = match live {
                None => None,
                Some(live) if read.keys_only => {
                    Some(PutVersion { meta: live.meta, value: None, value_bytes: space.value_len(key, &live)? })
                }
                Some(live) => {
                    let meta = live.meta;
                    let value = space.value(key, live)?;
                    Some(PutVersion { meta, value_bytes: value.len() as u64, value: Some(value) })
                }
            };
            bytes += size(&[], put.as_ref().and_then(|put| put.value.as_deref()).unwrap_or_default());
            if bytes > read.bytes_max && !versions.is_empty() {
                return Ok(KeyHistory { versions, compacted, older: OlderVersions::Kept(at) });
            }
            versions.push(KeyVersion { revision, put, time: applied.timeline.bounds_of(revision, applied.revision) });
            if revision <= compacted {
                break;
            }
            at = Revision::new(revision.get() - 1);
        }
        let older = match versions.last().and_then(|oldest| oldest.put.as_ref()) {
            // No change precedes revision 1.
            _ if compacted.get() <= 1 => OlderVersions::None,
            Some(oldest) if oldest.meta.version > 1 => OlderVersions::Compacted,
            Some(_) | None => OlderVersions::Unknown,
        };
        Ok(KeyHistory { versions, compacted, older })
    }
}
