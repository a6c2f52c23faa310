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
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// An etcd, and its keys at one revision.
pub(crate) struct EtcdSource {
    pub(crate) etcd: Etcd,
    revision: u64,
    pub(crate) pairs: Vec<Pair>,
    /// How many keys were skipped because they have leases.
    pub(crate) leased: usize,
}

/// How far the cluster is behind etcd.
pub(crate) enum Lag {
    /// `is_new` if it was not caught up at the previous measurement.
    CaughtUp {
        revision: u64,
        is_new: bool,
    },
    Revisions(u64),
    /// etcd does not answer.
    Unknown(client::Error),
}

/// The result of following an etcd.
pub(crate) struct Followed {
    /// Every change up to this revision of etcd is applied.
    pub(crate) revision: u64,
    pub(crate) changes: usize,
}

/// Applies the changes of an etcd to the cluster.
struct Replication<'a> {
    client: &'a Client,
    prefix: &'a [u8],
    /// How many changes came, and up to which revision all are here.
    changes: Cell<usize>,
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
        let (mut pairs, mut leased, mut revision, mut behind) = (Vec::new(), 0, 0, None::<Bytes>);
        loop {
            let page = etcd.page(behind.as_deref(), revision).await?;
            // The first tells it, and the others are of the same.
            revision = if revision == 0 { page.revision } else { revision };
            behind = page.keys.last().map(|found| found.key.clone());
            progress(page.keys.len());
            for EtcdKey { key, value, is_leased } in page.keys {
                if is_leased { leased += 1 } else { pairs.push(Pair { key, value, line: 0 }) }
            }
            if !page.more || behind.is_none() {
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
        report: impl Fn(Lag),
    ) -> Result<Followed, Error> {
        let following = Replication { client, prefix, changes: Cell::new(0), applied: Cell::new(self.revision) };
        tokio::select! {
            ended = following.run(&self.etcd) => ended?,
            ended = following.measure_lag(&self.etcd, report) => ended?,
            () = stop => {}
        }
        Ok(Followed { revision: following.applied.get(), changes: following.changes.get() })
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
    async fn run(&self, etcd: &Etcd) -> Result<(), Error> {
        let mut changes = etcd.changes(self.applied.get());
        loop {
            let came = match changes.next().await {
                // It may be started anew: others have time.
                Err(client::Error::Unavailable { .. }) => continue,
                came => came?,
            };
            let hint = |error: Error| error.with(&format!("resume with --follow --after {}", self.applied.get()));
            self.apply(came).await.map_err(hint)?;
            self.applied.set(changes.given);
        }
    }

    async fn measure_lag(&self, etcd: &Etcd, report: impl Fn(Lag)) -> Result<(), Error> {
        let mut was_in_step = false;
        loop {
            // Looked at first: what comes meanwhile makes it no less in step.
            match etcd.revision().await {
                Ok(newest) => {
                    let applied = self.applied.get();
                    if newest < applied {
                        return Err(Error::invalid(format!(
                            "etcd went back from revision {applied} to {newest}, so its history was replaced; start the \
                             import again"
                        )));
                    }
                    let is_in_step = applied == newest;
                    report(match is_in_step {
                        true => Lag::CaughtUp { revision: applied, is_new: !was_in_step },
                        false => Lag::Revisions(newest - applied),
                    });
                    was_in_step = is_in_step;
                }
                Err(error @ client::Error::Unavailable { .. }) => report(Lag::Unknown(error)),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Brings changes into the cluster, at few revisions: of several changes of a key the last counts.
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
                // It never came here.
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
                // Done twice it comes to the same, as nobody else writes these keys.
                Err(client::Error::Unavailable { .. } | client::Error::OutcomeUnknown { .. }) => {
                    tokio::time::sleep(LOOK_INTERVAL).await;
                }
                done => return Ok(done.map(drop)?),
            }
        }
    }
}
