//! Many watches on one stream, each under an id, with progress notifications on request.
//!
//! A progress notification comes after every change up to its revision, and is never below a delivered change. A watch
//! is authorized when it is created, after each read, and whenever permissions change. A previous value that was asked
//! for is delivered, or the watch ends. Only the changes of a start at the compaction revision come without it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Interval, MissedTickBehavior};

use super::WatchService;
use crate::clock;
use crate::latest_value;
use crate::node::{ChangeBatch, Node, SetUpdate, WatchError, WatchSet, WatchSpec};
use crate::service::client_memory::WatchPermit;
use crate::service::stream_access::authorize;
use crate::service::{Caller, ServiceError};
use crate::state::{Denial, Permission, Users};
use crate::types::{Revision, Selector};

/// The default time between the progress notifications of an idle watch. Kubernetes recommends this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The bounds of that time. The lower one is etcd's, and the upper one keeps the timer from overflowing.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_hours(365 * 24);

/// How often an idle stream checks that its caller's credential is still valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The most progress requests that wait on one stream. Further ones share the response of an earlier one.
const PROGRESS_REQUESTS_MAX: usize = 64;

/// How long a watch without a start revision waits for this node to catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// The same wait while there is no leader. It ends early if this node is cut off.
const ELECTION_TIME: Duration = Duration::from_secs(10);

const PERMISSIONS: &[Permission] = &[Permission::Watch];

/// A watch to add to a stream.
#[derive(Debug)]
pub(crate) struct NewWatch {
    /// `None` takes the next free id, from 0.
    pub(crate) id: Option<i64>,
    pub(crate) selector: Selector,
    /// The first revision to deliver, which may be in the future. `None` starts with the next change.
    pub(crate) start: Option<Revision>,
    pub(crate) previous: bool,
    pub(crate) puts: bool,
    pub(crate) deletes: bool,
    /// Whether it gets progress notifications while it is idle.
    pub(crate) notifies: bool,
}

/// Why a watch was not created.
#[derive(Debug)]
pub(crate) enum CreateError {
    DuplicateId,
    Service(ServiceError),
}

impl<E: Into<ServiceError>> From<E> for CreateError {
    fn from(error: E) -> Self {
        Self::Service(error.into())
    }
}

/// Why the server has ended a watch.
#[derive(Debug)]
pub(crate) enum EndReason {
    Compacted {
        oldest: Revision,
    },
    /// The caller has lost the permission.
    Denied,
    /// The previous values of this revision exceed the limit.
    PreviousTooLarge(Revision),
}

/// What a stream delivers.
#[derive(Debug)]
pub(crate) enum StreamUpdate {
    /// Whole revisions in order. The watch now has all changes up to `revision`.
    Changes { id: i64, batches: Vec<ChangeBatch>, revision: Revision },
    /// This watch, or every watch, has all changes up to `revision`.
    Progress { id: Option<i64>, revision: Revision },
    /// Nothing follows for this watch.
    Ended { id: i64, reason: EndReason },
}

struct OpenWatch {
    selector: Selector,
    /// The lowest revision for a progress notification. After a lower one, a client would resume before the watch's
    /// start.
    floor: Revision,
    /// The store's revision when the watch was created.
    created_at: Revision,
    /// Whether the watch filters out both puts and deletes.
    is_muted: bool,
    notifies: bool,
    /// Whether the watch delivered changes in the current progress interval.
    was_active: bool,
    is_progress_due: bool,
    _permit: WatchPermit,
}

/// The watches of one client stream. Updates must be sent in order, and before the result of a later call.
pub(crate) struct WatchStream {
    node: Node,
    caller: Caller,
    set: WatchSet,
    watches: BTreeMap<i64, OpenWatch>,
    next_id: i64,
    users: Option<latest_value::Receiver<Users>>,
    ticks: Interval,
    checks: Interval,
    /// The revision of this node at each progress request that has no response yet.
    requests: VecDeque<Revision>,
    /// The revision of this node when progress notifications became due.
    due: Option<Revision>,
}

impl WatchService {
    /// Opens a stream without watches.
    pub(crate) fn open_stream(&self, caller: Caller) -> Result<WatchStream, ServiceError> {
        let progress_interval = self.context.etcd.progress_interval.unwrap_or(PROGRESS_INTERVAL);
        Ok(WatchStream {
            node: self.context.node.clone(),
            caller,
            set: self.context.node.watch_set()?,
            watches: BTreeMap::new(),
            next_id: 0,
            users: self.context.node.subscribe_users(),
            ticks: every(progress_interval.clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX)),
            checks: every(CHECK_INTERVAL),
            requests: VecDeque::new(),
            due: None,
        })
    }

    /// Adds a watch to a stream. Returns its id and the current revision, after which a watch without a start begins.
    /// Call [`WatchStream::catch_up`] before such a watch.
    pub(crate) async fn add_watch(
        &self,
        stream: &mut WatchStream,
        watch: NewWatch,
    ) -> Result<(i64, Revision), CreateError> {
        let NewWatch { id, selector, start, previous, puts, deletes, notifies } = watch;
        if start.is_none() {
            // The watch must not deliver a write that was acknowledged before it.
            self.context.await_acknowledged_writes().await;
        }
        self.context.node.confirm_permissions(self.context.deadline(None)).await?;
        self.context.check(&stream.caller, PERMISSIONS, (&selector).into())?;
        if id.is_some_and(|id| stream.watches.contains_key(&id)) {
            return Err(CreateError::DuplicateId);
        }
        let permit = self.context.client_memory.watch(&selector)?;
        let id = id.unwrap_or_else(|| stream.free_id());
        let mut current = self.context.node.revision();
        let behind = start.map_or(current, |start| Revision::new(start.get().saturating_sub(1)));
        let only = (!puts || !deletes).then_some(!puts);
        let spec = WatchSpec { selector: selector.clone(), behind, previous, deletes: only };
        match start {
            Some(_) => stream.set.insert(id, spec),
            None => current = stream.set.insert_current(id, spec),
        }
        let watch = OpenWatch {
            selector,
            floor: start.unwrap_or(current),
            created_at: current,
            is_muted: !puts && !deletes,
            notifies,
            was_active: false,
            is_progress_due: false,
            _permit: permit,
        };
        stream.watches.insert(id, watch);
        Ok((id, current))
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(clock::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

async fn changed(users: &mut Option<latest_value::Receiver<Users>>) {
    let Some(receiver) = users else { return std::future::pending().await };
    if receiver.changed().await.is_err() {
        // The node stops, which ends the stream.
        *users = None;
    }
}

impl WatchStream {
    fn free_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id += 1;
            if !self.watches.contains_key(&id) {
                return id;
            }
        }
    }

    /// A function that waits until this node has applied every write that any node has acknowledged, or times out. Each
    /// call takes a round trip.
    pub(crate) fn catch_up(&self) -> impl Fn() -> BoxFuture<'static, ()> + Send + Sync + use<> {
        let node = self.node.clone();
        move || {
            let node = node.clone();
            async move {
                let limit = if node.leader().is_some() { CATCH_UP_TIME } else { ELECTION_TIME };
                node.catch_up(clock::now() + limit).await;
            }
            .boxed()
        }
    }

    /// The store's revision when this watch was created.
    pub(crate) fn created_at(&self, id: i64) -> Option<Revision> {
        self.watches.get(&id).map(|watch| watch.created_at)
    }

    /// Ends a watch, and returns whether it existed.
    pub(crate) fn cancel(&mut self, id: i64) -> bool {
        let existed = self.watches.remove(&id).is_some();
        if existed {
            self.set.remove(id);
        }
        existed
    }

    /// Asks for a progress notification with the current revision or a later one.
    pub(crate) fn request_progress(&mut self) {
        self.requests.truncate(PROGRESS_REQUESTS_MAX - 1);
        self.requests.push_back(self.node.revision());
    }

    /// The next updates, possibly none. An error ends the stream; its watches can resume on a new one. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Vec<StreamUpdate>, ServiceError> {
        let sync = self.requests.front().copied().or(self.due);
        let update = tokio::select! {
            biased;
            () = changed(&mut self.users) => return self.end_unauthorized(),
            _ = self.ticks.tick() => return self.tick().map(|()| Vec::new()),
            _ = self.checks.tick() => return self.check_caller().map(|()| Vec::new()),
            update = self.set.next(sync) => update,
        };
        self.updates(update)
    }

    /// Undoes the last update, for a front end that can't send these changes yet. [`Self::read_again`] must follow.
    pub(crate) fn put_back(&mut self, batches: Vec<ChangeBatch>) {
        self.set.put_back(batches);
    }

    /// The changes that were put back, or the first of them, unless their watch has ended since.
    pub(crate) async fn read_again(&mut self) -> Result<Option<StreamUpdate>, ServiceError> {
        match self.set.read().await {
            Some(update) => Ok(self.updates(update)?.pop()),
            None => Ok(None),
        }
    }

    fn updates(&mut self, update: SetUpdate) -> Result<Vec<StreamUpdate>, ServiceError> {
        match update {
            SetUpdate::Changes { id, batches, revision } => Ok(Vec::from_iter(self.deliver(id, batches, revision)?)),
            SetUpdate::Failed { id, error: WatchError::Compacted { oldest } } => {
                Ok(vec![self.end(id, EndReason::Compacted { oldest })])
            }
            SetUpdate::Failed { error: WatchError::Failed(error), .. } => Err(error.into()),
            SetUpdate::Synced(revision) => self.check_caller().map(|()| self.progress(revision)),
        }
    }

    fn end(&mut self, id: i64, reason: EndReason) -> StreamUpdate {
        self.cancel(id);
        StreamUpdate::Ended { id, reason }
    }

    /// Fails if the caller's credential is no longer valid, or this node cannot know.
    fn check_caller(&self) -> Result<(), ServiceError> {
        self.node.check_permissions_current()?;
        Ok(self.caller.check(&self.node.users())?)
    }

    /// Whether the caller has lost the permission for this watch. An error concerns the whole stream.
    fn is_denied(&self, watch: &OpenWatch) -> Result<bool, ServiceError> {
        match authorize(&self.node, &self.caller, PERMISSIONS, (&watch.selector).into()) {
            Err(ServiceError::Denied(Denial::NotAllowed { .. })) => Ok(true),
            outcome => outcome.map(|()| false),
        }
    }

    fn end_unauthorized(&mut self) -> Result<Vec<StreamUpdate>, ServiceError> {
        self.check_caller()?;
        let mut denied = Vec::new();
        for (id, watch) in &self.watches {
            denied.extend(self.is_denied(watch)?.then_some(*id));
        }
        Ok(denied.into_iter().map(|id| self.end(id, EndReason::Denied)).collect())
    }

    fn deliver(
        &mut self,
        id: i64,
        batches: Vec<ChangeBatch>,
        revision: Revision,
    ) -> Result<Option<StreamUpdate>, ServiceError> {
        let Some(watch) = self.watches.get(&id).filter(|watch| !watch.is_muted) else { return Ok(None) };
        // After the read: a revocation that was committed before these changes is applied by now.
        if self.is_denied(watch)? {
            return Ok(Some(self.end(id, EndReason::Denied)));
        }
        if let Some(missing) = batches.iter().find_map(ChangeBatch::first_missing_previous) {
            let oldest = self.set.compacted();
            let reason =
                if missing <= oldest { EndReason::Compacted { oldest } } else { EndReason::PreviousTooLarge(missing) };
            return Ok(Some(self.end(id, reason)));
        }
        self.watches.entry(id).and_modify(|watch| {
            watch.was_active = true;
            watch.is_progress_due = false;
        });
        Ok(Some(StreamUpdate::Changes { id, batches, revision }))
    }

    /// Makes a progress notification due for each watch that wants one and was idle for an interval.
    fn tick(&mut self) -> Result<(), ServiceError> {
        for watch in self.watches.values_mut().filter(|watch| watch.notifies) {
            if !std::mem::take(&mut watch.was_active) {
                watch.is_progress_due = true;
                self.due.get_or_insert_with(|| self.node.revision());
            }
        }
        self.check_caller()
    }

    /// The notifications that are owed, now that every watch is at this revision.
    fn progress(&mut self, revision: Revision) -> Vec<StreamUpdate> {
        let answered = self.requests.iter().take_while(|requested| **requested <= revision).count();
        self.requests.drain(..answered);
        self.due = None;
        let have_all_started = self.watches.values().all(|watch| watch.floor <= revision);
        let mut updates = Vec::new();
        if have_all_started {
            updates.resize_with(answered, || StreamUpdate::Progress { id: None, revision });
        }
        for (id, watch) in &mut self.watches {
            // A watch with a future start revision prevents a stream-wide progress response, so the other watches each
            // get their own.
            let is_owed = std::mem::take(&mut watch.is_progress_due) || answered > 0 && !have_all_started;
            if is_owed && watch.floor <= revision {
                updates.push(StreamUpdate::Progress { id: Some(*id), revision });
            }
        }
        updates
    }
}
