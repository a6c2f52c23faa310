//! Migrates an etcd into the data directory of a new cluster, with its revisions, versions, leases, users and roles.
//!
//! The state is built offline, so no running cluster is changed, and an interrupted migration leaves nothing that a
//! node would serve. `snapshot` reads a file, and `running` follows a running etcd until the cut-over.

mod running;
mod snapshot;
mod spool;
mod users;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use running::{LiveMigration, MigrationEvent};
pub(crate) use snapshot::SnapshotInput;

use super::formats::excerpt;
use super::{Error, IMPORT_VALUE_BYTES_MAX};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::node::{ClusterBuilder, NewCluster};
use crate::state::Change;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{Key, LeaseId, Member, Revision};

/// The TTL of a lease that expired in etcd while its keys were copied. Those keys are deleted soon after the node
/// starts.
const EXPIRED_LEASE_TTL_MS: u64 = 1_000;

/// The result of a migration.
pub(crate) struct Migrated {
    pub(crate) cluster: NewCluster,
    pub(crate) leases: usize,
    pub(crate) users: users::UserCounts,
    /// What was left out or changed.
    pub(crate) warnings: Vec<String>,
}

/// etcd's leases and authentication store.
#[derive(Default)]
struct Metadata {
    /// The granted TTL of each lease, in seconds.
    leases: BTreeMap<i64, i64>,
    auth: users::EtcdAuth,
}

/// Turns etcd's changes, in revision order, into the state of a new cluster.
pub(crate) struct Migration {
    builder: ClusterBuilder,
    member: Member,
    with_users: bool,
    /// The revisions to skip after etcd's last one.
    bump: Option<u64>,
    /// The revision whose changes are being collected.
    revision: Revision,
    changes: BTreeMap<Key, Change>,
    /// The keys that have a lease.
    leased: BTreeMap<Key, i64>,
    /// The keys that exist in etcd but are over a limit, with the reason. A later change may resolve that.
    oversized: BTreeMap<Bytes, String>,
}

fn valid_revision(revision: i64) -> Result<Revision, Error> {
    let valid = u64::try_from(revision).ok().filter(|revision| (1..=JSON_INTEGER_MAX).contains(revision));
    let invalid = || Error::invalid(format!("etcd has the revision {revision}; revisions are 1 to {JSON_INTEGER_MAX}"));
    valid.map(Revision::new).ok_or_else(invalid)
}

impl Migration {
    /// `member` is the first member of the new cluster.
    pub(crate) fn new(builder: ClusterBuilder, member: Member, with_users: bool, bump: Option<u64>) -> Self {
        let (changes, leased, oversized) = Default::default();
        Self { builder, member, with_users, bump, revision: Revision::ZERO, changes, leased, oversized }
    }

    /// Adds one change. Its revision must not be below that of the previous one.
    fn add(&mut self, kv: KeyValue, is_delete: bool) -> Result<(), Error> {
        let revision = valid_revision(kv.mod_revision)?;
        if revision != self.revision {
            self.end_revision()?;
            self.revision = revision;
        }
        self.oversized.remove(&kv.key);
        let (key, len) = (Key::new(kv.key.clone()), kv.value.len());
        let reason = match &key {
            Err(error) => Some(error.to_string()),
            Ok(_) if len > IMPORT_VALUE_BYTES_MAX => {
                Some(format!("the value has {len} bytes; the limit is {IMPORT_VALUE_BYTES_MAX}"))
            }
            Ok(_) => None,
        };
        let is_put = !is_delete && reason.is_none();
        self.oversized.extend(reason.filter(|_| !is_delete).map(|reason| (kv.key.clone(), reason)));
        let Ok(key) = key else { return Ok(()) };
        if is_put && kv.lease != 0 {
            self.leased.insert(key.clone(), kv.lease);
        } else {
            self.leased.remove(&key);
        }
        let change = if is_put {
            let (version, lease) = (kv.version.cast_unsigned(), LeaseId::new(kv.lease.cast_unsigned()));
            Change::Put { create_revision: valid_revision(kv.create_revision)?, version, lease, value: kv.value }
        } else {
            Change::Delete
        };
        self.changes.insert(key, change);
        Ok(())
    }

    fn end_revision(&mut self) -> Result<(), Error> {
        if !self.changes.is_empty() {
            self.builder.add_revision(self.revision, std::mem::take(&mut self.changes))?;
        }
        Ok(())
    }

    /// Completes the changes so far. Fails if etcd now has a key that can't be migrated.
    fn commit(&mut self) -> Result<(), Error> {
        self.end_revision()?;
        let Some((key, reason)) = self.oversized.first_key_value() else { return Ok(()) };
        Err(Error::invalid(format!(
            "keys that can't be migrated ({}): '{}': {reason}; delete them in etcd, and start again",
            self.oversized.len(),
            excerpt(key)
        )))
    }

    /// Adds leases and users, and creates the cluster at etcd's last revision. With `all_leases`, leases without keys
    /// are added, too.
    async fn finish(mut self, last: i64, metadata: Metadata, all_leases: bool) -> Result<Migrated, Error> {
        self.commit()?;
        let mut leases: BTreeMap<i64, Vec<Key>> =
            metadata.leases.keys().filter(|_| all_leases).map(|id| (*id, Vec::new())).collect();
        for (key, id) in self.leased {
            leases.entry(id).or_default().push(key);
        }
        for (id, keys) in &leases {
            let seconds = metadata.leases.get(id).and_then(|ttl| u64::try_from(*ttl).ok()).unwrap_or(0);
            let ttl_ms = seconds.saturating_mul(1_000).max(EXPIRED_LEASE_TTL_MS);
            self.builder.add_lease(LeaseId::new(id.cast_unsigned()), ttl_ms, keys)?;
        }
        let mut warnings = Vec::new();
        let users = metadata.auth.add_to(&mut self.builder, &mut warnings)?;
        let cluster = self.builder.finish(valid_revision(last)?, self.bump.unwrap_or(0), self.member).await?;
        Ok(Migrated { cluster, leases: leases.len(), users, warnings })
    }
}
