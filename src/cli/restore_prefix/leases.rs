//! Leases of the keys that `restore --prefix` writes.
//!
//! Each archived lease becomes a new lease with the same TTL, so its keys still expire. Lock claims are not restored: their holders
//! are gone, and their fencing tokens belong to the past.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::client::{self, Client, WriteOptions};
use crate::state::{Record, StateView};
use crate::storage;
use crate::types::LeaseId;
use crate::wire::{Code, TxnReply, TxnRequest};

/// How many leases are granted at a time.
const GRANTS_AT_ONCE: usize = 32;

/// The least TTL in seconds, for each attempt: a short lease may expire before the transaction arrives.
const LEAST_TTLS: [u64; 3] = [1, 10, 120];

/// The keys to restore.
pub(super) struct Subtree {
    pub(super) records: Vec<Record>,
    /// The TTLs of their archived leases, in seconds.
    ttls: BTreeMap<LeaseId, u64>,
    skipped_claims: usize,
}

impl Subtree {
    pub(super) fn new(view: &StateView, archived: &[Record]) -> Result<Self, storage::Error> {
        let mut subtree = Self { records: Vec::new(), ttls: BTreeMap::new(), skipped_claims: 0 };
        for record in archived {
            let id = record.meta.lease;
            if id != LeaseId::ZERO
                && let Some(lease) = view.lease(id)?
            {
                if record.key.as_bytes().ends_with(format!("/{:x}", id.get()).as_bytes()) {
                    subtree.skipped_claims += 1;
                    continue;
                }
                subtree.ttls.insert(id, lease.ttl_ms.div_ceil(1_000));
            }
            subtree.records.push(record.clone());
        }
        Ok(subtree)
    }

    pub(super) fn note_skipped_claims(&self) {
        if self.skipped_claims > 0 {
            note(&format!("lock and election claims are not restored; {} were skipped", self.skipped_claims));
        }
    }

    /// Grants the leases, and sends the transaction that `transaction` builds from the records with their new leases. Unused leases
    /// expire.
    pub(super) async fn write(
        &self,
        client: &Client,
        transaction: impl Fn(Vec<Record>) -> TxnRequest,
    ) -> Result<TxnReply, Failure> {
        for least_ttl in LEAST_TTLS {
            let grants: Vec<_> = self.ttls.iter().map(|(id, ttl)| grant(client, *id, least_ttl.max(*ttl))).collect();
            let granted: BTreeMap<LeaseId, LeaseId> =
                stream::iter(grants).buffer_unordered(GRANTS_AT_ONCE).try_collect().await?;
            let mut records = self.records.clone();
            for record in &mut records {
                record.meta.lease = granted.get(&record.meta.lease).copied().unwrap_or_default();
            }
            match client.txn(&transaction(records), WriteOptions::default()).await {
                Err(client::Error::Refused(problem)) if problem.code == Code::LeaseNotFound => {}
                answer => return Ok(answer?.value),
            }
        }
        Err(Failure::unavailable(
            "the new leases expired before the keys were written; nothing was changed. Run it again",
        ))
    }
}

/// Returns the archived lease's id with the new one.
async fn grant(client: &Client, archived: LeaseId, ttl_seconds: u64) -> Result<(LeaseId, LeaseId), client::Error> {
    Ok((archived, LeaseId::new(client.grant_lease(ttl_seconds).await?.value.id)))
}
