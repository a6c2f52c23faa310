//! Writes the batches of `restore --prefix` to the running cluster, each in one transaction.
//!
//! Each archived lease becomes one new lease with the same TTL, so its keys still expire together.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::batches::Batch;
use crate::client::{self, Client, ListOptions, WriteOptions};
use crate::recovery::error::Error;
use crate::state::{Record, is_restored};
use crate::types::{KeyRange, LeaseId};
use crate::wire::{Code, Compare, CompareOperator, CompareTarget, Listing, TxnOp, TxnPut, TxnRequest};

/// How many leases are granted concurrently.
const CONCURRENT_GRANTS: usize = 32;

/// The minimum lease TTL, in seconds, for each attempt to write a batch. It grows, because a short lease may expire
/// before the transaction arrives.
const MINIMUM_TTLS: [u64; 3] = [1, 10, 120];

/// The destination of a restore, and the leases granted there so far.
pub(super) struct Writer {
    client: Client,
    /// The new lease for each archived one.
    leases: BTreeMap<LeaseId, LeaseId>,
    /// The newest revision that this restore has written or read.
    pub(super) revision: u64,
}

impl Writer {
    pub(super) fn new(client: Client) -> Self {
        Self { client, leases: BTreeMap::new(), revision: 0 }
    }

    /// How many keys a range has now.
    pub(super) async fn count(&self, range: &KeyRange) -> Result<u64, Error> {
        let options = ListOptions { page_records: Some(1), keys_only: true, ..ListOptions::default() };
        Ok(self.client.list_page(range, None, options).await?.value.count)
    }

    /// One page of the running cluster's keys.
    pub(super) async fn page(
        &mut self,
        range: &KeyRange,
        cursor: Option<&str>,
        keys_only: bool,
    ) -> Result<Listing, Error> {
        let options = ListOptions { keys_only, ..ListOptions::default() };
        let page = self.client.list_page(range, cursor, options).await?.value;
        self.revision = self.revision.max(page.revision);
        Ok(page)
    }

    /// Removes from a batch the keys that an earlier run has restored, and reuses their leases. Returns `false` if the
    /// range has a key that the batch lacks, or that differs from it.
    pub(super) async fn skip_restored(&mut self, range: &KeyRange, batch: &mut Batch) -> Result<bool, Error> {
        let mut restored = BTreeSet::<Bytes>::new();
        let mut cursor = None::<String>;
        loop {
            let page = self.page(range, cursor.as_deref(), false).await?;
            for live in page.items {
                let found = batch.records.binary_search_by(|record| record.key.as_bytes().cmp(&live.key));
                let Some(archived) = found.ok().map(|at| &batch.records[at]) else { return Ok(false) };
                let is_leased = batch.ttls.contains_key(&archived.meta.lease);
                if !live.value.is_some_and(|value| is_restored((&archived.value, is_leased), (&value, live.lease != 0)))
                {
                    return Ok(false);
                }
                if is_leased {
                    self.leases.insert(archived.meta.lease, LeaseId::new(live.lease));
                }
                restored.insert(live.key);
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                batch.records.retain(|record| !restored.contains(record.key.as_bytes()));
                return Ok(true);
            }
        }
    }

    /// Writes a batch. The transaction fails if one of the keys exists.
    pub(super) async fn write(&mut self, batch: &Batch) -> Result<(), Error> {
        if batch.records.is_empty() {
            return Ok(());
        }
        let absent = |record: &Record| Compare {
            key: record.key.as_bytes().clone(),
            target: CompareTarget::Version(0),
            op: CompareOperator::Equal,
        };
        let base = TxnRequest { compare: batch.records.iter().map(absent).collect(), ..TxnRequest::default() };
        self.commit(batch, &base).await
    }

    /// Commits the comparisons and deletes of `base` and the puts of a batch in one transaction.
    pub(super) async fn commit(&mut self, batch: &Batch, base: &TxnRequest) -> Result<(), Error> {
        for minimum_ttl in MINIMUM_TTLS {
            self.grant_leases(batch, minimum_ttl).await?;
            match self.client.txn(&self.transaction(batch, base.clone()), WriteOptions::default()).await {
                Err(client::Error::Refused(problem)) if problem.code == Code::LeaseNotFound => {
                    self.leases.retain(|archived, _| !batch.ttls.contains_key(archived));
                }
                Err(error) => return Err(error.into()),
                Ok(reply) if reply.value.succeeded => {
                    self.revision = reply.value.revision;
                    return Ok(());
                }
                Ok(_) => return Err(Error::refused("a key with this prefix was written during the restore")),
            }
        }
        Err(Error::unavailable("the new leases expired before their keys were written"))
    }

    /// Grants a new lease for each archived lease of the batch that has none yet. An unused lease just expires.
    async fn grant_leases(&mut self, batch: &Batch, minimum_ttl: u64) -> Result<(), client::Error> {
        let missing = batch.ttls.iter().filter(|(archived, _)| !self.leases.contains_key(*archived));
        let grants: Vec<_> = missing.map(|(id, ttl)| grant(&self.client, *id, minimum_ttl.max(*ttl))).collect();
        let granted: Vec<_> = stream::iter(grants).buffer_unordered(CONCURRENT_GRANTS).try_collect().await?;
        self.leases.extend(granted);
        Ok(())
    }

    fn transaction(&self, batch: &Batch, mut request: TxnRequest) -> TxnRequest {
        let put = |record: &Record| {
            let lease = self.leases.get(&record.meta.lease).map_or(0, |lease| lease.get());
            TxnOp::Put(TxnPut { key: record.key.as_bytes().clone(), value: record.value.clone(), lease })
        };
        request.success.extend(batch.records.iter().map(put));
        request
    }
}

/// Grants a lease, and returns the archived lease's id with the new one.
async fn grant(client: &Client, archived: LeaseId, ttl_seconds: u64) -> Result<(LeaseId, LeaseId), client::Error> {
    Ok((archived, LeaseId::new(client.grant_lease(ttl_seconds).await?.value.id)))
}
