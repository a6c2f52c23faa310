//! Migrates an etcd into the data directory of a new cluster, with its revisions, versions, leases, users and roles.
//!
//! The state is built offline, so no running cluster is changed, and an interrupted migration leaves nothing that a
//! node would serve. `snapshot` reads a file, and `running` follows a running etcd until the cut-over. `directory`
//! reads the data directory of a stopped member.

mod conversion;
mod directory;
mod restored;
mod running;
mod snapshot;
mod users;
mod wal;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use conversion::{convert_snapshot, needs_conversion};
pub(crate) use directory::{EtcdDirectory, StoppedMember};
pub(crate) use running::{LiveMigration, MigrationEvent};
pub(crate) use snapshot::SnapshotInput;

use super::Error;
use super::formats::excerpt;
use crate::etcd_proto::mvccpb::KeyValue;
use crate::node::{ClusterBuilder, NewCluster};
use crate::state::Change;
use crate::types::limits::{ETCD_REQUEST_BYTES_DEFAULT, JSON_INTEGER_MAX, REQUEST_BYTES_CEILING};
use crate::types::{Key, LeaseId, Member, Revision};

/// The TTL of a lease that expired in etcd while its keys were copied. Those keys are deleted soon after the node
/// starts.
const EXPIRED_LEASE_TTL_MS: u64 = 1_000;

/// The most that a put adds to its key and value.
const PUT_OVERHEAD_BYTES: usize = 32;

/// The result of a migration.
pub(crate) struct Migrated {
    pub(crate) cluster: NewCluster,
    pub(crate) leases: usize,
    pub(crate) users: users::UserCounts,
    /// What is left out, changes, or is refused afterwards.
    pub(crate) warnings: Vec<String>,
    /// Why the migration would fail. Only a check returns any.
    pub(crate) blockers: Vec<String>,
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
    /// The value sizes of the keys that are migrated, but too large to be written again with the default limits.
    large: BTreeMap<Bytes, usize>,
    is_check: bool,
}

fn valid_revision(revision: i64) -> Result<Revision, Error> {
    let valid = u64::try_from(revision).ok().filter(|revision| (1..=JSON_INTEGER_MAX).contains(revision));
    let invalid = || Error::invalid(format!("etcd has the revision {revision}; revisions are 1 to {JSON_INTEGER_MAX}"));
    valid.map(Revision::new).ok_or_else(invalid)
}

impl Migration {
    /// `member` is the first member of the new cluster.
    pub(crate) fn new(builder: ClusterBuilder, member: Member, with_users: bool, bump: Option<u64>) -> Self {
        Self {
            builder,
            member,
            with_users,
            bump,
            revision: Revision::ZERO,
            changes: Default::default(),
            leased: Default::default(),
            oversized: Default::default(),
            large: Default::default(),
            is_check: false,
        }
    }

    /// Makes this a check: it stores no keys or leases, and lists the blockers instead of failing at the first.
    pub(crate) fn only_check(self) -> Self {
        Self { is_check: true, ..self }
    }

    /// Adds one change. Its revision must not be below that of the previous one.
    fn add(&mut self, kv: KeyValue, is_delete: bool) -> Result<(), Error> {
        let revision = valid_revision(kv.mod_revision)?;
        if revision != self.revision {
            self.end_revision()?;
            self.revision = revision;
        }
        self.oversized.remove(&kv.key);
        let key = Key::new(kv.key.clone());
        let len = kv.value.len();
        let reason = match &key {
            Err(error) => Some(error.to_string()),
            Ok(_) if len > REQUEST_BYTES_CEILING => {
                Some(format!("the value has {len} bytes; the limit is {REQUEST_BYTES_CEILING}"))
            }
            Ok(_) => None,
        };
        let is_put = !is_delete && reason.is_none();
        self.oversized.extend(reason.filter(|_| !is_delete).map(|reason| (kv.key.clone(), reason)));
        self.large.remove(&kv.key);
        if is_put && kv.key.len() + len + PUT_OVERHEAD_BYTES > ETCD_REQUEST_BYTES_DEFAULT {
            // A copy, because the key shares its buffer with the value.
            self.large.insert(Bytes::copy_from_slice(&kv.key), len);
        }
        let Ok(key) = key else { return Ok(()) };
        if is_put && kv.lease != 0 {
            self.leased.insert(key.clone(), kv.lease);
        } else {
            self.leased.remove(&key);
        }
        let change = if is_put {
            let version = kv.version.cast_unsigned();
            let lease = LeaseId::new(kv.lease.cast_unsigned());
            Change::Put { create_revision: valid_revision(kv.create_revision)?, version, lease, value: kv.value }
        } else {
            Change::Delete
        };
        if !self.is_check {
            self.changes.insert(key, change);
        }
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
        let Some((key, reason)) = self.oversized.first_key_value().filter(|_| !self.is_check) else { return Ok(()) };
        Err(Error::invalid(format!(
            "keys that can't be migrated ({}): '{}': {reason}; delete them in etcd, and start again. 'quorate migrate \
             --check' lists all of them",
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
        for (id, keys) in leases.iter().filter(|_| !self.is_check) {
            let seconds = metadata.leases.get(id).and_then(|ttl| u64::try_from(*ttl).ok()).unwrap_or(0);
            let ttl_ms = seconds.saturating_mul(1_000).max(EXPIRED_LEASE_TTL_MS);
            self.builder.add_lease(LeaseId::new(id.cast_unsigned()), ttl_ms, keys)?;
        }
        let mut warnings: Vec<String> = self.large.iter().map(|(key, len)| large_value(key, *len)).collect();
        let blocker = |(key, reason): (&Bytes, &String)| {
            format!("the key '{}' can't be migrated: {reason}; delete it in etcd", excerpt(key))
        };
        let mut blockers: Vec<String> = self.oversized.iter().map(blocker).collect();
        let users = metadata.auth.add_to(&mut self.builder, &mut warnings, &mut blockers)?;
        if !self.is_check && !blockers.is_empty() {
            return Err(Error::invalid(blockers.join("; ")));
        }
        let general = [
            (!self.with_users, "users and roles are left out, and authentication is disabled"),
            (!all_leases, "keys outside --source-prefix are left out, and so are leases without a migrated key"),
            (!leases.is_empty(), "every lease starts again with its full TTL"),
            (true, "history before etcd's last revision is compacted, so clients that watch from there list again"),
            (true, "the cluster id and the member ids change; alarms and keys of the v2 API are not migrated"),
        ];
        warnings.extend(general.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()));
        let cluster = self.builder.finish(valid_revision(last)?, self.bump.unwrap_or(0), self.member).await?;
        Ok(Migrated { cluster, leases: leases.len(), users, warnings, blockers })
    }
}

fn large_value(key: &[u8], len: usize) -> String {
    format!(
        "the key '{}' has a value of {len} bytes: it is migrated, but a write of that size is refused by default; keep \
         etcd's --max-request-bytes in etcd mode, or raise --etcd-request-bytes-max",
        excerpt(key)
    )
}
