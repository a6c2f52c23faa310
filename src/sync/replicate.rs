//! Replicates the changes of a mirror's source: turns a watch into commands, one step for each revision.
//!
//! Also keeps keys out of the log that would be invalid under the local prefix.

use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};

use super::leases::lease_of;
use super::runner::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, Interrupt, SyncRunner, covering_range};
use super::source::{Source, local_keys, source_key};
use crate::client::{ReadOptions, WatchOptions};
use crate::clock;
use crate::state::{LeasedStep, MirrorProgress, MirrorStep, TXN_REPLY_BYTES_MAX};
use crate::types::limits::{KEY_BYTES_MAX, REQUEST_BYTES_CEILING, TXN_BYTES_MAX};
use crate::types::{Key, Revision, Selector};
use crate::wire::{SyncPart, WatchEvent, WatchMessage};

/// A larger revision is not applied as one step; a comparison copies it instead. The largest request of etcd's API is
/// smaller, but a range delete may not be. Each write counts with an overhead.
const STEP_BYTES_MAX: usize = REQUEST_BYTES_CEILING + TXN_BYTES_MAX;
const WRITE_OVERHEAD_BYTES: usize = 80;

/// How often the progress is stored while nothing changes under the prefixes. After a restart the source needs its history from there.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// After this time the source's identity is checked again, and the credential files are read again.
const WATCH_TIME: Duration = Duration::from_secs(60);

/// How many bytes of a key a message shows.
const SHOWN_KEY_BYTES: usize = 100;

/// The steps that were received and not yet proposed.
struct PendingSteps<'a> {
    source: &'a Source,
    parts: &'a [SyncPart],
    /// The progress before the steps.
    at: MirrorProgress,
    steps: Vec<LeasedStep>,
    keys: usize,
    bytes: usize,
    proposed_at: clock::Instant,
}

impl SyncRunner {
    /// Watches the source and applies its changes: up to the revision `until`, or else for [`WATCH_TIME`]. Returns the
    /// progress. Stops early if the mirror's `is_switching` no longer equals `switches`.
    pub(super) async fn replicate(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        at: MirrorProgress,
        until: Option<Revision>,
        switches: bool,
    ) -> Result<MirrorProgress, Interrupt> {
        let options = WatchOptions { from_revision: Some(at.revision.next()), ..WatchOptions::default() };
        let selector = Selector::Range(covering_range(parts.iter().map(|part| part.from.as_str()))?);
        let mut messages = pin!(source.client.watch_once(&selector, options));
        let mut received = at.revision;
        let began = clock::now();
        let mut pending = PendingSteps { source, parts, at, steps: Vec::new(), keys: 0, bytes: 0, proposed_at: began };
        // `probed` is the newest source revision that a probe reported. `overdue` is its value at the last progress
        // notification, which the watch must reach by the next one.
        let mut probed = Revision::ZERO;
        let mut overdue = Revision::ZERO;
        loop {
            let is_over = match until {
                Some(until) => pending.at.revision >= until,
                None => pending.steps.is_empty() && (began.elapsed() >= WATCH_TIME || self.lacks_leases()),
            };
            if is_over {
                return Ok(pending.at);
            }
            let message = match messages.next().now_or_never() {
                Some(message) => message,
                None if !pending.steps.is_empty() => {
                    self.flush(&mut pending).await?;
                    continue;
                }
                None => tokio::select! {
                    biased;
                    message = messages.next() => message,
                    () = self.changed(&pending.at, |mirror| mirror.is_switching != switches) => return Err(Interrupt::Changed),
                    () = source.member_failed(&mut probed) => return Err(self.try_next_member()),
                },
            };
            match message {
                Some(Ok(WatchMessage::Changes { revision, events })) => {
                    let leased = step(&pending.at, parts, revision, events);
                    self.count_received(revision.saturating_sub(received.get()), leased.step.payload_len());
                    received = leased.step.now.revision;
                    self.enqueue(&mut pending, leased).await?;
                }
                Some(Ok(WatchMessage::Progress { revision, leader, .. })) => {
                    // The watched member has no leader, or lags. Probes can miss that, because a load balancer may send
                    // them to another member.
                    if leader.is_none() || revision < overdue.get() {
                        return Err(self.try_next_member());
                    }
                    received = received.max(Revision::new(revision));
                    overdue = probed;
                }
                Some(Ok(WatchMessage::Compacted { .. })) => {
                    self.flush(&mut pending).await?;
                    return self.begin_comparing(&pending.at, received).await;
                }
                Some(Ok(WatchMessage::Leader { .. } | WatchMessage::End { .. })) => {}
                Some(Err(error)) => return Err(error.into()),
                // The watch has ended. A new round checks that the same cluster still answers at this address.
                None => return Err(Interrupt::Changed),
            }
            self.advance(&mut pending, received, until.is_some()).await?;
        }
    }

    /// Makes the next round start with another member of the source.
    fn try_next_member(&mut self) -> Interrupt {
        self.member += 1;
        Interrupt::Changed
    }

    /// Records that the watch has reached revision `received`, and proposes the pending steps if there are enough.
    async fn advance(
        &mut self,
        pending: &mut PendingSteps<'_>,
        received: Revision,
        is_urgent: bool,
    ) -> Result<(), Interrupt> {
        self.observe_revision(received);
        if pending.steps.is_empty() {
            self.status.reached = received;
            // Clear a reported problem only once the watch has caught up with the source, not at its first message.
            self.report(self.status.trouble.clone().filter(|_| received < self.status.revision));
            if received > pending.at.revision && (is_urgent || pending.proposed_at.elapsed() >= SAVE_INTERVAL) {
                let step =
                    MirrorStep { now: MirrorProgress { revision: received, ..pending.at.clone() }, writes: Vec::new() };
                pending.steps.push(LeasedStep { step, leases: Vec::new() });
            }
        }
        if pending.keys >= BATCH_KEYS_MAX || pending.bytes >= BATCH_BYTES_MAX {
            self.flush(pending).await?;
        }
        Ok(())
    }

    async fn enqueue(&mut self, pending: &mut PendingSteps<'_>, mut leased: LeasedStep) -> Result<(), Interrupt> {
        if is_too_large(&leased.step) {
            self.flush(pending).await?;
            return self.begin_comparing(&pending.at, leased.step.now.revision).await.map(drop);
        }
        if leased.step.writes.iter().any(|(key, _)| !is_valid(key)) {
            self.flush(pending).await?;
            self.observe_revision(leased.step.now.revision);
            drop_invalid_keys(pending.source, pending.parts, &mut leased.step).await?;
            leased.leases.retain(|(key, _)| is_valid(key));
        }
        if !leased.step.writes.is_empty() {
            pending.keys += leased.step.writes.len();
            pending.bytes += leased.step.payload_len();
            pending.steps.push(leased);
        }
        Ok(())
    }

    /// Proposes the pending steps.
    async fn flush(&mut self, pending: &mut PendingSteps<'_>) -> Result<(), Interrupt> {
        pending.keys = 0;
        pending.bytes = 0;
        let Some(now) = pending.steps.last().map(|leased| leased.step.now.clone()) else { return Ok(()) };
        let steps = std::mem::take(&mut pending.steps);
        self.apply_leased_steps(pending.source, pending.parts, &pending.at, steps).await?;
        // A quota may have rejected a step after the first.
        if self.node.mirrors().get(&self.name).is_none_or(|mirror| mirror.progress != now) {
            return Err(Interrupt::Changed);
        }
        pending.at = now;
        pending.proposed_at = clock::now();
        Ok(())
    }
}

/// Whether a step would be too large for the log, or be rejected for the size of its keys.
fn is_too_large(step: &MirrorStep) -> bool {
    let puts = step.writes.iter().filter(|(_, value)| value.is_some());
    step.payload_len() + step.writes.len() * WRITE_OVERHEAD_BYTES > STEP_BYTES_MAX
        || puts.map(|(key, _)| key.len() + WRITE_OVERHEAD_BYTES).sum::<usize>() > TXN_REPLY_BYTES_MAX
}

fn is_valid(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

/// Removes the writes of keys that are invalid here and no longer exist at the source. Such a key that still exists stops the mirror:
/// if it were skipped, a switchover would lose it.
pub(super) async fn drop_invalid_keys(
    source: &Source,
    parts: &[SyncPart],
    step: &mut MirrorStep,
) -> Result<(), Interrupt> {
    for (local, value) in &step.writes {
        if value.is_some()
            && !is_valid(local)
            && let Some(key) = source_key(parts, local)
            && source.client.get(&key, ReadOptions::default()).await?.value.is_some()
        {
            return Err(Interrupt::Failed(invalid_key(&key, local.len())));
        }
    }
    step.writes.retain(|(key, _)| is_valid(key));
    Ok(())
}

fn invalid_key(key: &Key, local_len: usize) -> String {
    let bytes = key.as_bytes();
    let shown = bytes[..bytes.len().min(SHOWN_KEY_BYTES)].escape_ascii();
    let more = if bytes.len() > SHOWN_KEY_BYTES { "..." } else { "" };
    format!(
        "the key '{shown}{more}' ({} bytes) of the source cannot be copied: with the prefix replaced it would have {local_len} \
         bytes, and a key has 1 to {KEY_BYTES_MAX}. Delete or rename it at the source, and the mirror continues; or add the mirror \
         again with another prefix",
        bytes.len()
    )
}

/// The step for the changes of one revision of the source.
pub(super) fn step(at: &MirrorProgress, parts: &[SyncPart], revision: u64, events: Vec<WatchEvent>) -> LeasedStep {
    let mut writes = Vec::new();
    let mut leases = Vec::new();
    for event in events {
        let (lease, key, value) = match event {
            WatchEvent::Put { record, .. } => (lease_of(&record), record.key, Some(record.value.unwrap_or_default())),
            WatchEvent::Delete { key, .. } => (None, key, None),
        };
        for local in local_keys(parts, &key) {
            leases.extend(lease.map(|lease| (local.clone(), Some(lease))));
            writes.push((local, value.clone()));
        }
    }
    LeasedStep {
        step: MirrorStep { now: MirrorProgress { revision: Revision::new(revision), ..at.clone() }, writes },
        leases,
    }
}
