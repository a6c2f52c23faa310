//! A feed: delivers the existing keys to a sink, and then every change.
//!
//! Each change is delivered at least once, and in order for each key. A progress notification follows all the changes
//! that it covers. Compacted changes are reported as a gap. `sinks` has the protocols.

use std::time::Duration;

use super::EventSink;
use super::event::{DatarefForm, DatarefServer, Event, EventBuilder, StatusEvent};
use super::files::SyncFiles;
use super::runner::{COMMAND_TIMEOUT, Interrupt, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, SyncRunner, covering_range, range};
use super::sinks::{DeliveryError, SinkClient};
use crate::clock::{self, Instant};
use crate::node::{ChangeBatch, NodeStatus, WatchError, WatchSpec, Watcher};
use crate::state::{ComparisonProgress, Mirror, MirrorChange, MirrorProgress};
use crate::types::{ClusterId, Revision, Selector, Sink};
use crate::wire::{Record, SyncDeclaration, WatchEvent};

/// How often the progress is saved. After a failover, the changes since then are delivered again.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a feed that delivers up to a given revision checks whether it has reached it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often a progress notification is sent, even if nothing changes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Other tasks run after the events of this many changes are built. One revision can have 100,000.
const SLICE_CHANGES: usize = 1_000;

/// The sink of one feed. Reconnects after a failure.
struct SinkConnection {
    declaration: SyncDeclaration,
    sink: Sink,
    files: SyncFiles,
    /// Receives the events in place of `sink`.
    replacement: Option<EventSink>,
    builder: EventBuilder,
    client: Option<SinkClient>,
}

impl SinkConnection {
    async fn connect(&mut self) -> Result<&mut SinkClient, String> {
        Ok(match &mut self.client {
            Some(client) => client,
            none => none.insert(match &self.replacement {
                Some(function) => SinkClient::Function(function.clone()),
                None => SinkClient::connect(&self.sink, &self.declaration, &self.files).await?,
            }),
        })
    }

    async fn events(&mut self, batch: &ChangeBatch) -> Vec<Event> {
        let mut events = Vec::new();
        for (count, (change, _)) in (1_usize..).zip(batch.iter()) {
            events.extend(self.builder.change(&WatchEvent::from_state(&change.record)));
            if count.is_multiple_of(SLICE_CHANGES) {
                tokio::task::yield_now().await;
            }
        }
        events
    }

    /// Sends events. After a failure, `events` holds those that may not have been delivered.
    async fn send(&mut self, events: &mut Vec<Event>) -> Result<(), DeliveryError> {
        let sent = self.connect().await?.send(events).await;
        if sent.is_err() {
            self.client = None;
        }
        sent
    }
}

impl SyncRunner {
    /// Runs one round of a feed.
    pub(super) async fn feed(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let NodeStatus { cluster_id: own, member, .. } = self.node.status_without_sizes();
        let sink = declaration.sink.as_deref().unwrap_or_default().parse::<Sink>();
        let sink = sink.map_err(|error| Interrupt::Failed(error.to_string()))?;
        let form = if sink.has_option(Sink::STRICT_DATAREF) { DatarefForm::Data } else { DatarefForm::Value };
        // `dataref` URLs point to this node, because another member may be down.
        let builder = EventBuilder::new(own, declaration.data.clone(), DatarefServer { url: member.client_url, form });
        let files = self.files.clone();
        let replacement = self.sink.clone();
        let mut connection =
            SinkConnection { declaration: declaration.clone(), sink, files, replacement, builder, client: None };
        // The lag is reported even if the sink is unreachable.
        self.observe_revision(self.node.revision());
        // Connect at once, so that a wrong address is reported even if there is nothing to deliver.
        connection.connect().await.map_err(Interrupt::Failed)?;
        let mut at = mirror.progress;
        let mut has_delivered = true;
        if at.source != Some(own) {
            // A zero cluster id means that a replica was corrupt. Undelivered changes are intact, but any event already
            // delivered may be wrong.
            if at.source == Some(ClusterId::ZERO) {
                let to = at.revision.min(self.node.mirrors().fault_revision());
                return self.report_gap_after(&mut connection, at, Revision::ZERO, to).await;
            }
            // The cluster was restored. The sink may have received changes that no longer exist.
            if at.source.is_some() {
                return self.report_gap(&mut connection, at, self.node.revision()).await;
            }
            let comparing = (!declaration.changes_only).then(ComparisonProgress::default);
            let now = MirrorProgress { source: Some(own), comparing, ..at.clone() };
            self.save_progress(&mut at, now).await?;
            has_delivered = false;
        }
        self.status.reached = at.revision;
        self.observe_revision(self.node.revision());
        if at.comparing.is_some() && declaration.changes_only {
            let now = MirrorProgress { comparing: None, ..at.clone() };
            self.save_progress(&mut at, now).await?;
        }
        if at.comparing == Some(ComparisonProgress::default()) && has_delivered {
            self.catch_up(&mut connection, &mut at).await?;
        }
        if at.comparing.is_some() {
            match self.deliver_snapshot(&mut connection, &mut at).await {
                Err(Interrupt::Compacted) => return self.report_gap(&mut connection, at, self.node.revision()).await,
                delivered => delivered?,
            }
        }
        self.deliver_changes(&mut connection, at).await
    }

    /// Reports lost changes to the sink, and continues at a revision.
    async fn report_gap(
        &mut self,
        connection: &mut SinkConnection,
        at: MirrorProgress,
        to: Revision,
    ) -> Result<(), Interrupt> {
        let after = at.revision;
        self.report_gap_after(connection, at, after, to).await
    }

    async fn report_gap_after(
        &mut self,
        connection: &mut SinkConnection,
        mut at: MirrorProgress,
        after: Revision,
        to: Revision,
    ) -> Result<(), Interrupt> {
        tracing::warn!(
            sync = self.name,
            behind = after.get(),
            to = to.get(),
            "the sink may lack changes, after a compaction, a restore or the fault of a replica"
        );
        self.status.gaps += 1;
        self.deliver_status(connection, StatusEvent::Gap(after, to)).await?;
        let comparing = (!connection.declaration.changes_only).then(ComparisonProgress::default);
        let now = MirrorProgress { source: Some(self.node.status_without_sizes().cluster_id), revision: to, comparing };
        self.save_progress(&mut at, now).await?;
        Err(Interrupt::Changed)
    }

    /// Delivers the changes up to now, before a snapshot. The sink may be ahead of the saved progress, and an older
    /// snapshot would overwrite its newer values.
    async fn catch_up(&mut self, connection: &mut SinkConnection, at: &mut MirrorProgress) -> Result<(), Interrupt> {
        let to = self.view(None).await?.revision();
        let mut watcher = self.watcher(connection, at)?;
        while watcher.delivered() < to {
            self.deliver_next(connection, &mut watcher, at, clock::now() + POLL_INTERVAL).await?;
        }
        let now = MirrorProgress { revision: watcher.delivered(), ..at.clone() };
        self.save_progress(at, now).await
    }

    fn watcher(&self, connection: &SinkConnection, at: &MirrorProgress) -> Result<Watcher, Interrupt> {
        let selector =
            Selector::Range(covering_range(connection.declaration.data.iter().map(|part| part.from.as_str()))?);
        let wanted = WatchSpec { selector, behind: at.revision, previous: false, deletes: None };
        self.node.watch(wanted).map_err(|error| Interrupt::Failed(error.to_string()))
    }

    /// Delivers all keys as they were at the revision of `at`.
    async fn deliver_snapshot(
        &mut self,
        connection: &mut SinkConnection,
        at: &mut MirrorProgress,
    ) -> Result<(), Interrupt> {
        while let Some(comparing) = at.comparing.clone() {
            let Some(part) = connection.declaration.data.get(comparing.part as usize).cloned() else {
                self.deliver_status(connection, StatusEvent::Progress(at.revision)).await?;
                let now = MirrorProgress { comparing: None, ..at.clone() };
                return self.save_progress(at, now).await;
            };
            if comparing.part == 0 && comparing.behind.is_none() {
                self.deliver_status(connection, StatusEvent::Snapshot(at.revision)).await?;
            }
            let page = self.page(range(&part.from, comparing.behind.as_ref())?, Some(at.revision)).await?;
            let last = page.records.last().map(|last| last.key.as_bytes().slice(part.from.len()..));
            let listed = |record| connection.builder.listed(Record::from_state(record, false), &part);
            let events: Vec<Event> = page.records.into_iter().map(listed).collect();
            let equal = comparing.equal + events.len() as u64;
            self.deliver(connection, events).await?;
            let comparing = match last.filter(|_| page.more) {
                Some(last) => ComparisonProgress { behind: Some(last), equal, ..comparing },
                None => ComparisonProgress { part: comparing.part + 1, behind: None, equal, ..comparing },
            };
            let now = MirrorProgress { comparing: Some(comparing), ..at.clone() };
            self.save_progress(at, now).await?;
        }
        Ok(())
    }

    /// Delivers every change, at once or at the end of each period.
    async fn deliver_changes(
        &mut self,
        connection: &mut SinkConnection,
        mut at: MirrorProgress,
    ) -> Result<(), Interrupt> {
        let mut watcher = self.watcher(connection, &at)?;
        let mut saved_at = clock::now();
        let mut notified_at = clock::now();
        while let Some(period) = connection.declaration.period_ms.map(Duration::from_millis) {
            let to = self.node.revision();
            while watcher.delivered() < to {
                self.deliver_next(connection, &mut watcher, &at, clock::now() + POLL_INTERVAL).await?;
                self.save_progress_periodically(&mut at, &mut saved_at).await?;
            }
            if self.status.reached > at.revision {
                self.deliver_status(connection, StatusEvent::Progress(self.status.reached)).await?;
                let now = MirrorProgress { revision: self.status.reached, ..at.clone() };
                self.save_progress(&mut at, now).await?;
            }
            self.wait_for_period(period, &at).await?;
        }
        loop {
            let is_saved = self.status.reached <= at.revision;
            let until = if is_saved { notified_at + PROGRESS_INTERVAL } else { saved_at + SAVE_INTERVAL };
            self.deliver_next(connection, &mut watcher, &at, until).await?;
            if notified_at.elapsed() >= PROGRESS_INTERVAL {
                self.deliver_status(connection, StatusEvent::Progress(self.status.reached)).await?;
                notified_at = clock::now();
            }
            self.save_progress_periodically(&mut at, &mut saved_at).await?;
        }
    }

    /// Saves the progress, at most once in [`SAVE_INTERVAL`].
    async fn save_progress_periodically(
        &mut self,
        at: &mut MirrorProgress,
        saved_at: &mut Instant,
    ) -> Result<(), Interrupt> {
        if self.status.reached > at.revision && saved_at.elapsed() >= SAVE_INTERVAL {
            let now = MirrorProgress { revision: self.status.reached, ..at.clone() };
            self.save_progress(at, now).await?;
            *saved_at = clock::now();
        }
        Ok(())
    }

    /// Delivers the next changes, if any arrive before `until`.
    async fn deliver_next(
        &mut self,
        connection: &mut SinkConnection,
        watcher: &mut Watcher,
        at: &MirrorProgress,
        until: Instant,
    ) -> Result<(), Interrupt> {
        let batch = tokio::select! {
            biased;
            () = self.changed(at, |_| false) => return Err(Interrupt::Changed),
            batch = watcher.next() => Some(batch),
            () = tokio::time::sleep_until(until) => None,
        };
        match batch {
            None => {}
            Some(Ok(batch)) => {
                let events = connection.events(&batch).await;
                self.count_received(watcher.delivered().get().saturating_sub(self.status.reached.get()), batch.bytes());
                drop(batch);
                self.deliver(connection, events).await?;
            }
            Some(Err(WatchError::Compacted { oldest })) => {
                return self.report_gap(connection, at.clone(), oldest).await;
            }
            Some(Err(WatchError::Failed(error))) => return Err(Interrupt::Failed(error.to_string())),
        }
        self.status.reached = watcher.delivered();
        self.observe_revision(self.node.revision());
        Ok(())
    }

    async fn deliver_status(&mut self, connection: &mut SinkConnection, status: StatusEvent) -> Result<(), Interrupt> {
        let event = connection.builder.status(status);
        self.deliver(connection, vec![event]).await
    }

    /// Retries until all events are delivered or the feed is paused. A new round would deliver old changes after newer
    /// ones.
    async fn deliver(&mut self, connection: &mut SinkConnection, mut events: Vec<Event>) -> Result<(), Interrupt> {
        let mut pause = RETRY_PAUSE_MIN;
        while !events.is_empty() {
            let before = events.len();
            match connection.send(&mut events).await {
                Ok(()) => {}
                Err(error @ DeliveryError::Gone) => return self.pause_feed(connection, &error).await,
                Err(error) => {
                    if events.len() < before {
                        pause = RETRY_PAUSE_MIN;
                    }
                    self.back_off(&error, pause.max(error.delay())).await;
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                }
            }
        }
        if self.status.trouble.is_some() {
            self.node.syncs().set_pause_reason(&self.name, None);
            self.report(None);
        }
        Ok(())
    }

    /// Reports a failure and waits. The reported lag keeps growing during a long wait.
    async fn back_off(&mut self, error: &DeliveryError, mut delay: Duration) {
        self.report(Some(error.to_string()));
        while !delay.is_zero() {
            self.observe_revision(self.node.revision());
            let step = delay.min(RETRY_PAUSE_MAX);
            tokio::time::sleep(step).await;
            delay -= step;
        }
    }

    /// Pauses the feed because its sink wants no more events. Never returns `Ok`: the events were not delivered.
    async fn pause_feed(&mut self, connection: &SinkConnection, cause: &DeliveryError) -> Result<(), Interrupt> {
        // The response of a former sink must not pause a feed that was pointed elsewhere meanwhile.
        let has_same_sink = |mirror: &Mirror| {
            let declaration = serde_json::from_slice::<SyncDeclaration>(&mirror.declaration);
            declaration.is_ok_and(|declaration| declaration.sink == connection.declaration.sink)
        };
        if self.node.mirrors().get(&self.name).is_some_and(has_same_sink) {
            tracing::warn!(sync = self.name, reason = %cause, "pausing a feed");
            // Record the reason before pausing, because the pause cancels this runner.
            self.node.syncs().set_pause_reason(&self.name, Some(format!("the feed is paused because {cause}")));
            let pause = MirrorChange::Pause { name: self.name.clone(), is_paused: true };
            let paused = self.node.change_mirrors(pause, clock::now() + COMMAND_TIMEOUT).await;
            paused.map_err(|error| Interrupt::Failed(format!("{cause}, and the feed could not be paused: {error}")))?;
        }
        Err(Interrupt::Changed)
    }
}
