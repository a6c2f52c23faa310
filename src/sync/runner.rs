//! Runs one sync in a loop. The steps are in `mirror` and `feed`.
//!
//! The next step depends only on replicated state, so any leader can continue. A failure is reported in the sync's
//! status and retried.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;

use super::files::{SyncFiles, with_sync_options};
use super::source::Pager;
use super::source_faults::SourceFaults;
use super::switchover::SwitchoverAttempt;
use super::user_copier::{CopyError, UserCopier};
use super::{Context, EventSink};
use crate::client::{Builder, Error};
use crate::clock::{self, Instant};
use crate::host::tasks::Tasks;
use crate::node::{Node, ReadError, ReadOptions, SourceStatus, WriteError};
use crate::state::{
    Mirror, MirrorChange, MirrorProgress, MirrorRejection, MirrorStep, Mirrors, Page, RangeRead, Rejection, StateView,
};
use crate::storage::Order;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{KeyRange, Revision, redact_urls};
use crate::wire::{Code, SyncDeclaration};
use crate::{host, latest_value};

/// How long one command may take.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The backoff between retries.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
const SWITCH_PAUSE_MAX: Duration = Duration::from_secs(1);

/// How many unsynced revisions are remembered with their time. Beyond that, the last entry is replaced.
const UNSYNCED_MAX: usize = 1_000;

/// The most keys and bytes that are read or replicated in one batch. The last value may exceed the limit.
pub(super) const BATCH_KEYS_MAX: usize = 500;
pub(super) const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The state of one running sync.
pub(super) struct SyncRunner {
    pub(super) node: Node,
    pub(super) name: String,
    pub(super) mirrors: latest_value::Receiver<Mirrors>,
    pub(super) files: SyncFiles,
    pub(super) client: Builder,
    /// Receives the events of a feed in place of its declared sink.
    pub(super) sink: Option<EventSink>,
    /// For work that must outlive this runner, until the node stops.
    pub(super) tasks: Tasks,
    pub(super) status: SourceStatus,
    /// The index, in the sync's declaration, of the source member that is tried first.
    pub(super) member: usize,
    pub(super) pager: Pager,
    pub(super) attempt: SwitchoverAttempt,
    /// The faults at the source for which this runner has started a comparison.
    pub(super) source_faults: SourceFaults,
    /// Shared with `user_task`, so that a switchover's pass and a periodic one take turns.
    pub(super) user_copier: Arc<Mutex<UserCopier>>,
    /// The source revisions that are not synced yet, with the time at which they were first seen; oldest first.
    unsynced: VecDeque<(Instant, Revision)>,
    /// The revisions and bytes received so far.
    received: (u64, u64),
}

/// Why a round ends early.
pub(super) enum Interrupt {
    /// The replicated state has changed; start a new round.
    Changed,
    /// The revision to read has been compacted.
    Compacted,
    Failed(String),
}

impl Interrupt {
    /// The reason, for a message.
    pub(super) fn into_reason(self) -> String {
        match self {
            Self::Failed(why) => why,
            Self::Changed | Self::Compacted => "the sync or its source changed meanwhile; try again".to_owned(),
        }
    }
}

impl From<Error> for Interrupt {
    fn from(error: Error) -> Self {
        let hint = match &error {
            Error::Refused(problem) if problem.is_certificate_rejection() => "",
            _ if error.code() == Some(Code::Unauthenticated) => {
                "; --remote-token-file must contain a token that is valid at the source"
            }
            _ => "",
        };
        Self::Failed(with_sync_options(&format!("the source: {error}{hint}")))
    }
}

impl From<WriteError> for Interrupt {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Rejected(Rejection::Mirror(
                MirrorRejection::Moved { .. } | MirrorRejection::Unknown { .. },
            )) => Self::Changed,
            error => Self::Failed(error.to_string()),
        }
    }
}

impl From<CopyError> for Interrupt {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Changed => Self::Changed,
            CopyError::Failed(why) => Self::Failed(format!("users are not copied: {why}")),
        }
    }
}

impl SyncRunner {
    pub(super) fn new(context: Context, name: String, mirrors: latest_value::Receiver<Mirrors>) -> Self {
        let Context { node, files, client, sink, tasks } = context;
        let status = SourceStatus::default();
        let attempt = SwitchoverAttempt::inherited();
        let unsynced = VecDeque::new();
        let user_copier = Arc::new(Mutex::new(UserCopier::new(node.clone(), name.clone())));
        Self {
            node,
            name,
            mirrors,
            files,
            client,
            sink,
            tasks,
            status,
            member: 0,
            pager: Pager::default(),
            attempt,
            source_faults: SourceFaults::new(),
            user_copier,
            unsynced,
            received: (0, 0),
        }
    }

    /// Runs rounds until the task is cancelled.
    pub(super) async fn run(mut self) {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let began_at = self.node.mirrors().get(&self.name).map(|mirror| mirror.progress.clone());
            match self.run_round().await {
                Ok(()) | Err(Interrupt::Changed | Interrupt::Compacted) => {
                    self.report(None);
                    // Pause to avoid a busy loop: after a failover, a round can end although nothing has changed.
                    tokio::time::sleep(RETRY_PAUSE_MIN).await;
                }
                Err(Interrupt::Failed(why)) => {
                    self.report(Some(why));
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

    /// Runs the step that the sync's state calls for, until that state changes.
    async fn run_round(&mut self) -> Result<(), Interrupt> {
        // A feed that has paused itself is cancelled a moment later.
        let mirror = self.node.mirrors().get(&self.name).filter(|mirror| !mirror.is_paused).cloned();
        let mirror = mirror.ok_or(Interrupt::Changed)?;
        let declaration: SyncDeclaration = serde_json::from_slice(&mirror.declaration)
            .map_err(|error| Interrupt::Failed(format!("its declaration can't be read: {error}")))?;
        if mirror.is_feed() {
            return Box::pin(self.feed(mirror, &declaration)).await;
        }
        if mirror.is_switching {
            return Box::pin(self.switch(mirror, &declaration)).await;
        }
        self.attempt = SwitchoverAttempt::none();
        Box::pin(self.mirror(mirror, &declaration)).await
    }

    /// Publishes the sync's status, with the reason why it is stuck, if it is.
    pub(super) fn report(&mut self, trouble: Option<String>) {
        // Errors of libraries and of the other cluster may quote URLs.
        let trouble = trouble.map(|why| redact_urls(&why));
        if let Some(why) = trouble.as_ref().filter(|why| self.status.trouble.as_ref() != Some(why)) {
            tracing::warn!(sync = self.name, why, "a sync is stuck");
        }
        let reached = self.node.mirrors().get(&self.name).map_or(Revision::ZERO, |mirror| mirror.progress.revision);
        while self.unsynced.front().is_some_and(|(_, revision)| *revision <= reached.max(self.status.reached)) {
            self.unsynced.pop_front();
        }
        self.status.behind_since = self.unsynced.front().map(|(since, _)| *since);
        self.status.trouble = trouble;
        self.node.syncs().set_source_status(&self.name, Some(self.status.clone()));
    }

    pub(super) fn observe_revision(&mut self, revision: Revision) {
        self.status.at = Some(clock::wall());
        if revision > self.status.revision {
            self.status.revision = revision;
            if self.unsynced.len() == UNSYNCED_MAX {
                self.unsynced.pop_back();
            }
            self.unsynced.push_back((clock::now(), revision));
        }
        self.report(self.status.trouble.clone());
    }

    /// Updates the average size of a revision.
    pub(super) fn count_received(&mut self, revisions: u64, bytes: usize) {
        self.received = (self.received.0 + revisions, self.received.1 + bytes as u64);
        self.status.revision_bytes = self.received.1 / self.received.0.max(1);
    }

    /// Applies steps to the replicated state.
    pub(super) async fn apply_steps(&mut self, was: &MirrorProgress, steps: Vec<MirrorStep>) -> Result<(), Interrupt> {
        self.propose(MirrorChange::Take { name: self.name.clone(), was: was.clone(), steps }).await
    }

    /// Proposes a change that advances the sync, and waits until it is applied.
    pub(super) async fn propose(&mut self, change: MirrorChange) -> Result<(), Interrupt> {
        self.node.change_mirrors(change, clock::now() + COMMAND_TIMEOUT).await?;
        self.report(None);
        Ok(())
    }

    /// Saves the progress without changing any key.
    pub(super) async fn save_progress(
        &mut self,
        was: &mut MirrorProgress,
        now: MirrorProgress,
    ) -> Result<(), Interrupt> {
        self.apply_steps(was, vec![MirrorStep { now: now.clone(), writes: Vec::new() }]).await?;
        *was = now;
        Ok(())
    }

    /// A view of the local keys, now or at a revision.
    pub(super) async fn view(&self, at_revision: Option<Revision>) -> Result<StateView, Interrupt> {
        local_view(&self.node, at_revision).await
    }

    /// A page of local keys.
    pub(super) async fn page(&self, range: KeyRange, at_revision: Option<Revision>) -> Result<Page, Interrupt> {
        let view = self.view(at_revision).await?;
        let read = RangeRead {
            range,
            order: Order::Ascending,
            limit: BATCH_KEYS_MAX,
            bytes_max: BATCH_BYTES_MAX,
            keys_only: false,
        };
        let reading = host::blocking(move || view.range(&read));
        reading.await.map_err(|error| local_read_failed(&error))?.map_err(|error| local_read_failed(&error))
    }

    /// Returns once the replicated progress differs from `at`, or `is_other` holds.
    pub(super) async fn changed(&mut self, at: &MirrorProgress, is_other: impl Fn(&Mirror) -> bool) {
        loop {
            let is_as_before = |mirror: &Mirror| mirror.progress == *at && !is_other(mirror);
            let is_same = self.mirrors.borrow_and_update().get(&self.name).is_some_and(is_as_before);
            if !is_same || self.mirrors.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits for one period, unless the sync's state changes.
    pub(super) async fn wait_for_period(&mut self, period: Duration, at: &MirrorProgress) -> Result<(), Interrupt> {
        tokio::select! {
            biased;
            () = tokio::time::sleep(period) => Ok(()),
            () = self.changed(at, |mirror| mirror.is_switching) => Err(Interrupt::Changed),
        }
    }
}

pub(super) async fn local_view(node: &Node, at_revision: Option<Revision>) -> Result<StateView, Interrupt> {
    let options = ReadOptions::linearizable(at_revision, clock::now() + COMMAND_TIMEOUT);
    node.read(options).await.map(|read| read.view).map_err(|error| match error {
        ReadError::Compacted { .. } => Interrupt::Compacted,
        error => local_read_failed(&error),
    })
}

/// The error for a failed local read.
pub(super) fn local_read_failed(error: &dyn std::fmt::Display) -> Interrupt {
    Interrupt::Failed(format!("cannot read the local keys: {error}"))
}

/// The smallest key range that contains all of the prefixes.
pub(super) fn covering_range<'a>(prefixes: impl Iterator<Item = &'a str> + Clone) -> Result<KeyRange, Interrupt> {
    let ranges = prefixes.map(|prefix| range(prefix, None)).collect::<Result<Vec<_>, _>>()?;
    let start = ranges.iter().map(|range| range.start().clone()).min().unwrap_or_default();
    let is_open = ranges.iter().any(|range| range.end().is_none());
    let end = ranges.iter().filter_map(|range| range.end().cloned()).max().filter(|_| !is_open);
    KeyRange::new(start, end).map_err(|error| Interrupt::Failed(error.to_string()))
}

/// All keys with a prefix; with `after`, only the keys after that one, which is given without the prefix.
pub(super) fn range(prefix: &str, after: Option<&Bytes>) -> Result<KeyRange, Interrupt> {
    let wrong = |error: crate::types::InvalidRange| Interrupt::Failed(error.to_string());
    let all = KeyRange::prefix(prefix.to_owned()).map_err(wrong)?;
    match after {
        None => Ok(all),
        Some(after) => KeyRange::new(bound_after(prefix, after), all.end().cloned()).map_err(wrong),
    }
}

/// The range bound just after the key `prefix` + `rest`. A key over the length limit is truncated, which skips no valid
/// key.
pub(super) fn bound_after(prefix: &str, rest: &[u8]) -> Bytes {
    let mut bound = [prefix.as_bytes(), rest].concat();
    bound.truncate(KEY_BYTES_MAX);
    bound.push(0);
    bound.into()
}
