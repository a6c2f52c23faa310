//! The leader's side of local reads: the grants that it has given, and the commits that wait for them (ADR 28).
//!
//! While a reader's grant is live, openraft gets no acknowledgement of an entry that this reader has not acknowledged.
//! Grants expire on the monotonic clock here. If that stops during a suspend, they only stay live longer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::{StreamExt, stream};

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::config::Timers;
use crate::raft::health::contacts::OVERDUE_ROUND_TRIPS;
use crate::raft::peer::messages::GrantRefusal;
use crate::raft::suspension::Suspension;
use crate::raft::types::{LogId, Responses};
use crate::types::NodeId;

/// A reader is slow if it lags another follower or the witness by more than this, or by more than both a heartbeat
/// interval and three round trips. This plus one lease is the longest that a reader can stop all commits.
const LAG_MAX: Duration = Duration::from_millis(250);

/// The progress of a member that has lagged for this long is dropped. The member may have been removed.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(60);

/// The grants that this node has given as leader. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct Grants(latest_value::Sender<GrantTable>);

#[derive(Default)]
struct GrantTable {
    /// When each reader's grants expire. They outlast this node's leadership.
    expiries: BTreeMap<NodeId, Instant>,
    followers: BTreeMap<NodeId, FollowerProgress>,
    /// The last entry that any follower has acknowledged.
    newest: Option<LogId>,
    /// The number of [`GrantPause`]s.
    pauses: usize,
    timers: Timers,
}

struct FollowerProgress {
    acknowledged: LogId,
    /// An entry that only other followers have acknowledged, and since when.
    missing: Option<(LogId, Instant)>,
    tracked_since: Instant,
    /// As of its last request for a grant.
    rtt: Duration,
    suspension: Suspension,
}

impl FollowerProgress {
    fn lag_max(&self, timers: Timers) -> Duration {
        (self.rtt * OVERDUE_ROUND_TRIPS).max(timers.heartbeat).min(LAG_MAX)
    }
}

impl GrantTable {
    fn record(&mut self, member: NodeId, acknowledged: LogId) {
        if self.newest.is_some_and(|newest| newest.leader_id < acknowledged.leader_id) {
            // This node was elected again.
            self.followers.clear();
        }
        self.newest = self.newest.max(Some(acknowledged));
        let tracked_since = clock::now();
        let suspension = Suspension::default();
        let first = FollowerProgress { acknowledged, missing: None, tracked_since, rtt: Duration::ZERO, suspension };
        let progress = self.followers.entry(member).or_insert(first);
        progress.acknowledged = progress.acknowledged.max(acknowledged);
        self.suspend_slow_followers();
    }

    fn suspend_slow_followers(&mut self) {
        let now = clock::now();
        self.followers.retain(|id, progress| {
            let lag = progress.missing.map_or(Duration::ZERO, |(_, since)| now - since);
            if lag > progress.lag_max(self.timers) {
                // Lag without a grant, as in a planned restart, has stalled no write. So it does not lengthen the pause.
                if !progress.suspension.is_active() && self.expiries.get(id).is_none_or(|expiry| *expiry <= now) {
                    progress.suspension = Suspension::default();
                }
                progress.suspension.begin();
            }
            let candidates = [progress.missing, self.newest.map(|newest| (newest, now))];
            progress.missing = candidates.into_iter().flatten().find(|(entry, _)| *entry > progress.acknowledged);
            lag < PROGRESS_AGE_MAX
        });
    }

    fn grant(&mut self, reader: NodeId, length: Duration) -> Result<Duration, GrantRefusal> {
        self.suspend_slow_followers();
        let progress = self
            .followers
            .get(&reader)
            .filter(|progress| progress.tracked_since.elapsed() > progress.lag_max(self.timers));
        if progress.ok_or(GrantRefusal::Unavailable)?.suspension.is_active() {
            return Err(GrantRefusal::SlowReader);
        }
        if self.pauses > 0 {
            return Err(GrantRefusal::Unavailable);
        }
        let now = clock::now();
        self.expiries.retain(|_, expiry| now < *expiry);
        let expiry = self.expiries.entry(reader).or_insert(now);
        *expiry = (*expiry).max(now + length);
        Ok(length)
    }

    fn live(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.expiries.iter().map(|(reader, expiry)| (*reader, *expiry)).filter(|(_, expiry)| clock::now() < *expiry)
    }

    /// The last expiry among the live readers that have not acknowledged `entry`.
    fn withheld_until(&self, entry: Option<LogId>) -> Option<Instant> {
        let lacks_entry = |reader| self.followers.get(&reader).map(|progress| progress.acknowledged) < entry;
        self.live().filter(|(reader, _)| lacks_entry(*reader)).map(|(_, expiry)| expiry).max()
    }
}

/// Prevents new grants until it is dropped.
pub(crate) struct GrantPause(Grants);

impl Drop for GrantPause {
    fn drop(&mut self) {
        self.0.0.send_modify(|table| table.pauses -= 1);
    }
}

impl Grants {
    pub(super) fn new(timers: Timers) -> Self {
        Self(latest_value::Sender::new(GrantTable { timers, ..GrantTable::default() }))
    }

    /// Records a grant for the rest of the lease. `lease_left` runs under the table's lock, so that a leadership
    /// transfer either ends the lease first or sees the grant.
    pub(super) fn grant(
        &self,
        reader: NodeId,
        rtt: Duration,
        lease_left: impl FnOnce() -> Option<Duration>,
    ) -> Result<Duration, GrantRefusal> {
        let mut length = Err(GrantRefusal::Unavailable);
        self.0.send_modify(|table| {
            table.followers.entry(reader).and_modify(|progress| progress.rtt = rtt);
            if let Some(remaining) = lease_left() {
                length = table.grant(reader, remaining);
            }
        });
        length
    }

    /// The readers with a live grant.
    pub(in crate::raft) fn readers(&self) -> Vec<NodeId> {
        self.0.borrow().live().map(|(reader, _)| reader).collect()
    }

    /// Stops granting, and waits until no grant is live.
    pub(in crate::raft) async fn pause(&self) -> GrantPause {
        self.0.send_modify(|table| table.pauses += 1);
        let pause = GrantPause(self.clone());
        self.wait(|table| table.live().map(|(_, expiry)| expiry).max()).await;
        pause
    }

    /// Waits until `expiry` returns `None`.
    async fn wait(&self, expiry: impl Fn(&GrantTable) -> Option<Instant>) {
        let mut tables = self.0.subscribe();
        loop {
            let Some(until) = expiry(&tables.borrow_and_update()) else { return };
            let _ = tokio::time::timeout_at(until, tables.next_change()).await;
        }
    }

    /// Records the acknowledgements among a member's responses.
    pub(in crate::raft) fn record<'s>(&self, member: NodeId, responses: Responses<'s>) -> Responses<'s> {
        let grants = self.clone();
        Box::pin(responses.inspect(move |response| {
            if let Ok(Ok(Some(entry))) = response {
                grants.0.send_modify(|table| table.record(member, *entry));
            }
        }))
    }

    /// Delays each acknowledgement until all live readers have its entry. Reads up to `withheld_max` responses ahead,
    /// because appends are sent only while `responses` is polled.
    pub(in crate::raft) fn withhold<'s>(&self, responses: Responses<'s>, withheld_max: usize) -> Responses<'s> {
        let start = (self.clone(), responses.fuse(), VecDeque::new());
        Box::pin(stream::unfold(start, move |(grants, mut responses, mut later)| async move {
            let response = match later.pop_front() {
                Some(response) => response,
                None => responses.next().await?,
            };
            while let Ok(Ok(entry)) = response {
                tokio::select! {
                    biased;
                    () = grants.wait(move |table| table.withheld_until(entry)) => break,
                    Some(next) = responses.next(), if later.len() + 1 < withheld_max => later.push_back(next),
                }
            }
            Some((response, (grants, responses, later)))
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;
    use crate::raft::types::LeaderId;
    use crate::types::Term;

    const READER: NodeId = NodeId::new(2);
    const OTHER: NodeId = NodeId::new(3);
    const LENGTH: Duration = Duration::from_millis(500);

    fn entry(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: Term::new(1), node_id: NodeId::new(1) }, index }
    }

    fn acknowledge(grants: &Grants, member: NodeId, index: u64) {
        grants.0.send_modify(|table| table.record(member, entry(index)));
    }

    fn grant(grants: &Grants, length: Duration) -> Result<Duration, GrantRefusal> {
        grants.grant(READER, Duration::ZERO, || Some(length))
    }

    /// The reader has entry 1 and a grant.
    async fn granted() -> Grants {
        let grants = Grants::new(Timers::default());
        acknowledge(&grants, READER, 1);
        assert_eq!(grant(&grants, LENGTH), Err(GrantRefusal::Unavailable), "its lag is not known yet");
        advance(LAG_MAX).await;
        assert_eq!(grant(&grants, LENGTH), Ok(LENGTH));
        grants
    }

    fn acknowledgements(grants: &Grants, withheld_max: usize) -> Responses<'static> {
        let responses = stream::iter(2..=9).map(entry).map(Some).map(Ok).map(Ok);
        grants.withhold(grants.record(OTHER, responses.boxed()), withheld_max)
    }

    fn passed(responses: &mut Responses<'_>) -> Vec<u64> {
        std::iter::from_fn(|| Some(responses.next().now_or_never()??.unwrap().unwrap()?.index)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_waits_until_the_reader_has_the_entry_or_its_longest_grant_expires() {
        let grants = granted().await;
        grant(&grants, LENGTH / 5).unwrap();
        let mut responses = acknowledgements(&grants, 64);
        let began = clock::now();
        assert!(passed(&mut responses).is_empty());
        acknowledge(&grants, READER, 3);
        assert_eq!(passed(&mut responses), [2, 3]);
        assert_eq!((responses.count().await, began.elapsed()), (6, LENGTH));
    }

    #[tokio::test(start_paused = true)]
    async fn withheld_acknowledgements_are_bounded() {
        for (withheld_max, last_read) in [(1, 2), (4, 5)] {
            let grants = granted().await;
            assert!(passed(&mut acknowledgements(&grants, withheld_max)).is_empty());
            assert_eq!(grants.0.borrow().newest, Some(entry(last_read)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_keeps_its_grant_and_gets_the_next_only_after_it_has_kept_up() {
        let grants = granted().await;
        acknowledge(&grants, OTHER, 2);
        advance(LAG_MAX).await;
        assert_eq!((grant(&grants, LENGTH), grants.readers()), (Err(GrantRefusal::SlowReader), vec![READER]));
        acknowledge(&grants, READER, 2);
        advance(Duration::from_millis(999)).await;
        assert_eq!((grant(&grants, LENGTH), grants.readers()), (Err(GrantRefusal::SlowReader), vec![]));
        advance(Duration::from_millis(1)).await;
        assert_eq!(grant(&grants, LENGTH), Ok(LENGTH));
    }

    #[tokio::test(start_paused = true)]
    async fn recurring_lag_lengthens_the_suspension_only_if_the_reader_has_a_grant() {
        for (lag, is_lengthened) in [(LAG_MAX, true), (LENGTH, false)] {
            let grants = granted().await;
            for index in [2, 3] {
                grant(&grants, LENGTH).unwrap();
                acknowledge(&grants, OTHER, index);
                advance(lag).await;
                acknowledge(&grants, READER, index);
                advance(Duration::from_secs(1)).await;
            }
            assert_eq!(grant(&grants, LENGTH).is_err(), is_lengthened);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_whose_response_is_withheld_for_a_dead_reader_is_not_slow() {
        let grants = granted().await;
        acknowledge(&grants, NodeId::new(4), 3);
        assert!(passed(&mut acknowledgements(&grants, 64)).is_empty());
        advance(LENGTH).await;
        acknowledge(&grants, OTHER, 3);
        let is_slow = |id| grants.0.borrow().followers[&id].suspension.is_active();
        assert_eq!([READER, OTHER].map(is_slow), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_outwaits_the_grants_and_ends_when_it_is_dropped_or_cancelled() {
        let grants = granted().await;
        let began = clock::now();
        assert!(grants.pause().now_or_never().is_none());
        let pause = grants.pause().await;
        assert_eq!((began.elapsed(), grant(&grants, LENGTH)), (LENGTH, Err(GrantRefusal::Unavailable)));
        drop(pause);
        assert_eq!(grant(&grants, LENGTH), Ok(LENGTH));
    }
}
