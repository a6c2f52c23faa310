//! A feed: delivers the existing keys to a sink, and then every change.
//!
//! Each change is delivered at least once, and in order for each key. A progress notification follows all the changes
//! that it covers. Compacted changes are reported as a gap. `runner` retries, and `sinks` has the protocols.

use std::time::Duration;

use super::EventSink;
use super::event::{Event, EventBuilder, StatusEvent};
use super::files::SyncFiles;
use super::runner::{Interrupt, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, SyncRunner, covering_range, range};
use super::sinks::SinkClient;
use crate::clock::{self, Instant};
use crate::node::{ChangeBatch, WatchError, WatchSpec, Watcher};
use crate::state::{Comparing, Mirror, Progress};
use crate::types::{Revision, Selector};
use crate::wire::{Record, SyncDeclaration, WatchEvent};

/// How often it is noted how far the sink was told. What was told since is told again behind a change of leaders.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// With a period: how often is looked whether everything up to its end was told.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often a sink is told how far it was told, also where nothing changes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// How one feed speaks.
struct SinkConnection {
    declaration: SyncDeclaration,
    files: SyncFiles,
    sink: Option<EventSink>,
    builder: EventBuilder,
    client: Option<SinkClient>,
}

impl SinkConnection {
    async fn reach(&mut self) -> Result<&mut SinkClient, String> {
        Ok(match &mut self.client {
            Some(client) => client,
            none => none.insert(match &self.sink {
                Some(sink) => SinkClient::Given(sink.clone()),
                None => SinkClient::reach(&self.declaration, &self.files).await?,
            }),
        })
    }

    /// Has them arrive; leaves those that may not have.
    async fn take(&mut self, events: &mut Vec<Event>) -> Result<(), String> {
        let taken = self.reach().await?.take(events).await;
        if taken.is_err() {
            self.client = None;
        }
        taken
    }
}

impl SyncRunner {
    /// Does what comes next, until something else does.
    pub(super) async fn feed(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let own = self.node.status_without_sizes().cluster_id;
        let builder = EventBuilder::new(own, declaration.data.clone());
        let (files, sink) = (self.files.clone(), self.sink.clone());
        let mut connection = SinkConnection { declaration: declaration.clone(), files, sink, builder, client: None };
        // It falls behind also while the sink is away.
        self.observe_revision(self.node.revision());
        // Whoever declares one wants to know at once whether that will do, also while there is nothing to tell.
        connection.reach().await.map_err(Interrupt::Failed)?;
        let (mut at, mut has_delivered) = (mirror.progress, true);
        if at.source != Some(own) {
            // Restored: what was told behind this revision has never been.
            if at.source.is_some() {
                return self.report_gap(&mut connection, at, self.node.revision()).await;
            }
            let comparing = (!declaration.changes_only).then(Comparing::default);
            let now = Progress { source: Some(own), comparing, ..at.clone() };
            self.save_progress(&mut at, now).await?;
            has_delivered = false;
        }
        self.status.reached = at.revision;
        self.observe_revision(self.node.revision());
        if at.comparing.is_some() && declaration.changes_only {
            let now = Progress { comparing: None, ..at.clone() };
            self.save_progress(&mut at, now).await?;
        }
        if at.comparing == Some(Comparing::default()) && has_delivered {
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

    /// Tells that changes are lost, and goes on at a revision.
    async fn report_gap(
        &mut self,
        connection: &mut SinkConnection,
        mut at: Progress,
        to: Revision,
    ) -> Result<(), Interrupt> {
        tracing::warn!(
            sync = self.name,
            behind = at.revision.get(),
            to = to.get(),
            "changes were compacted before they were delivered to the sink"
        );
        self.status.gaps += 1;
        let gap = connection.builder.sign(StatusEvent::Gap(at.revision, to));
        self.deliver(connection, vec![gap]).await;
        let comparing = (!connection.declaration.changes_only).then(Comparing::default);
        let now = Progress { source: Some(self.node.status_without_sizes().cluster_id), revision: to, comparing };
        self.save_progress(&mut at, now).await?;
        Err(Interrupt::Changed)
    }

    /// Tells of changes up to now, so that what follows is told as of then: the sink may have been told of more than was noted, and would
    /// take what is older than that for what there is.
    async fn catch_up(&mut self, connection: &mut SinkConnection, at: &mut Progress) -> Result<(), Interrupt> {
        let (to, mut watcher) = (self.view(None).await?.revision(), self.watcher(connection, at)?);
        while watcher.given() < to {
            self.deliver_next(connection, &mut watcher, at, clock::now() + POLL_INTERVAL).await?;
        }
        let now = Progress { revision: watcher.given(), ..at.clone() };
        self.save_progress(at, now).await
    }

    fn watcher(&self, connection: &SinkConnection, at: &Progress) -> Result<Watcher, Interrupt> {
        let selector =
            Selector::Range(covering_range(connection.declaration.data.iter().map(|part| part.from.as_str()))?);
        let wanted = WatchSpec { selector, behind: at.revision, previous: false, deletes: None };
        self.node.follow(wanted).map_err(|error| Interrupt::Failed(error.to_string()))
    }

    /// Tells of everything that was there at a revision.
    async fn deliver_snapshot(&mut self, connection: &mut SinkConnection, at: &mut Progress) -> Result<(), Interrupt> {
        while let Some(comparing) = at.comparing.clone() {
            let Some(part) = connection.declaration.data.get(comparing.part as usize).cloned() else {
                let sign = connection.builder.sign(StatusEvent::Progress(at.revision));
                self.deliver(connection, vec![sign]).await;
                let now = Progress { comparing: None, ..at.clone() };
                return self.save_progress(at, now).await;
            };
            if comparing.part == 0 && comparing.behind.is_none() {
                let sign = connection.builder.sign(StatusEvent::Snapshot(at.revision));
                self.deliver(connection, vec![sign]).await;
            }
            let page = self.page(range(&part.from, comparing.behind.as_ref())?, Some(at.revision)).await?;
            let last = page.records.last().map(|last| last.key.as_bytes().slice(part.from.len()..));
            let url = self.node.client_urls().into_iter().next();
            let present = |record| connection.builder.present(Record::from_state(record, false), &part, url.as_deref());
            let events: Vec<Event> = page.records.into_iter().map(present).collect();
            let equal = comparing.equal + events.len() as u64;
            self.deliver(connection, events).await;
            let comparing = match last.filter(|_| page.more) {
                Some(last) => Comparing { behind: Some(last), equal, ..comparing },
                None => Comparing { part: comparing.part + 1, behind: None, equal, ..comparing },
            };
            let now = Progress { comparing: Some(comparing), ..at.clone() };
            self.save_progress(at, now).await?;
        }
        Ok(())
    }

    /// Tells of every change, as it comes or once in a period.
    async fn deliver_changes(&mut self, connection: &mut SinkConnection, mut at: Progress) -> Result<(), Interrupt> {
        let mut watcher = self.watcher(connection, &at)?;
        let (mut saved_at, mut notified_at) = (clock::now(), clock::now());
        while let Some(period) = connection.declaration.period_ms.map(Duration::from_millis) {
            let to = self.node.revision();
            while watcher.given() < to {
                self.deliver_next(connection, &mut watcher, &at, clock::now() + POLL_INTERVAL).await?;
                self.save_progress_periodically(&mut at, &mut saved_at).await?;
            }
            if self.status.reached > at.revision {
                let sign = connection.builder.sign(StatusEvent::Progress(self.status.reached));
                self.deliver(connection, vec![sign]).await;
                let now = Progress { revision: self.status.reached, ..at.clone() };
                self.save_progress(&mut at, now).await?;
            }
            self.wait_for_period(period, &at).await?;
        }
        loop {
            let is_saved = self.status.reached <= at.revision;
            let until = if is_saved { notified_at + PROGRESS_INTERVAL } else { saved_at + SAVE_INTERVAL };
            self.deliver_next(connection, &mut watcher, &at, until).await?;
            if notified_at.elapsed() >= PROGRESS_INTERVAL {
                let sign = connection.builder.sign(StatusEvent::Progress(self.status.reached));
                self.deliver(connection, vec![sign]).await;
                notified_at = clock::now();
            }
            self.save_progress_periodically(&mut at, &mut saved_at).await?;
        }
    }

    /// Notes how far the sink was told, now and then.
    async fn save_progress_periodically(&mut self, at: &mut Progress, saved_at: &mut Instant) -> Result<(), Interrupt> {
        if self.status.reached > at.revision && saved_at.elapsed() >= SAVE_INTERVAL {
            let now = Progress { revision: self.status.reached, ..at.clone() };
            self.save_progress(at, now).await?;
            *saved_at = clock::now();
        }
        Ok(())
    }

    /// Tells of the next changes, if there are some in time.
    async fn deliver_next(
        &mut self,
        connection: &mut SinkConnection,
        watcher: &mut Watcher,
        at: &Progress,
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
                let events = self.events(connection, &batch);
                self.count_received(watcher.given().get().saturating_sub(self.status.reached.get()), batch.bytes());
                self.deliver(connection, events).await;
            }
            Some(Err(WatchError::Compacted { oldest })) => {
                return self.report_gap(connection, at.clone(), oldest).await;
            }
            Some(Err(WatchError::Failed(error))) => return Err(Interrupt::Failed(error.to_string())),
        }
        self.status.reached = watcher.given();
        self.observe_revision(self.node.revision());
        Ok(())
    }

    fn events(&self, connection: &SinkConnection, batch: &ChangeBatch) -> Vec<Event> {
        let url = self.node.client_urls().into_iter().next();
        let changes = batch.iter().map(|(change, _)| WatchEvent::from_state(&change.record));
        changes.flat_map(|change| connection.builder.change(&change, url.as_deref())).collect()
    }

    /// Returns once all have arrived, however long that takes: whoever began anew would tell old changes behind newer ones.
    async fn deliver(&mut self, connection: &mut SinkConnection, mut events: Vec<Event>) {
        let mut pause = RETRY_PAUSE_MIN;
        while !events.is_empty() {
            let before = events.len();
            match connection.take(&mut events).await {
                Ok(()) => {}
                Err(why) => {
                    if events.len() < before {
                        pause = RETRY_PAUSE_MIN;
                    }
                    self.observe_revision(self.node.revision());
                    self.report(Some(why));
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                }
            }
        }
        if self.status.trouble.is_some() {
            self.report(None);
        }
    }
}
