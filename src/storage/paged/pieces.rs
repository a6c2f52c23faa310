//! The entries of sled that hold pages and the journal. Each has a leaf of its own, and may be encrypted.

use std::sync::Arc;

use ::sled::InlineArray;
use bytes::Bytes;

use crate::encryption::Keyring;
use crate::storage::engine::Error;
use crate::storage::sled::SledStore;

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

/// A directory of sled, and its keyring if it is encrypted.
pub(super) struct PieceStore {
    pub(super) sled: SledStore<LEAF_FANOUT>,
    pub(super) keyring: Option<Arc<Keyring>>,
}

impl PieceStore {
    pub(super) fn is_empty(&self) -> Result<bool, Error> {
        self.sled.short_call("scan", |db| Ok(db.iter().next().transpose()?.is_none()))
    }

    pub(super) fn get(&self, key: PieceKey) -> Result<Option<Bytes>, Error> {
        let encoded = key.encode();
        let Some(stored) = self.sled.short_call("read a page of", |db| db.get(&encoded))? else { return Ok(None) };
        let Some(keyring) = &self.keyring else { return Ok(Some(Bytes::from_owner(stored))) };
        let corrupt = |error| Error::Damaged(format!("entry {} of the store: {error}", hex::encode(&encoded)));
        Ok(Some(keyring.decrypt(&encoded, &stored).map_err(corrupt)?.into()))
    }

    /// Without encryption, sled shares the memory of `piece`.
    pub(super) fn put(&self, key: PieceKey, piece: InlineArray) -> Result<(), Error> {
        let key = key.encode();
        let stored = match &self.keyring {
            Some(keyring) => keyring.encrypt(&key, &piece).into(),
            None => piece,
        };
        self.sled.short_call("write a page to", |db| db.insert(&key, stored).map(drop))
    }

    pub(super) fn remove(&self, key: PieceKey) -> Result<(), Error> {
        self.sled.short_call("remove a page of", |db| db.remove(key.encode()).map(drop))
    }
}
