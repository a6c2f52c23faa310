//! Collects the leases, users and roles from a snapshot's internal records, without loading a state.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::state::access::users;
use crate::state::internal::internal_keys::LEASE;
use crate::state::{Change, Lease, Users, VersionedRecord};
use crate::storage::Error;
use crate::types::LeaseId;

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
