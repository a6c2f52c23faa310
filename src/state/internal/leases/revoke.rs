//! Revokes and expires leases, and deletes their keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{KEYS_AT_ONCE, Lease, LeaseChanges, attached_prefix, keys_of};
use crate::state::access::authorize::Authorizer;
use crate::state::apply::txn::{TxnContext, TxnEffects, commit_effects};
use crate::state::command::cost::UNBOUNDED;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::replicated::{ApplyContext, Replicated};
use crate::state::command::{OpReply, Reply};
use crate::state::internal;
use crate::state::internal::internal_keys::InternalKey;
use crate::state::level::Level;
use crate::state::mvcc::record::Change;
use crate::types::{InternalRevision, LeaseId, Term};

/// An expiry command takes no further leases once it has deleted this many keys.
const EXPIRED_KEYS: usize = if cfg!(test) { 3 } else { 1_000 };

impl TxnContext<'_> {
    pub(in crate::state) fn revoke(&mut self, lease: LeaseId) -> Result<OpReply, TxnAbort> {
        if self.leases.find(lease)?.is_none() {
            return Err(Rejection::NoSuchLease { lease }.into());
        }
        self.count_reply_bytes(0)?;
        let (deleted, more) = self.end(lease)?;
        Ok(OpReply::Revoked { deleted, more })
    }

    /// Deletes the keys of a lease, and the lease with the last of them. Returns the number deleted, and whether more
    /// remain.
    fn end(&mut self, id: LeaseId) -> Result<(u64, bool), TxnAbort> {
        let Some(lease) = self.leases.find(id)? else { return Ok((0, false)) };
        let LeaseChanges { internal: space, internal_revision: at, part_keys, .. } = self.leases;
        let mut stored = keys_of(space, id, &lease, at, part_keys + 1)?;
        // Counting keys is much faster than reading them, which takes a page for each.
        let more = stored.len() > part_keys
            && (lease.is_ending() || internal::has_more_than(space, &attached_prefix(id), at, KEYS_AT_ONCE)?);
        if more {
            stored.truncate(part_keys);
        } else if stored.len() > part_keys {
            stored = keys_of(space, id, &lease, at, KEYS_AT_ONCE)?;
        }
        let own = self.changes.iter().filter(|(_, change)| matches!(change, Change::Put { lease, .. } if *lease == id));
        let keys: BTreeSet<Bytes> = stored.into_iter().chain(own.map(|(key, _)| key.clone())).collect();
        let mut deleted = 0;
        for key in keys {
            // Skips the keys that this transaction has already detached.
            if let Some(live) = self.find(&key)?.filter(|live| live.meta.lease == id) {
                self.remove(key, &live)?;
                deleted += 1;
            }
        }
        // A lease with remaining keys gets TTL 0, so that it accepts no new keys and no keep-alives.
        self.leases.changed.insert(id, more.then_some(Lease { ttl_ms: 0, ..lease }));
        Ok((deleted, more))
    }

    fn expire(mut self, leases: &[LeaseId], expired_at: InternalRevision) -> Result<TxnEffects, TxnAbort> {
        for lease in leases {
            if self.changes.len() >= EXPIRED_KEYS {
                break;
            }
            if !internal::changed_after(
                self.leases.internal,
                InternalKey::Lease(*lease),
                expired_at,
                self.leases.internal_revision,
            )? {
                self.end(*lease)?;
            }
        }
        self.finish(true, Vec::new())
    }
}

/// Removes expired leases, up to the limit for one command. The others stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The expired leases.
    pub leases: Vec<LeaseId>,
    /// The term in which the leader saw them expire. A later leader has restarted their TTLs.
    pub term: Term,
    /// The internal revision at which the leader saw the leases expire. A lease renewed since then is kept.
    pub turn: InternalRevision,
}

impl Replicated for Expiry {
    const KIND: u32 = 6;

    /// A state without leases has nothing to remove.
    fn needed_level(&self) -> Level {
        Level::FIRST
    }

    fn apply(&self, ApplyContext { store, applied, command, term }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        // Ignore an expiry that a deposed leader detected: it has not seen the keep-alives since its term ended.
        if self.term == term {
            let effects = TxnContext::new(store, applied).expire(&self.leases, self.turn)?;
            commit_effects(store, applied, effects, command.proposed_at)?;
        }
        Ok(Reply::Done)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        authorizer.admin_or_anonymous()
    }

    fn cost(&self) -> usize {
        UNBOUNDED
    }
}
