//! A feed: delivers the existing keys to a sink, and then every change.
//!
//! Each change is delivered at least once, and in order for each key. A progress notification follows all the changes
//! that it covers. Compacted changes are reported as a gap. `runner` retries, and `sinks` has the protocols.

use std::time::Duration;

use super::EventSink;
use super::event::{Event, EventBuilder, StatusEvent};
use super::files::Files;
use super::runner::{RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, Stop, SyncRunner, covering, range};
use super::sinks::SinkClient;
use crate::clock::{self, Instant};
use crate::node::{ChangeBatch, WatchError, WatchSpec, Watcher};
use crate::state::{Comparing, Mirror, Progress};
use crate::types::{Revision, Selector};
use crate::wire::{Record, SyncDeclaration, WatchEvent};

/// How often it is noted how far the sink was told. What was told since is told again behind a change of leaders.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);

/// With a period: how often is looked whether everything up to its end was told.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a sink is told how far it was told, also where nothing changes.
const SIGN_INTERVAL: Duration = Duration::from_secs(60);

/// How one feed speaks.
struct SinkConnection {
    declaration: SyncDeclaration,
    files: Files,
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
    pub(super) async fn feed(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Stop> {
        let own = self.node.status_without_sizes().cluster_id;
        let builder = EventBuilder::new(own, declaration.data.clone());
        let (files, sink) = (self.files.clone(), self.sink.clone());
        let mut line = SinkConnection { declaration: declaration.clone(), files, sink, builder, client: None };
        // It falls behind also while the sink is away.
        self.saw(self.node.revision());
        // Whoever declares one wants to know at once whether that will do, also while there is nothing to tell.
        line.reach().await.map_err(Stop::Trouble)?;
        let (mut at, mut is_told) = (mirror.progress, true);
        if at.source != Some(own) {
            // Restored: what was told behind this revision has never been.
            if at.source.is_some() {
                return self.skip(&mut line, at, self.node.revision()).await;
            }
            let comparing = (!declaration.changes_only).then(Comparing::default);
            let now = Progress { source: Some(own), comparing, ..at.clone() };
            self.note(&mut at, now).await?;
            is_told = false;
        }
        self.seen.reached = at.revision;
        self.saw(self.node.revision());
        if at.comparing.is_some() && declaration.changes_only {
            let now = Progress { comparing: None, ..at.clone() };
            self.note(&mut at, now).await?;
        }
        if at.comparing == Some(Comparing::default()) && is_told {
            self.catch_up(&mut line, &mut at).await?;
        }
        if at.comparing.is_some() {
            match self.tell_all(&mut line, &mut at).await {
                Err(Stop::Compacted) => return self.skip(&mut line, at, self.node.revision()).await,
                told => told?,
            }
        }
        self.tell_changes(&mut line, at).await
    }

    /// Tells that changes are lost, and goes on at a revision.
    async fn skip(&mut self, line: &mut SinkConnection, mut at: Progress, to: Revision) -> Result<(), Stop> {
        tracing::warn!(
            sync = self.name,
            behind = at.revision.get(),
            to = to.get(),
            "changes were compacted before they were delivered to the sink"
        );
        self.seen.gaps += 1;
        let gap = line.builder.sign(StatusEvent::Gap(at.revision, to));
        self.deliver(line, vec![gap]).await;
        let comparing = (!line.declaration.changes_only).then(Comparing::default);
        let now = Progress { source: Some(self.node.status_without_sizes().cluster_id), revision: to, comparing };
        self.note(&mut at, now).await?;
        Err(Stop::Changed)
    }

    /// Tells of changes up to now, so that what follows is told as of then: the sink may have been told of more than was noted, and would
    /// take what is older than that for what there is.
    async fn catch_up(&mut self, line: &mut SinkConnection, at: &mut Progress) -> Result<(), Stop> {
        let (to, mut watcher) = (self.view(None).await?.revision(), self.watcher(line, at)?);
        while watcher.given() < to {
            self.tell_next(line, &mut watcher, at, clock::now() + LOOK_INTERVAL).await?;
        }
        let now = Progress { revision: watcher.given(), ..at.clone() };
        self.note(at, now).await
    }

    fn watcher(&self, line: &SinkConnection, at: &Progress) -> Result<Watcher, Stop> {
        let selector = Selector::Range(covering(line.declaration.data.iter().map(|part| part.from.as_str()))?);
        let wanted = WatchSpec { selector, behind: at.revision, previous: false, deletes: None };
        self.node.follow(wanted).map_err(|error| Stop::Trouble(error.to_string()))
    }

    /// Tells of everything that was there at a revision.
    async fn tell_all(&mut self, line: &mut SinkConnection, at: &mut Progress) -> Result<(), Stop> {
        while let Some(comparing) = at.comparing.clone() {
            let Some(part) = line.declaration.data.get(comparing.part as usize).cloned() else {
                let sign = line.builder.sign(StatusEvent::Progress(at.revision));
                self.deliver(line, vec![sign]).await;
                let now = Progress { comparing: None, ..at.clone() };
                return self.note(at, now).await;
            };
            if comparing.part == 0 && comparing.behind.is_none() {
                let sign = line.builder.sign(StatusEvent::Snapshot(at.revision));
                self.deliver(line, vec![sign]).await;
            }
            let page = self.page(range(&part.from, comparing.behind.as_ref())?, Some(at.revision)).await?;
            let last = page.records.last().map(|last| last.key.as_bytes().slice(part.from.len()..));
            let url = self.node.client_urls().into_iter().next();
            let present = |record| line.builder.present(Record::from_state(record, false), &part, url.as_deref());
            let events: Vec<Event> = page.records.into_iter().map(present).collect();
            let equal = comparing.equal + events.len() as u64;
            self.deliver(line, events).await;
            let comparing = match last.filter(|_| page.more) {
                Some(last) => Comparing { behind: Some(last), equal, ..comparing },
                None => Comparing { part: comparing.part + 1, behind: None, equal, ..comparing },
            };
            let now = Progress { comparing: Some(comparing), ..at.clone() };
            self.note(at, now).await?;
        }
        Ok(())
    }

    /// Tells of every change, as it comes or once in a period.
    async fn tell_changes(&mut self, line: &mut SinkConnection, mut at: Progress) -> Result<(), Stop> {
        let mut watcher = self.watcher(line, &at)?;
        let (mut noted, mut signed) = (clock::now(), clock::now());
        while let Some(period) = line.declaration.period_ms.map(Duration::from_millis) {
            let to = self.node.revision();
            while watcher.given() < to {
                self.tell_next(line, &mut watcher, &at, clock::now() + LOOK_INTERVAL).await?;
                self.note_reached(&mut at, &mut noted).await?;
            }
            if self.seen.reached > at.revision {
                let sign = line.builder.sign(StatusEvent::Progress(self.seen.reached));
                self.deliver(line, vec![sign]).await;
                let now = Progress { revision: self.seen.reached, ..at.clone() };
                self.note(&mut at, now).await?;
            }
            self.rest(period, &at).await?;
        }
        loop {
            let is_noted = self.seen.reached <= at.revision;
            let until = if is_noted { signed + SIGN_INTERVAL } else { noted + NOTE_INTERVAL };
            self.tell_next(line, &mut watcher, &at, until).await?;
            if signed.elapsed() >= SIGN_INTERVAL {
                let sign = line.builder.sign(StatusEvent::Progress(self.seen.reached));
                self.deliver(line, vec![sign]).await;
                signed = clock::now();
            }
            self.note_reached(&mut at, &mut noted).await?;
        }
    }

    /// Notes how far the sink was told, now and then.
    async fn note_reached(&mut self, at: &mut Progress, noted: &mut Instant) -> Result<(), Stop> {
        if self.seen.reached > at.revision && noted.elapsed() >= NOTE_INTERVAL {
            let now = Progress { revision: self.seen.reached, ..at.clone() };
            self.note(at, now).await?;
            *noted = clock::now();
        }
        Ok(())
    }

    /// Tells of the next changes, if there are some in time.
    async fn tell_next(
        &mut self,
        line: &mut SinkConnection,
        watcher: &mut Watcher,
        at: &Progress,
        until: Instant,
    ) -> Result<(), Stop> {
        let found = tokio::select! {
            biased;
            () = self.changed(at, |_| false) => return Err(Stop::Changed),
            found = watcher.next() => Some(found),
            () = tokio::time::sleep_until(until) => None,
        };
        match found {
            None => {}
            Some(Ok(found)) => {
                let events = self.events(line, &found);
                self.came(watcher.given().get().saturating_sub(self.seen.reached.get()), found.bytes());
                self.deliver(line, events).await;
            }
            Some(Err(WatchError::Compacted { oldest })) => return self.skip(line, at.clone(), oldest).await,
            Some(Err(WatchError::Failed(error))) => return Err(Stop::Trouble(error.to_string())),
        }
        self.seen.reached = watcher.given();
        self.saw(self.node.revision());
        Ok(())
    }

    fn events(&self, line: &SinkConnection, found: &ChangeBatch) -> Vec<Event> {
        let url = self.node.client_urls().into_iter().next();
        let changes = found.iter().map(|(change, _)| WatchEvent::from_state(&change.record));
        changes.flat_map(|change| line.builder.change(&change, url.as_deref())).collect()
    }

    /// Returns once all have arrived, however long that takes: whoever began anew would tell old changes behind newer ones.
    async fn deliver(&mut self, line: &mut SinkConnection, mut events: Vec<Event>) {
        let mut pause = RETRY_PAUSE_MIN;
        while !events.is_empty() {
            let before = events.len();
            match line.take(&mut events).await {
                Ok(()) => {}
                Err(why) => {
                    if events.len() < before {
                        pause = RETRY_PAUSE_MIN;
                    }
                    self.saw(self.node.revision());
                    self.tell(Some(why));
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                }
            }
        }
        if self.seen.trouble.is_some() {
            self.tell(None);
        }
    }
}
