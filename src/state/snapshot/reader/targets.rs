//! Reads backup targets, leases and users from a snapshot's internal records, without loading a state.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SnapshotReader;
use crate::state::access::users::{self, RECORD_KINDS, UserRecords};
use crate::state::internal::internal_keys::{AUTH_ENABLED, LEASE, TARGET};
use crate::state::snapshot::SnapshotError;
use crate::state::snapshot::format::{Records, SECTION_END, SECTION_INTERNAL};
use crate::state::snapshot::references::resolve;
use crate::state::{Change, Lease, Users, VersionedRecord};
use crate::storage::Error;
use crate::types::LeaseId;

impl SnapshotReader {
    /// The declarations by name. Call it before the first record. It checks each block, but not the footer.
    pub(crate) fn declared_targets(self) -> Result<BTreeMap<String, Bytes>, SnapshotError> {
        let in_header = self.meta.targets.iter();
        let mut targets: BTreeMap<_, _> = in_header.map(|(name, value)| (name.to_owned(), value.clone())).collect();
        let records = self.internal_records(&[TARGET])?.into_iter();
        targets.extend(records.map(|(key, value)| (String::from_utf8_lossy(&key[1..]).into_owned(), value)));
        Ok(targets)
    }

    /// Whether authentication is enabled. Call it before the first record.
    pub(crate) fn auth_enabled(self) -> Result<bool, SnapshotError> {
        Ok(self.internal_records(&[AUTH_ENABLED])?.values().any(|value| postcard::from_bytes(value) == Ok(true)))
    }

    /// The users, roles and tokens. Call it before the first record.
    pub(crate) fn user_records(self) -> Result<UserRecords, SnapshotError> {
        let level = self.meta.level;
        UserRecords::new(level, self.internal_records(&RECORD_KINDS)?)
            .map_err(|_| SnapshotError::damaged(0, "a user, role or token can't be decoded"))
    }

    /// The current internal records of these kinds, by their keys.
    fn internal_records(mut self, kinds: &[u8]) -> Result<BTreeMap<Bytes, Bytes>, SnapshotError> {
        let mut values = BTreeMap::new();
        loop {
            let (head, _, at_byte) = self.next_head()?;
            match head.section {
                SECTION_END => return Ok(values),
                SECTION_INTERNAL => {
                    let records = Records::new(self.records_body(&head, at_byte)?);
                    self.collect_records(kinds, records, &mut values)
                        .ok_or_else(|| SnapshotError::damaged(at_byte, "a record of this block can't be decoded"))?;
                }
                _ => self.source.fill_checked(&mut self.stored, &head, at_byte)?,
            }
        }
    }

    /// Applies a block of internal records to `values`. `None` if a record is unreadable.
    fn collect_records(
        &mut self,
        kinds: &[u8],
        mut records: Records,
        values: &mut BTreeMap<Bytes, Bytes>,
    ) -> Option<()> {
        while !records.is_at_end() {
            let shallow = records.take()?;
            let key = shallow.record.key.as_bytes();
            if !kinds.contains(&key[0]) {
                continue;
            }
            // A record shares the memory of its whole block.
            let key = Bytes::copy_from_slice(key);
            let record = match shallow.file_ref {
                Some(_) => resolve(self.values.as_mut()?, shallow).ok()?,
                None => shallow.record,
            };
            if let Change::Put { value, .. } = record.change {
                values.insert(key, Bytes::copy_from_slice(&value));
            } else {
                values.remove(&key);
            }
        }
        Some(())
    }
}

/// The newest version of each lease, user and role so far.
#[derive(Default)]
pub(crate) struct InternalTables {
    pub(crate) lease_ttls_ms: BTreeMap<LeaseId, u64>,
    auth: BTreeMap<Bytes, Bytes>,
}

impl InternalTables {
    pub(crate) fn add(&mut self, record: &VersionedRecord) -> Result<(), Error> {
        let key = record.key.as_bytes();
        let lease = key.strip_prefix(&[LEASE]).and_then(|id| id.try_into().ok());
        match (lease.map(u64::from_be_bytes).map(LeaseId::new), &record.change) {
            (Some(id), Change::Put { value, .. }) => {
                self.lease_ttls_ms.insert(id, Lease::decode(value)?.ttl_ms);
            }
            (Some(id), Change::Delete) => {
                self.lease_ttls_ms.remove(&id);
            }
            (None, Change::Put { value, .. }) => {
                if users::RECORD_KINDS.contains(&key[0]) {
                    // Copies, because a record shares the memory of its whole block.
                    self.auth.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                }
            }
            (None, Change::Delete) => {
                self.auth.remove(key);
            }
        }
        Ok(())
    }

    pub(crate) fn users(&self) -> Result<Users, Error> {
        users::from_records(&|kind| {
            let records = self.auth.iter().filter(|(key, _)| key[0] == kind);
            Ok(records.map(|(key, value)| (key.clone(), value.clone())).collect())
        })
    }
}
