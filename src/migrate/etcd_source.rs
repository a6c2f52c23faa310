//! A running etcd as the source of an import: a copy of one revision, then every change after it.
//!
//! Changes are applied in order, so both stores are equal once the import has caught up. Keys with leases are skipped.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;

use super::formats::{ItemError, Pair};
use super::import::Importer;
use super::live::{Connection, SourceError, SourceOptions, Tracker, is_delete, retry_while_unavailable};
use super::{BYTES_AT_ONCE, Entry, Error, KEYS_AT_ONCE};
use crate::client::{self, Client, ListOptions, WriteOptions};
use crate::types::{Key, KeyRange};
use crate::wire::{
    Compare, CompareOperator, CompareTarget, Selector, TxnDelete, TxnGet, TxnOp, TxnOpReply, TxnPut, TxnReply,
    TxnRequest,
};

/// How often the lag is measured, and the pause before a write is retried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An etcd, and its keys at one revision.
pub(crate) struct EtcdSource {
    connection: Connection,
    /// Returns the changes after the copy.
    tracker: Tracker,
    revision: u64,
    pub(crate) pairs: Vec<Pair>,
    /// How many keys were skipped because they have leases.
    pub(crate) leased: usize,
}

/// A key, and its new value or `None` for a delete.
type Change = (Bytes, Option<Bytes>);

/// The progress of following an etcd.
pub(crate) enum FollowEvent {
    /// The cluster has caught up with this revision. Repeated at every measurement.
    CaughtUp(u64),
    /// The cluster lags by this many revisions.
    Lagging(u64),
    /// etcd does not respond.
    Unreachable(client::Error),
    /// This key got a lease in etcd, so it is deleted here like any key that an import skips.
    Leased(Bytes),
    /// This key is on a lease in the cluster, so its change in etcd is not applied.
    LiveLease(Bytes),
}

/// The result of following an etcd.
pub(crate) struct FollowResult {
    /// Every change up to this revision of etcd is applied.
    pub(crate) revision: u64,
    pub(crate) changes: usize,
    /// How many of the changes deleted a key because it got a lease.
    pub(crate) leased: usize,
}

/// Applies the changes of an etcd to the cluster.
struct Replication<'a> {
    client: &'a Client,
    prefix: &'a [u8],
    source_prefix: &'a [u8],
    include_leased: bool,
    changes: Cell<usize>,
    leased: Cell<usize>,
    /// Every change up to this revision of etcd is applied.
    applied: Cell<u64>,
}

impl EtcdSource {
    /// Reads all keys at one revision, or none if only the changes `after` a revision are wanted. `progress` gets each page's size.
    pub(crate) async fn open(
        options: SourceOptions,
        after: Option<u64>,
        progress: impl Fn(usize),
    ) -> Result<Self, Error> {
        let connection = Connection::open(options).await?;
        if let Some(revision) = after {
            let newest = connection.revision().await?.cast_unsigned();
            if revision > newest {
                return Err(Error::invalid(format!(
                    "--after is {revision}, but the latest revision of etcd is {newest}"
                )));
            }
        }
        // Revision 1 of etcd has no changes.
        let mut tracker = Tracker::open(connection.clone(), after.map(|after| after.max(1).cast_signed())).await?;
        let mut keys = BTreeMap::new();
        let revision = match after {
            Some(revision) => revision,
            None => copy(&mut tracker, &mut keys, progress).await?,
        };
        let leased = keys.values().filter(|value| value.is_none()).count();
        let pairs = keys.into_iter().filter_map(|(key, value)| Some(Pair { key, value: value?, line: 0 })).collect();
        Ok(Self { connection, tracker, revision, pairs, leased })
    }

    /// The latest revision of etcd.
    pub(crate) async fn newest(&self) -> Result<u64, Error> {
        Ok(self.connection.revision().await?.cast_unsigned())
    }

    /// Applies every change after the copy until `stop` completes, and reports the lag once a second.
    pub(crate) async fn follow(
        &mut self,
        client: &Client,
        importer: &Importer<'_>,
        stop: impl Future<Output = ()>,
        report: impl Fn(FollowEvent),
    ) -> Result<FollowResult, Error> {
        let following = Replication {
            client,
            prefix: importer.prefix,
            source_prefix: self.connection.prefix(),
            include_leased: importer.include_leased,
            changes: Cell::new(0),
            leased: Cell::new(0),
            applied: Cell::new(self.revision),
        };
        tokio::select! {
            ended = following.run(&mut self.tracker, &report) => ended?,
            ended = following.measure_lag(&self.connection, &report) => ended?,
            () = stop => {}
        }
        Ok(FollowResult {
            revision: following.applied.get(),
            changes: following.changes.get(),
            leased: following.leased.get(),
        })
    }
}

/// The values of etcd's keys; `None` for a key with a lease.
type Values = BTreeMap<Bytes, Option<Bytes>>;

/// Reads all keys, and returns their revision.
async fn copy(tracker: &mut Tracker, keys: &mut Values, progress: impl Fn(usize)) -> Result<u64, Error> {
    let newest = tracker.newest();
    loop {
        let events = retry_while_unavailable(async || tracker.next().await).await?;
        progress(events.len());
        for event in events {
            let is_delete = is_delete(&event);
            let kv = event.kv.unwrap_or_default();
            if is_delete {
                keys.remove(&kv.key)
            } else {
                keys.insert(kv.key, (kv.lease == 0).then_some(kv.value))
            };
        }
        if let Some(revision) = tracker.revision().filter(|revision| *revision >= newest) {
            return Ok(revision.cast_unsigned());
        }
    }
}

/// The keys under `prefix` that the import does not have. They may have been deleted in etcd after an earlier import.
pub(crate) async fn extra_keys(client: &Client, prefix: &Bytes, ours: &[Entry]) -> Result<Vec<ItemError>, Error> {
    let range = KeyRange::prefix(prefix.clone()).map_err(|error| Error::invalid(error.to_string()))?;
    let mut listed = pin!(client.list(range, ListOptions { keys_only: true, ..ListOptions::default() }));
    let mut others = Vec::new();
    while let Some(record) = listed.next().await {
        let key = record?.key;
        if ours.binary_search_by(|(own, _)| own.as_bytes().cmp(&key)).is_err() {
            others.push(ItemError::of_key(&key, "it is not in etcd"));
        }
    }
    Ok(others)
}

impl Replication<'_> {
    async fn run(&self, tracker: &mut Tracker, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        loop {
            let events = match tracker.next().await {
                // etcd may be restarting.
                Err(SourceError::Unavailable(_)) => continue,
                events => events?,
            };
            let mut changes = Vec::new();
            for event in events {
                let is_delete = is_delete(&event);
                let previous_lease = event.prev_kv.map(|kv| kv.lease);
                let Some(kv) = event.kv.filter(|kv| kv.key.starts_with(self.source_prefix)) else { continue };
                match (is_delete, kv.lease, previous_lease) {
                    (true, _, None | Some(0)) => changes.push((kv.key, None)),
                    (false, 0, _) => changes.push((kv.key, Some(kv.value))),
                    (false, _, Some(0)) => {
                        // Report the key before deleting it, so that an interruption can't leave that unreported.
                        self.leased.set(self.leased.get() + 1);
                        report(FollowEvent::Leased([self.prefix, &kv.key].concat().into()));
                        changes.push((kv.key, None));
                    }
                    (_, _, _) => {}
                }
            }
            let hint = |error: Error| error.with(&format!("resume with --follow --after {}", self.applied.get()));
            self.apply(changes, &report).await.map_err(hint)?;
            self.applied.set(tracker.revision().map_or(self.applied.get(), i64::cast_unsigned));
        }
    }

    async fn measure_lag(&self, etcd: &Connection, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        loop {
            // Read `applied` first. Read later, it could exceed the response's revision, as if etcd had gone back.
            let applied = self.applied.get();
            match etcd.revision().await.map(i64::cast_unsigned).map_err(Error::from) {
                Ok(newest) => {
                    if newest < applied {
                        return Err(Error::invalid(format!(
                            "etcd went back from revision {applied} to {newest}, so its history was replaced; start the \
                             import again"
                        )));
                    }
                    report(match newest.saturating_sub(self.applied.get()) {
                        0 => FollowEvent::CaughtUp(newest),
                        lag => FollowEvent::Lagging(lag),
                    });
                }
                Err(Error::Client(error @ client::Error::Unavailable { .. })) => {
                    report(FollowEvent::Unreachable(error));
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies changes in few transactions. Only the last change of each key is written.
    async fn apply(&self, changes: Vec<Change>, report: &impl Fn(FollowEvent)) -> Result<(), Error> {
        self.changes.set(self.changes.get() + changes.len());
        let mut last: BTreeMap<Key, Option<Bytes>> = BTreeMap::new();
        for (key, value) in changes {
            match Key::new([self.prefix, &key].concat()) {
                Ok(key) => drop(last.insert(key, value)),
                Err(error) if value.is_some() => return Err(Error::invalid(error.to_string())),
                // An invalid key was never imported.
                Err(_) => {}
            }
        }
        let mut batch = BTreeMap::new();
        let mut bytes = 0;
        for (key, value) in last {
            bytes += key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len);
            batch.insert(key.as_bytes().clone(), value);
            if batch.len() >= KEYS_AT_ONCE || bytes >= BYTES_AT_ONCE {
                self.write(std::mem::take(&mut batch), report).await?;
                bytes = 0;
            }
        }
        self.write(batch, report).await
    }

    /// Writes the keys that have no lease here. A client that has switched over early may hold one of the others.
    async fn write(
        &self,
        mut batch: BTreeMap<Bytes, Option<Bytes>>,
        report: &impl Fn(FollowEvent),
    ) -> Result<(), Error> {
        while !batch.is_empty() {
            let mut request = TxnRequest::default();
            for (key, value) in batch.clone() {
                if !self.include_leased {
                    let target = CompareTarget::Lease(0);
                    request.compare.push(Compare { key: key.clone(), target, op: CompareOperator::Equal });
                    let selector = Selector::Key(key.clone());
                    request.failure.push(TxnOp::Get(TxnGet { selector, limit: None, keys_only: true }));
                }
                request.success.push(match value {
                    Some(value) => TxnOp::Put(TxnPut { key, value, lease: 0 }),
                    None => TxnOp::Delete(TxnDelete { selector: Selector::Key(key) }),
                });
            }
            let reply = self.commit(&request).await?;
            if reply.succeeded {
                break;
            }
            for response in reply.responses {
                let TxnOpReply::Get(found) = response else { continue };
                for record in found.items.into_iter().filter(|record| record.lease != 0) {
                    batch.remove(&record.key);
                    report(FollowEvent::LiveLease(record.key));
                }
            }
        }
        Ok(())
    }

    async fn commit(&self, request: &TxnRequest) -> Result<TxnReply, Error> {
        loop {
            match self.client.txn(request, WriteOptions::default()).await {
                // A retry is idempotent, because no other client writes these keys.
                Err(client::Error::Unavailable { .. } | client::Error::OutcomeUnknown { .. }) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                done => return Ok(done?.value),
            }
        }
    }
}
