//! A running etcd as the source of an import: a copy of one revision, then every change after it.
//!
//! Changes are applied in order, so both stores are equal once the import has caught up. Keys with leases are skipped.
//! etcd is read through gRPC, or through its JSON gateway if a proxy passes only that.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;

use super::etcd_gateway::{Etcd, EtcdChange, EtcdChanges, EtcdKey};
use super::formats::{ItemError, Pair};
use super::import::Importer;
use super::live::{Connection, Pager, SourceError, SourceOptions, Tracker, is_delete, retry_while_unavailable};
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
    transport: Transport,
    /// Only keys with this prefix are read.
    prefix: Bytes,
    /// Only with gRPC: returns the changes after the copy.
    tracker: Option<Tracker>,
    revision: u64,
    pub(crate) pairs: Vec<Pair>,
    /// How many keys were skipped because they have leases.
    pub(crate) leased: usize,
}

enum Transport {
    Grpc(Connection),
    Gateway(Etcd),
}

/// The changes after the copy.
enum Changes<'a> {
    Grpc(&'a mut Tracker),
    Gateway(Box<EtcdChanges>),
}

/// The next changes of keys without leases.
#[derive(Default)]
struct ChangeBatch {
    changes: Vec<EtcdChange>,
    /// The keys that are deleted only because they got a lease.
    newly_leased: Vec<Bytes>,
    /// The revision of etcd that these changes complete, if any.
    revision: Option<u64>,
}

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

impl Transport {
    async fn open(options: SourceOptions) -> Result<Self, Error> {
        let grpc = match Connection::open(options.clone()).await {
            Ok(connection) => return Ok(Self::Grpc(connection)),
            Err(error @ SourceError::Certificate(_)) => return Err(error.into()),
            Err(error) if error.is_from_etcd() && !matches!(error, SourceError::Unavailable(_)) => {
                return Err(error.into());
            }
            Err(error) => error,
        };
        let gateway = async {
            let etcd = Etcd::open(&options.url, options.tls, options.user).await?;
            etcd.revision().await.map(|_| Self::Gateway(etcd))
        };
        gateway.await.map_err(|error| Error::from(error).with(&format!("gRPC failed, too: {grpc}")))
    }

    async fn revision(&self) -> Result<u64, Error> {
        match self {
            Self::Grpc(connection) => Ok(connection.revision().await?.cast_unsigned()),
            Self::Gateway(etcd) => Ok(etcd.revision().await?),
        }
    }
}

impl Changes<'_> {
    async fn next(&mut self) -> Result<ChangeBatch, Error> {
        let tracker = match self {
            Self::Grpc(tracker) => tracker,
            Self::Gateway(watch) => {
                let changes = watch.next().await?;
                let newly_leased = std::mem::take(&mut watch.newly_leased);
                return Ok(ChangeBatch { changes, newly_leased, revision: Some(watch.given) });
            }
        };
        let mut batch = ChangeBatch::default();
        for event in tracker.next().await? {
            let is_delete = is_delete(&event);
            let previous_lease = event.prev_kv.map(|kv| kv.lease);
            let kv = event.kv.unwrap_or_default();
            match (is_delete, kv.lease, previous_lease) {
                (true, _, None | Some(0)) => batch.changes.push(EtcdChange::Delete(kv.key)),
                (false, 0, _) => batch.changes.push(EtcdChange::Put(kv.key, kv.value)),
                (false, _, Some(0)) => {
                    batch.newly_leased.push(kv.key.clone());
                    batch.changes.push(EtcdChange::Delete(kv.key));
                }
                (_, _, _) => {}
            }
        }
        Ok(ChangeBatch { revision: tracker.revision().map(i64::cast_unsigned), ..batch })
    }
}

impl EtcdSource {
    /// Reads all keys at one revision, or none if only the changes `after` a revision are wanted. `progress` gets each page's size.
    pub(crate) async fn open(
        options: SourceOptions,
        after: Option<u64>,
        progress: impl Fn(usize),
    ) -> Result<Self, Error> {
        let prefix = options.prefix.clone();
        let transport = Transport::open(options).await?;
        if let Some(revision) = after {
            let newest = transport.revision().await?;
            if revision > newest {
                return Err(Error::invalid(format!(
                    "--after is {revision}, but the latest revision of etcd is {newest}"
                )));
            }
        }
        let mut tracker = None;
        let mut revision = after.unwrap_or(0);
        let mut keys = BTreeMap::new();
        match &transport {
            Transport::Grpc(connection) => {
                // Revision 1 of etcd has no changes.
                let start = after.map(|after| after.max(1).cast_signed());
                let tracker = tracker.insert(Tracker::open(connection.clone(), start).await?);
                if after.is_none() {
                    revision = copy(tracker, &mut keys, progress).await?;
                }
            }
            Transport::Gateway(etcd) if after.is_none() => {
                revision = copy_through_gateway(etcd, &prefix, &mut keys, progress).await?;
            }
            Transport::Gateway(_) => {}
        }
        let leased = keys.values().filter(|value| value.is_none()).count();
        let pairs = keys.into_iter().filter_map(|(key, value)| Some(Pair { key, value: value?, line: 0 })).collect();
        Ok(Self { transport, prefix, tracker, revision, pairs, leased })
    }

    /// Whether etcd is read through its JSON gateway.
    pub(crate) fn uses_gateway(&self) -> bool {
        matches!(self.transport, Transport::Gateway(_))
    }

    /// The latest revision of etcd.
    pub(crate) async fn newest(&self) -> Result<u64, Error> {
        self.transport.revision().await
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
            source_prefix: &self.prefix,
            include_leased: importer.include_leased,
            changes: Cell::new(0),
            leased: Cell::new(0),
            applied: Cell::new(self.revision),
        };
        let changes = match (&self.transport, &mut self.tracker) {
            (Transport::Gateway(etcd), _) => Changes::Gateway(Box::new(etcd.changes(self.revision))),
            (Transport::Grpc(_), tracker) => Changes::Grpc(tracker.as_mut().expect("a gRPC source has a tracker")),
        };
        tokio::select! {
            ended = following.run(changes, &report) => ended?,
            ended = following.measure_lag(&self.transport, &report) => ended?,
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

/// Like [`copy`], but fails if etcd compacts the revision meanwhile.
async fn copy_through_gateway(
    etcd: &Etcd,
    prefix: &Bytes,
    keys: &mut Values,
    progress: impl Fn(usize),
) -> Result<u64, Error> {
    let range = KeyRange::prefix(prefix.clone()).map_err(|error| Error::invalid(error.to_string()))?;
    let mut pager = Pager::new(&range);
    let mut revision = 0;
    while pager.cursor().is_some() {
        let (start, end) = pager.next_range();
        let (page, count) = etcd.page_in(&start, &end, revision).await?;
        // The first page fixes the revision of all pages.
        revision = if revision == 0 { page.revision } else { revision };
        progress(page.keys.len());
        pager.advance(&page.keys.iter().map(|entry| &entry.key[..]).collect::<Vec<_>>(), page.more, count);
        keys.extend(
            page.keys.into_iter().map(|EtcdKey { key, value, is_leased }| (key, (!is_leased).then_some(value))),
        );
    }
    Ok(revision)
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
    async fn run(&self, mut source: Changes<'_>, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        loop {
            let ChangeBatch { mut changes, mut newly_leased, revision } = match source.next().await {
                // etcd may be restarting.
                Err(Error::Client(client::Error::Unavailable { .. })) => continue,
                batch => batch?,
            };
            changes.retain(|(EtcdChange::Put(key, _) | EtcdChange::Delete(key))| key.starts_with(self.source_prefix));
            newly_leased.retain(|key| key.starts_with(self.source_prefix));
            let hint = |error: Error| error.with(&format!("resume with --follow --after {}", self.applied.get()));
            // Report these keys before deleting them, so that an interruption can't leave a deletion unreported.
            self.leased.set(self.leased.get() + newly_leased.len());
            for key in newly_leased {
                report(FollowEvent::Leased([self.prefix, &key].concat().into()));
            }
            self.apply(changes, &report).await.map_err(hint)?;
            self.applied.set(revision.unwrap_or(self.applied.get()));
        }
    }

    async fn measure_lag(&self, etcd: &Transport, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        loop {
            // Read `applied` first. Read later, it could exceed the response's revision, as if etcd had gone back.
            let applied = self.applied.get();
            match etcd.revision().await {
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
    async fn apply(&self, changes: Vec<EtcdChange>, report: &impl Fn(FollowEvent)) -> Result<(), Error> {
        self.changes.set(self.changes.get() + changes.len());
        let mut last: BTreeMap<Key, Option<Bytes>> = BTreeMap::new();
        for change in changes {
            let (key, value) = match change {
                EtcdChange::Put(key, value) => (key, Some(value)),
                EtcdChange::Delete(key) => (key, None),
            };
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
