//! All users, roles and tokens with their hashes, as a mirror reads them from its source.
//!
//! The entries are spread over a fixed number of parts by their names. A mirror keeps the parts, and fetches only those
//! whose digests have changed. Once its version equals the source's, it has the source's entries of one moment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use super::Users;
use super::copy_state::{EntryId, EntryKind, EntryValue};
use crate::codec::binary;
use crate::types::ClusterId;

/// An entry of the source.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportedEntry {
    /// `None` for a copy that the source has removed.
    pub(super) value: Option<EntryValue>,
    /// The cluster from which the source has copied it.
    pub(super) copied_from: Option<ClusterId>,
}

/// The encoded entries of a cluster.
#[derive(Clone)]
pub(crate) struct UserExport {
    parts: Vec<Bytes>,
    /// The SHA-256 of each part. Users choose the notes of their tokens, so a weaker hash could hide a revocation.
    digests: Vec<String>,
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

impl Default for UserExport {
    fn default() -> Self {
        Self { parts: vec![Bytes::new(); Self::PARTS], digests: vec![digest(b""); Self::PARTS] }
    }
}

impl UserExport {
    /// Identifies the number of parts and their encoding.
    pub(crate) const FORMAT: u32 = 1;
    pub(crate) const PARTS: usize = 128;

    /// Encodes all entries, which takes milliseconds at the limits.
    pub(crate) fn of(users: &Users) -> Self {
        let tables = &*users.0;
        let mut ids: BTreeSet<EntryId> = tables.copies.marked().collect();
        ids.extend(users.roles().map(|(name, _)| EntryKind::Role.id(name)));
        ids.extend(users.users().map(|(name, _)| EntryKind::User.id(name)));
        ids.extend(users.tokens().map(|(id, _)| EntryKind::Token.id(id)));
        let origin = tables.copies.status.origin.as_ref().map(|origin| origin.cluster);
        let mut parts = vec![Vec::<u8>::new(); Self::PARTS];
        for id in ids {
            let copied_from = origin.filter(|_| tables.copies.is_marked(id.kind, &id.name));
            let entry = ExportedEntry { value: tables.entry(&id), copied_from };
            let part = &mut parts[(xxh3_64(id.name.as_bytes()) % Self::PARTS as u64) as usize];
            part.extend(postcard::to_vec(&(id, entry)).expect("plain data is always serialized"));
        }
        let digests = parts.iter().map(|part| digest(part)).collect();
        Self { parts: parts.into_iter().map(Bytes::from).collect(), digests }
    }

    pub(crate) fn digests(&self) -> &[String] {
        &self.digests
    }

    /// A digest of all parts.
    pub(crate) fn version(&self) -> String {
        digest(self.digests.concat().as_bytes())
    }

    /// The first parts whose digests are not the `known` ones, with their indexes. The last may exceed `bytes_max`.
    pub(crate) fn changed_parts(&self, known: &[String], bytes_max: usize) -> Vec<(usize, Bytes)> {
        let mut changed = Vec::new();
        let mut bytes = 0;
        for (index, part) in self.parts.iter().enumerate() {
            if bytes < bytes_max && known.get(index) != Some(&self.digests[index]) {
                bytes += part.len();
                changed.push((index, part.clone()));
            }
        }
        changed
    }

    /// Replaces a part. An invalid index is ignored, so the versions stay different.
    pub(crate) fn set_part(&mut self, index: usize, part: Bytes) {
        if index < Self::PARTS {
            self.digests[index] = digest(&part);
            self.parts[index] = part;
        }
    }

    pub(super) fn entries(&self) -> Result<BTreeMap<EntryId, ExportedEntry>, binary::DecodeError> {
        let mut entries = BTreeMap::new();
        for part in &self.parts {
            let mut rest = &part[..];
            while !rest.is_empty() {
                let ((id, entry), after) = binary::decode_prefix::<(EntryId, ExportedEntry)>(rest)?;
                entries.insert(id, entry);
                rest = after;
            }
        }
        Ok(entries)
    }
}
