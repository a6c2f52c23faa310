//! Runs one sync in a loop. The steps are in `mirror` and `feed`.
//!
//! The next step depends only on replicated state, so any leader can continue. A failure is reported in the sync's
//! status and retried.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::files::Files;
use super::switch::Attempt;
use super::{Context, EventSink};
use crate::client::Error;
use crate::clock::{self, Instant};
use crate::host;
use crate::latest_value;
use crate::node::{Consistency, Node, ReadError, ReadOptions, SourceStatus, WriteError};
use crate::state::{
    Mirror, MirrorChange, MirrorRefusal, MirrorStep, Mirrors, Page, Progress, RangeRead, Rejection, StateView,
};
use crate::storage::Order;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{KeyRange, Revision, redact_urls};
use crate::wire::{Code, SyncDeclaration};

/// How long one command may take.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Pauses between tries.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
const SWITCH_PAUSE_MAX: Duration = Duration::from_secs(1);

/// So many revisions are remembered by when they were seen; behind them only the newest.
const AHEAD_MAX: usize = 1_000;

/// The most keys and bytes of them that are read or brought over at once; a few more by the last.
pub(super) const KEYS_AT_ONCE: usize = 500;
pub(super) const BYTES_AT_ONCE: usize = 1024 * 1024;

/// See the module.
pub(super) struct SyncRunner {
    pub(super) node: Node,
    pub(super) name: String,
    pub(super) news: latest_value::Receiver<Mirrors>,
    pub(super) files: Files,
    /// Receives the events of a feed in place of its declared sink.
    pub(super) sink: Option<EventSink>,
    /// For work that must outlive this runner, until the node stops.
    pub(super) tasks: TaskTracker,
    pub(super) stopping: CancellationToken,
    pub(super) seen: SourceStatus,
    /// The position of the source's member that is tried first.
    pub(super) member: usize,
    pub(super) attempt: Attempt,
    /// When revisions were first seen that it does not have yet; the oldest first.
    ahead: VecDeque<(Instant, Revision)>,
    /// How many revisions and bytes of them came so far.
    came: (u64, u64),
}

/// Why it does not come further now.
pub(super) enum Stop {
    /// The state says something else than before: look again.
    Changed,
    /// What was to be read was given up.
    Compacted,
    Trouble(String),
}

impl Stop {
    /// The reason, for a message.
    pub(super) fn into_reason(self) -> String {
        match self {
            Self::Trouble(why) => why,
            Self::Changed | Self::Compacted => "the sync or its source changed meanwhile; try again".to_owned(),
        }
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        let hint = match error.code() {
            Some(Code::Unauthenticated) => "; --remote-token-file must contain a token that is valid at the source",
            _ => "",
        };
        Self::Trouble(format!("the source: {error}{hint}"))
    }
}

impl From<WriteError> for Stop {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Rejected(Rejection::Mirror(MirrorRefusal::Moved { .. } | MirrorRefusal::Unknown { .. })) => {
                Self::Changed
            }
            error => Self::Trouble(error.to_string()),
        }
    }
}

impl SyncRunner {
    pub(super) fn new(context: Context, name: String, news: latest_value::Receiver<Mirrors>) -> Self {
        let Context { node, files, sink, tasks, stopping } = context;
        let (seen, attempt, ahead) = (SourceStatus::default(), Attempt::inherited(), VecDeque::new());
        Self { node, name, news, files, sink, tasks, stopping, seen, member: 0, attempt, ahead, came: (0, 0) }
    }

    /// Never ends by itself.
    pub(super) async fn run(mut self) {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let began_at = self.node.mirrors().get(&self.name).map(|mirror| mirror.progress.clone());
            match self.go_on().await {
                Ok(()) | Err(Stop::Changed | Stop::Compacted) => {
                    self.tell(None);
                    // Where nothing has changed, another leader may have taken over.
                    tokio::time::sleep(RETRY_PAUSE_MIN).await;
                }
                Err(Stop::Trouble(why)) => {
                    self.tell(Some(why));
                    // The source may be read-only during a switchover, so its rounds do not back off as far.
                    let is_switching = self.node.mirrors().get(&self.name).is_some_and(|mirror| mirror.is_switching);
                    tokio::time::sleep(if is_switching { pause.min(SWITCH_PAUSE_MAX) } else { pause }).await;
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                }
            }
            if self.node.mirrors().get(&self.name).map(|mirror| mirror.progress.clone()) != began_at {
                pause = RETRY_PAUSE_MIN;
            }
        }
    }

    /// Does what comes next, until something else does.
    async fn go_on(&mut self) -> Result<(), Stop> {
        let mirror = self.node.mirrors().get(&self.name).cloned().ok_or(Stop::Changed)?;
        let declaration: SyncDeclaration = serde_json::from_slice(&mirror.declaration)
            .map_err(|error| Stop::Trouble(format!("its declaration can't be read: {error}")))?;
        if mirror.is_feed() {
            return Box::pin(self.feed(mirror, &declaration)).await;
        }
        if mirror.is_switching {
            return Box::pin(self.switch(mirror, &declaration)).await;
        }
        self.attempt = Attempt::none();
        Box::pin(self.mirror(mirror, &declaration)).await
    }

    /// Has everybody know what hinders it, if anything does.
    pub(super) fn tell(&mut self, trouble: Option<String>) {
        // Errors of libraries and of the other cluster may quote URLs.
        let trouble = trouble.map(|why| redact_urls(&why));
        if let Some(why) = trouble.as_ref().filter(|why| self.seen.trouble.as_ref() != Some(why)) {
            tracing::warn!(sync = self.name, why, "a sync is stuck");
        }
        let reached = self.node.mirrors().get(&self.name).map_or(Revision::ZERO, |mirror| mirror.progress.revision);
        while self.ahead.front().is_some_and(|(_, revision)| *revision <= reached.max(self.seen.reached)) {
            self.ahead.pop_front();
        }
        self.seen.behind_since = self.ahead.front().map(|(since, _)| *since);
        self.seen.trouble = trouble;
        self.node.note_source(&self.name, Some(self.seen.clone()));
    }

    pub(super) fn saw(&mut self, revision: Revision) {
        self.seen.at = Some(clock::wall());
        if revision > self.seen.revision {
            self.seen.revision = revision;
            if self.ahead.len() == AHEAD_MAX {
                self.ahead.pop_back();
            }
            self.ahead.push_back((clock::now(), revision));
        }
        self.tell(self.seen.trouble.clone());
    }

    /// Takes note of how much some revisions have brought.
    pub(super) fn came(&mut self, revisions: u64, bytes: usize) {
        self.came = (self.came.0 + revisions, self.came.1 + bytes as u64);
        self.seen.revision_bytes = self.came.1 / self.came.0.max(1);
    }

    /// Brings steps into the state.
    pub(super) async fn take(&mut self, was: &Progress, steps: Vec<MirrorStep>) -> Result<(), Stop> {
        self.propose(MirrorChange::Take { name: self.name.clone(), was: was.clone(), steps }).await
    }

    /// Applies a change that makes progress.
    pub(super) async fn propose(&mut self, change: MirrorChange) -> Result<(), Stop> {
        self.node.change_mirrors(change, clock::now() + COMMAND_TIMEOUT).await?;
        self.tell(None);
        Ok(())
    }

    /// Notes how far it has come without a change of keys.
    pub(super) async fn note(&mut self, was: &mut Progress, now: Progress) -> Result<(), Stop> {
        self.take(was, vec![MirrorStep { now: now.clone(), writes: Vec::new() }]).await?;
        *was = now;
        Ok(())
    }

    /// What stands here, now or at a revision.
    pub(super) async fn view(&self, at_revision: Option<Revision>) -> Result<StateView, Stop> {
        let options = ReadOptions {
            consistency: Consistency::Linearizable,
            min_revision: None,
            at_revision,
            local_only: false,
            deadline: clock::now() + COMMAND_TIMEOUT,
        };
        self.node.read(options).await.map(|read| read.view).map_err(|error| match error {
            ReadError::Compacted { .. } => Stop::Compacted,
            error => unread(&error),
        })
    }

    /// A page of it.
    pub(super) async fn page(&self, range: KeyRange, at_revision: Option<Revision>) -> Result<Page, Stop> {
        let view = self.view(at_revision).await?;
        let read = RangeRead {
            range,
            order: Order::Ascending,
            limit: KEYS_AT_ONCE,
            bytes_max: BYTES_AT_ONCE,
            keys_only: false,
        };
        let reading = host::blocking(move || view.range(&read));
        reading.await.map_err(|error| unread(&error))?.map_err(|error| unread(&error))
    }

    /// Returns once its state is none that it has left itself, or `is_other` says so.
    pub(super) async fn changed(&mut self, at: &Progress, is_other: impl Fn(&Mirror) -> bool) {
        loop {
            let is_as_before = |mirror: &Mirror| mirror.progress == *at && !is_other(mirror);
            let is_same = self.news.borrow_and_update().get(&self.name).is_some_and(is_as_before);
            if !is_same || self.news.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits, unless there is something else to do.
    pub(super) async fn rest(&mut self, period: Duration, at: &Progress) -> Result<(), Stop> {
        tokio::select! {
            biased;
            () = tokio::time::sleep(period) => Ok(()),
            () = self.changed(at, |mirror| mirror.is_switching) => Err(Stop::Changed),
        }
    }
}

/// That something here can't be read.
pub(super) fn unread(error: &dyn std::fmt::Display) -> Stop {
    Stop::Trouble(format!("cannot read the local keys: {error}"))
}

/// The keys from the first to the last of all prefixes.
pub(super) fn covering<'a>(prefixes: impl Iterator<Item = &'a str> + Clone) -> Result<KeyRange, Stop> {
    let ranges = prefixes.map(|prefix| range(prefix, None)).collect::<Result<Vec<_>, _>>()?;
    let start = ranges.iter().map(|range| range.start().clone()).min().unwrap_or_default();
    let is_open = ranges.iter().any(|range| range.end().is_none());
    let end = ranges.iter().filter_map(|range| range.end().cloned()).max().filter(|_| !is_open);
    KeyRange::new(start, end).map_err(|error| Stop::Trouble(error.to_string()))
}

/// All keys with a prefix; only those behind one, given without it.
pub(super) fn range(prefix: &str, behind: Option<&Bytes>) -> Result<KeyRange, Stop> {
    let wrong = |error: crate::types::InvalidRange| Stop::Trouble(error.to_string());
    let all = KeyRange::prefix(prefix.to_owned()).map_err(wrong)?;
    match behind {
        None => Ok(all),
        Some(behind) => KeyRange::new(bound_after(prefix, behind), all.end().cloned()).map_err(wrong),
    }
}

/// The bound just after a key, given as prefix and rest. The key may be too long: no valid key lies between it and its truncation.
pub(super) fn bound_after(prefix: &str, rest: &[u8]) -> Bytes {
    let mut bound = [prefix.as_bytes(), rest].concat();
    bound.truncate(KEY_BYTES_MAX);
    bound.push(0);
    bound.into()
}
