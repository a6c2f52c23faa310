//! The entries of sled that hold pages and the journal. Each has a leaf of its own, and may be encrypted.

use std::sync::Arc;

use ::sled::InlineArray;
use bytes::Bytes;
use parking_lot::RwLock;
use xxhash_rust::xxh3::xxh3_64;

use super::index::PageMeta;
use crate::encryption::Keyring;
use crate::storage::engine::{Engine, Error, Write};
use crate::storage::sled::{DirectReader, SledStore};

/// sled's smallest fan-out. A leaf splits at this many entries, so ascending keys leave one entry in each leaf.
const LEAF_FANOUT: usize = 3;

/// The size limit of an entry. Two of them stay below the size at which sled truncates a leaf (see `storage::sled`).
pub(super) const PIECE_BYTES_MAX: usize = if cfg!(test) { 1536 } else { 24 * 1024 };

/// The key of an entry.
#[derive(Debug, Clone, Copy)]
pub(super) enum PieceKey {
    JournalHead,
    Journal(u64),
    Page { number: u64, piece: usize },
}

impl PieceKey {
    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Self::JournalHead => b"h".to_vec(),
            Self::Journal(number) => [&b"j"[..], &number.to_be_bytes()].concat(),
            Self::Page { number, piece } => [&b"p"[..], &number.to_be_bytes(), &(piece as u32).to_be_bytes()].concat(),
        }
    }
}

/// Where the entries are.
pub(super) enum PieceMedium {
    Sled(Box<SledStore<LEAF_FANOUT>>),
    /// Stands in for sled in a simulation. A crash must keep none of its unflushed batches.
    Memory(Box<dyn Engine>),
}

/// The entries of one store, and its keyring if it is encrypted.
pub(super) struct PieceStore {
    pub(super) medium: PieceMedium,
    pub(super) keyring: Option<Arc<Keyring>>,
    /// Set while sled is reopened. It stays locked while a page is read, so that reopening does not begin meanwhile.
    direct: RwLock<Option<DirectReader>>,
}

/// Joins the pieces of a page, and verifies its checksum.
fn assemble(meta: PageMeta, get: impl Fn(PieceKey) -> Result<Option<Bytes>, Error>) -> Result<Bytes, Error> {
    let PageMeta { number, bytes, checksum, .. } = meta;
    let piece = |piece| get(PieceKey::Page { number, piece }).map(Option::unwrap_or_default);
    let stored = match bytes.div_ceil(PIECE_BYTES_MAX) {
        1 => piece(0)?,
        pieces => (0..pieces).map(piece).collect::<Result<Vec<_>, _>>()?.concat().into(),
    };
    if xxh3_64(&stored) != checksum {
        return Err(Error::Damaged(format!("page {number} of the store does not match its checksum")));
    }
    Ok(stored)
}

impl PieceStore {
    pub(super) fn new(medium: PieceMedium, keyring: Option<Arc<Keyring>>) -> Self {
        Self { medium, keyring, direct: RwLock::default() }
    }

    pub(super) fn sled(&self) -> Option<&SledStore<LEAF_FANOUT>> {
        match &self.medium {
            PieceMedium::Sled(sled) => Some(sled),
            PieceMedium::Memory(_) => None,
        }
    }

    /// Fails if sled is broken.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.sled().map_or(Ok(()), SledStore::check)
    }

    /// Runs `work` while pages are read directly from the files of sled, which must be flushed.
    pub(super) fn with_direct_reads<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(sled) = self.sled() else { return work() };
        let direct = DirectReader::open(&sled.path).inspect_err(
            |error| tracing::debug!(%error, "can't read sled's metadata; reads wait while it is reopened"),
        );
        *self.direct.write() = direct.ok();
        let result = work();
        // Freed after the lock is released.
        let _direct = self.direct.write().take();
        result
    }

    /// Reads a page, and verifies its checksum.
    pub(super) fn get_page(&self, meta: PageMeta) -> Result<Bytes, Error> {
        let direct = self.direct.read();
        let get_directly = |direct: &DirectReader, key: PieceKey| {
            let encoded = key.encode();
            direct.get(&encoded).map(|stored| self.decrypt(&encoded, stored.into())).transpose()
        };
        let page = direct.as_ref().and_then(|direct| assemble(meta, |key| get_directly(direct, key)).ok());
        // Only a result of sled may be reported as corruption.
        page.map_or_else(|| assemble(meta, |key| self.get(key)), Ok)
    }

    pub(super) fn is_empty(&self) -> Result<bool, Error> {
        match &self.medium {
            PieceMedium::Sled(sled) => sled.short_call("scan", |db| Ok(db.iter().next().transpose()?.is_none())),
            PieceMedium::Memory(memory) => Ok(memory.size_on_disk()? == 0),
        }
    }

    pub(super) fn get(&self, key: PieceKey) -> Result<Option<Bytes>, Error> {
        let encoded = key.encode();
        let stored = match &self.medium {
            PieceMedium::Sled(sled) => {
                sled.short_call("read a page of", |db| db.get(&encoded)).map_err(Error::on_read)?.map(Bytes::from_owner)
            }
            PieceMedium::Memory(memory) => memory.get(&encoded)?,
        };
        stored.map(|stored| self.decrypt(&encoded, stored)).transpose()
    }

    fn decrypt(&self, key: &[u8], stored: Bytes) -> Result<Bytes, Error> {
        let Some(keyring) = &self.keyring else { return Ok(stored) };
        let corrupt = |error| Error::Damaged(format!("entry {} of the store: {error}", hex::encode(key)));
        Ok(keyring.decrypt(key, &stored).map_err(corrupt)?.into())
    }

    /// Without encryption, sled shares the memory of `piece`.
    pub(super) fn put(&self, key: PieceKey, piece: InlineArray) -> Result<(), Error> {
        let key = key.encode();
        let stored = match &self.keyring {
            Some(keyring) => keyring.encrypt(&key, &piece).into(),
            None => piece,
        };
        match &self.medium {
            PieceMedium::Sled(sled) => sled.short_call("write a page to", |db| db.insert(&key, stored).map(drop)),
            PieceMedium::Memory(memory) => memory.commit(vec![Write::Put(key.into(), Bytes::from_owner(stored))]),
        }
    }

    pub(super) fn remove(&self, key: PieceKey) -> Result<(), Error> {
        match &self.medium {
            PieceMedium::Sled(sled) => sled.short_call("remove a page of", |db| db.remove(key.encode()).map(drop)),
            PieceMedium::Memory(memory) => memory.commit(vec![Write::Delete(key.encode().into())]),
        }
    }
}
