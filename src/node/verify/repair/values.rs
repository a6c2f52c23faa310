//! Repairs single long values, while the replica keeps serving all others.
//!
//! A copy comes from another member, or else from this member's snapshots or log. Any source will do, because the
//! record has the hash. Without a copy the value is *lost*, and the members are asked again regularly. The whole
//! replica is replaced only if a copy can't be written, or if `apply` needs a value that a majority has compacted.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::host;
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{ScrubSpeed, Verifier};
use crate::raft::{CommittedError, Roster, SnapshotHandle};
use crate::replica::corrupt_values::CorruptValues;
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{LogContent, LogEntry, StateReader, ValueCopy, WantedValue, WantedValues};
use crate::storage::ValueOwner;
use crate::types::{Key, NodeId};

/// The pause between two attempts, in each of which up to [`RETRIED_MAX`] lost values are requested again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRIED_MAX: usize = 16;

/// One attempt to repair the corrupt values of one state store.
#[derive(Clone)]
struct ValueRepair {
    verifier: Arc<Verifier>,
    reader: StateReader,
    values: CorruptValues,
    /// The members that have not failed to answer during this attempt.
    members: BTreeSet<NodeId>,
}

/// Whether these members can go on alone, with the witness if there is one.
fn is_quorum(roster: &Roster, members: &BTreeSet<NodeId>) -> bool {
    let counts = |id: &&NodeId| members.contains(id) || !roster.members.contains_key(id);
    let has_most_of = |voters: &BTreeSet<NodeId>| 2 * voters.iter().filter(counts).count() > voters.len();
    !members.is_empty() && has_most_of(&roster.voters) && roster.leaving_voters.iter().all(has_most_of)
}

impl Verifier {
    pub(in crate::node::verify) async fn repair_values(self: Arc<Self>) {
        let mut retried = 0;
        loop {
            let values = self.raft.integrity().corrupt_values();
            let _ = tokio::time::timeout(RETRY_PAUSE, values.wait_for_report()).await;
            let pending = values.pending();
            let lost: Vec<_> = values.lost().owners().collect();
            if pending.is_empty() && lost.is_empty() {
                self.state().value_write_error = None;
                continue;
            }
            retried = (retried + RETRIED_MAX) % lost.len().max(1);
            let lost: Vec<_> = lost.iter().cycle().skip(retried).take(RETRIED_MAX.min(lost.len())).copied().collect();
            let reader = StateReader::clone(&self.raft.reader());
            let members = self.others().into_iter().collect();
            let repaired = self.metrics.repaired_values.get();
            let repair = ValueRepair { verifier: Arc::clone(&self), reader, values, members };
            let result = Box::pin(repair.run(pending, lost)).await;
            if self.metrics.repaired_values.get() > repaired && self.state().progress.is_none() {
                // A bad sector also affects its neighbours, and the files that link it.
                self.request_scrub(ScrubSpeed::Full);
            }
            if let Err(error) = result {
                tracing::warn!(%error, "can't repair a value; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Answers [`Request::Value`].
    pub(in crate::node::verify) async fn copy_value(&self, key: Key, owner: ValueOwner) -> io::Result<Response> {
        let reader = self.raft.reader();
        Ok(match host::blocking(move || reader.copy_value(&key, owner)).await?.map_err(io::Error::other)? {
            ValueCopy::Intact(value) => Response::Value(Some(value)),
            ValueCopy::Removed => Response::Value(None),
            ValueCopy::NotApplied => Response::Unavailable,
        })
    }
}

impl ValueRepair {
    async fn run(mut self, pending: Vec<ValueOwner>, lost: Vec<ValueOwner>) -> io::Result<()> {
        let mut missing = Vec::new();
        let mut awaited = None;
        let pending = self.check(pending).await?;
        let lost = self.check(lost).await?;
        for (wanted, is_new) in
            pending.into_iter().map(|one| (one, true)).chain(lost.into_iter().map(|one| (one, false)))
        {
            // `apply` must not wait for thousands of other values.
            if let Some(owner) = self.values.awaited().filter(|owner| awaited.replace(*owner) != Some(*owner))
                && owner != wanted.owner()
                && let Some(first) = self.check(vec![owner]).await?.pop()
            {
                self.fetch(first).await?;
            }
            missing.extend(self.fetch(wanted).await?.filter(|_| is_new));
        }
        for wanted in search_locally(&self, missing).await? {
            if self.values.mark_lost(wanted.owner()) {
                let key = wanted.key();
                let revision = wanted.revision();
                tracing::error!(%key, %revision, "no reachable member has an intact copy of a corrupt value");
            }
        }
        host::blocking(move || self.values.save()).await?
    }

    /// Reads values again, and returns those that are still corrupt.
    async fn check(&self, owners: Vec<ValueOwner>) -> io::Result<Vec<WantedValue>> {
        let repair = self.clone();
        let check = move |owner| {
            match repair.reader.check_value(owner) {
                Ok(None) => repair.values.resolve(owner),
                Ok(Some(wanted)) if repair.verifier.config.repairs => {
                    repair.values.set_key(owner, wanted.key());
                    return Some(Ok(wanted));
                }
                Ok(Some(_)) => repair.abandon(owner, &"--verify-repair is false"),
                Err(error) if error.is_resource_error() => return Some(Err(io::Error::other(error))),
                Err(error) => repair.abandon(owner, &error),
            }
            None
        };
        host::blocking(move || owners.into_iter().filter_map(check).collect()).await?
    }

    /// Repairs a value from the first member that sends it. Returns the value's record if none does.
    async fn fetch(&mut self, wanted: WantedValue) -> io::Result<Option<WantedValue>> {
        if self.values.is_abandoned() {
            return Ok(None);
        }
        let repair = self.clone();
        let verifier = Arc::clone(&self.verifier);
        let owner = wanted.owner();
        let request = Request::Value { key: wanted.key().clone(), owner, bytes: wanted.stored_bytes() };
        let verifier = &verifier;
        let request = &request;
        let ask = |id| async move { (id, verifier.ask(id, request.clone()).await) };
        let mut responses: FuturesUnordered<_> = self.members.iter().copied().map(ask).collect();
        let mut can_refill = BTreeSet::new();
        while let Some((id, response)) = responses.next().await {
            match response {
                Some(Response::Value(Some(value))) if wanted.matches(&value) => {
                    let source = verifier.names(&[id].into()).concat();
                    let write = move || {
                        let error = repair.write(&wanted, &value, &source).err();
                        repair.verifier.state().value_write_error = error.as_ref().map(ToString::to_string);
                        // It is requested again like a lost value. Snapshots continue meanwhile, and may free space.
                        if error.is_some() {
                            repair.values.mark_lost(owner);
                        }
                        None
                    };
                    return Ok(host::blocking(write).await?);
                }
                // Unless `apply` waits, this member will soon compact it too.
                Some(Response::Value(None)) if self.values.awaited() != Some(owner) => {}
                Some(Response::Value(_)) => drop(can_refill.insert(id)),
                // It has not applied the record yet, or its own copy is corrupt.
                Some(_) => {}
                None => drop(self.members.remove(&id)),
            }
        }
        if !is_quorum(&verifier.raft.roster(), &can_refill) {
            return Ok(Some(wanted));
        }
        host::blocking(move || repair.abandon(owner, &"a majority of the members can't send it")).await?;
        Ok(None)
    }

    /// Blocks on the disk.
    fn write(&self, wanted: &WantedValue, value: &Bytes, source: &str) -> io::Result<()> {
        match self.reader.repair_value(wanted, value) {
            Ok(()) => {
                tracing::warn!(key = %wanted.key(), revision = %wanted.revision(), source, "a corrupt value was repaired");
                self.verifier.metrics.repaired_values.inc();
                self.verifier.state().repaired_values.insert(wanted.key(), wanted.owner());
                self.values.resolve(wanted.owner());
            }
            Err(error) if error.is_no_space() || error.is_resource_error() => return Err(io::Error::other(error)),
            Err(error) => self.abandon(wanted.owner(), &error),
        }
        Ok(())
    }

    /// Blocks on the disk.
    fn abandon(&self, owner: ValueOwner, reason: &dyn std::fmt::Display) {
        if self.values.abandon() {
            tracing::error!(%reason, "a corrupt value is not repaired, so the whole replica counts as corrupt");
            // This read reports the corruption.
            let _ = self.reader.check_value(owner);
        }
    }
}

/// The log is read in steps of this size.
const LOG_STEP_BYTES: u64 = 4 * 1024 * 1024;

/// One search. Its methods block on the disk.
struct LocalSearch {
    repair: ValueRepair,
    missing: WantedValues,
}

/// Repairs the values that it finds, and returns the others. Fails if a source may have been missed.
async fn search_locally(repair: &ValueRepair, values: Vec<WantedValue>) -> io::Result<Vec<WantedValue>> {
    let mut search = LocalSearch { repair: repair.clone(), missing: WantedValues::default() };
    for wanted in values {
        search.missing.insert(wanted);
    }
    let raft = &repair.verifier.raft;
    let (snapshots, mut after) = raft.local_sources();
    for snapshot in snapshots {
        search = host::blocking(move || search.in_snapshot(&snapshot).map(|()| search)).await??;
    }
    let upto = repair.reader.applied().position.unwrap_or_default().index;
    while !search.missing.is_empty() {
        let entries = match raft.committed_entries(after, upto, LOG_STEP_BYTES).await {
            Ok(entries) => entries,
            Err(error @ CommittedError::Gone { .. }) => return Err(io::Error::other(error)),
            // The log may share the corrupt file.
            Err(error) => {
                tracing::warn!(%error, "can't search the rest of the log for a copy of a corrupt value");
                break;
            }
        };
        let Some(last) = entries.last() else { break };
        after = Some(last.position);
        search = host::blocking(move || search.in_entries(entries).map(|()| search)).await??;
    }
    Ok(search.missing.into_vec())
}

impl LocalSearch {
    fn in_snapshot(&mut self, snapshot: &SnapshotHandle) -> io::Result<()> {
        let unless_lost = |error: SnapshotError| match error.is_damage() || !snapshot.path().exists() {
            true => Ok(()),
            false => Err(io::Error::other(error)),
        };
        let mut reader = match SnapshotReader::open(snapshot.path()) {
            Ok(reader) => reader.without_sha256(),
            Err(error) => return unless_lost(error),
        };
        while !self.missing.is_empty() {
            match reader.find_value(|key| self.missing.has_key(key)) {
                Ok(Some((key, _, value))) => self.offer(key.as_bytes(), &value, "its own snapshot")?,
                Ok(None) => break,
                Err(error) => return unless_lost(error),
            }
        }
        Ok(())
    }

    fn in_entries(&mut self, entries: Vec<LogEntry>) -> io::Result<()> {
        for entry in entries {
            let LogContent::Commands(batch) = entry.content else { continue };
            for command in batch.commands().map_err(io::Error::other)? {
                command
                    .carried_values()
                    .into_iter()
                    .try_for_each(|(key, value)| self.offer(key, value, "its own log"))?;
            }
        }
        Ok(())
    }

    fn offer(&mut self, key: &Bytes, value: &Bytes, source: &str) -> io::Result<()> {
        for wanted in self.missing.take_matching(key, value) {
            self.repair.write(&wanted, value, source)?;
        }
        Ok(())
    }
}
