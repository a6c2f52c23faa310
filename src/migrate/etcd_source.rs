//! A running etcd as the source of an import: a copy of one revision, then every change after it.
//!
//! Changes are applied in order, so both stores are equal once the import has caught up. Keys with leases are skipped.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;

use super::etcd_gateway::{Etcd, EtcdChange, EtcdKey};
use super::formats::{ItemError, Pair};
use super::{BYTES_AT_ONCE, Entry, Error, KEYS_AT_ONCE};
use crate::client::{self, Client, ListOptions, WriteOptions};
use crate::types::{Key, KeyRange};
use crate::wire::{Selector, TxnDelete, TxnOp, TxnPut, TxnRequest};

/// How often the lag is measured, and the pause before a write is retried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An etcd, and its keys at one revision.
pub(crate) struct EtcdSource {
    pub(crate) etcd: Etcd,
    revision: u64,
    pub(crate) pairs: Vec<Pair>,
    /// How many keys were skipped because they have leases.
    pub(crate) leased: usize,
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
    changes: Cell<usize>,
    leased: Cell<usize>,
    /// Every change up to this revision of etcd is applied.
    applied: Cell<u64>,
}

impl EtcdSource {
    /// Reads all keys at one revision, or none if only the changes `after` a revision are wanted. `progress` gets each page's size.
    pub(crate) async fn open(etcd: Etcd, after: Option<u64>, progress: impl Fn(usize)) -> Result<Self, Error> {
        if let Some(revision) = after {
            let newest = etcd.revision().await?;
            if revision > newest {
                return Err(Error::invalid(format!(
                    "--after is {revision}, but the latest revision of etcd is {newest}"
                )));
            }
            return Ok(Self { etcd, revision, pairs: Vec::new(), leased: 0 });
        }
        let (mut pairs, mut leased, mut revision, mut last_key) = (Vec::new(), 0, 0, None::<Bytes>);
        loop {
            let page = etcd.page(last_key.as_deref(), revision).await?;
            // The first page fixes the revision of all pages.
            revision = if revision == 0 { page.revision } else { revision };
            last_key = page.keys.last().map(|entry| entry.key.clone());
            progress(page.keys.len());
            for EtcdKey { key, value, is_leased } in page.keys {
                if is_leased { leased += 1 } else { pairs.push(Pair { key, value, line: 0 }) }
            }
            if !page.more || last_key.is_none() {
                return Ok(Self { etcd, revision, pairs, leased });
            }
        }
    }

    /// Applies every change after the copy until `stop` completes, and reports the lag once a second.
    pub(crate) async fn follow(
        &self,
        client: &Client,
        prefix: &[u8],
        stop: impl Future<Output = ()>,
        report: impl Fn(FollowEvent),
    ) -> Result<FollowResult, Error> {
        let following = Replication {
            client,
            prefix,
            changes: Cell::new(0),
            leased: Cell::new(0),
            applied: Cell::new(self.revision),
        };
        tokio::select! {
            ended = following.run(&self.etcd, &report) => ended?,
            ended = following.measure_lag(&self.etcd, &report) => ended?,
            () = stop => {}
        }
        Ok(FollowResult {
            revision: following.applied.get(),
            changes: following.changes.get(),
            leased: following.leased.get(),
        })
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
    async fn run(&self, etcd: &Etcd, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        let mut changes = etcd.changes(self.applied.get());
        loop {
            let batch = match changes.next().await {
                // etcd may be restarting.
                Err(client::Error::Unavailable { .. }) => continue,
                batch => batch?,
            };
            let hint = |error: Error| error.with(&format!("resume with --follow --after {}", self.applied.get()));
            // Reported first, so that an interruption can't leave a deletion unreported.
            self.leased.set(self.leased.get() + changes.newly_leased.len());
            for key in changes.newly_leased.drain(..) {
                report(FollowEvent::Leased([self.prefix, &key].concat().into()));
            }
            self.apply(batch).await.map_err(hint)?;
            self.applied.set(changes.given);
        }
    }

    async fn measure_lag(&self, etcd: &Etcd, report: impl Fn(FollowEvent)) -> Result<(), Error> {
        loop {
            // Read before the request: the watch can pass the revision in a response that is still on its way.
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
                Err(error @ client::Error::Unavailable { .. }) => report(FollowEvent::Unreachable(error)),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies changes in few transactions. Only the last change of each key is written.
    async fn apply(&self, changes: Vec<EtcdChange>) -> Result<(), Error> {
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
        let (mut ops, mut bytes) = (Vec::new(), 0);
        for (key, value) in last {
            bytes += key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len);
            let key = key.as_bytes().clone();
            ops.push(match value {
                Some(value) => TxnOp::Put(TxnPut { key, value, lease: 0 }),
                None => TxnOp::Delete(TxnDelete { selector: Selector::Key(key) }),
            });
            if ops.len() >= KEYS_AT_ONCE || bytes >= BYTES_AT_ONCE {
                self.write(std::mem::take(&mut ops)).await?;
                bytes = 0;
            }
        }
        if ops.is_empty() { Ok(()) } else { self.write(ops).await }
    }

    async fn write(&self, success: Vec<TxnOp>) -> Result<(), Error> {
        let request = TxnRequest { compare: Vec::new(), success, failure: Vec::new() };
        loop {
            match self.client.txn(&request, WriteOptions::default()).await {
                // A retry is idempotent, because no other client writes these keys.
                Err(client::Error::Unavailable { .. } | client::Error::OutcomeUnknown { .. }) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                done => return Ok(done.map(drop)?),
            }
        }
    }
}
