//! Coalesces commit notices: empty appends that only carry the commit index.
//!
//! openraft sends one after each round. These are half of all calls of a busy leader.
//! While rounds follow each other closely, a notice is delayed, and the next append replaces it.
//!
//! Entries are never delayed. Nor is a notice that follows an idle period, or one that a member needs for a read. Other
//! notices wait at most [`WAIT`] plus one timer tick. The request that is sent is always openraft's latest, so a
//! response never counts for a later request than its own.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::types::TypeConfig;

/// How long a notice waits for entries.
const WAIT: Duration = Duration::from_millis(1);

/// Notices are delayed only after this many in a row were closely followed by entries. So a few writes, followed by a
/// read at a follower, see no delay.
const CLOSE_ROUNDS: u32 = 16;

type Append = AppendEntriesRequest<TypeConfig>;

/// The highest commit index that a member waits for, to serve a read. Clones share it.
#[derive(Clone, Default)]
pub(in crate::raft) struct CommitNotices(latest_value::Sender<u64>);

impl CommitNotices {
    /// Records that a member was given this read index.
    pub(in crate::raft) fn awaited(&self, index: u64) {
        self.0.send_if_modified(|awaited| std::mem::replace(awaited, index.max(*awaited)) < index);
    }

    /// Filters the appends to one member, dropping each notice that a later append supersedes.
    pub(in crate::raft) fn coalesce<S>(&self, appends: S) -> stream::BoxStream<'static, Append>
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        let coalescer = Coalescer {
            appends: appends.fuse(),
            awaited: self.0.subscribe(),
            sent_commit: 0,
            noticed: None,
            close_rounds: 0,
        };
        stream::unfold(coalescer, |mut coalescer| async move { Some((coalescer.next().await?, coalescer)) }).boxed()
    }
}

struct Coalescer<S> {
    appends: stream::Fuse<S>,
    awaited: latest_value::Receiver<u64>,
    /// The last entry that was reported to the member as committed.
    sent_commit: u64,
    /// When the first notice after the last entries was created.
    noticed: Option<Instant>,
    /// How many notices in a row were soon followed by entries.
    close_rounds: u32,
}

impl<S: Stream<Item = Append> + Unpin> Coalescer<S> {
    async fn next(&mut self) -> Option<Append> {
        let mut append = self.appends.next().await?;
        while append.entries.is_empty() {
            let noticed = *self.noticed.get_or_insert_with(clock::now);
            let sent_commit = self.sent_commit;
            if self.close_rounds < CLOSE_ROUNDS {
                break;
            }
            let next = tokio::select! {
                biased;
                next = self.appends.next() => next,
                _ = self.awaited.wait_for(|awaited| *awaited > sent_commit) => None,
                () = tokio::time::sleep_until(noticed + WAIT) => None,
            };
            let Some(next) = next else { break };
            append = next;
        }
        if let Some(noticed) = self.noticed.take_if(|_| !append.entries.is_empty()) {
            self.close_rounds =
                if clock::now() <= noticed + 2 * WAIT { self.close_rounds.saturating_add(1) } else { 0 };
        }
        self.sent_commit = append.leader_commit.map_or(0, |committed| committed.index);
        Some(append)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::mpsc::{UnboundedSender, unbounded};

    use super::*;
    use crate::raft::types::{Entry, LeaderId, LogId, Payload, Vote};
    use crate::types::{NodeId, Term};

    /// A leader's appends to one member.
    struct Link {
        notices: CommitNotices,
        made: UnboundedSender<Append>,
        sent: stream::BoxStream<'static, Append>,
    }

    impl Link {
        /// A link after `CLOSE_ROUNDS` back-to-back rounds with undelayed notices. The notice for entry 100 is being
        /// delayed.
        fn busy() -> Self {
            let notices = CommitNotices::default();
            let (made, appends) = unbounded();
            let mut link = Self { sent: notices.coalesce(appends), notices, made };
            for (committed, entries) in (1..=u64::from(CLOSE_ROUNDS)).flat_map(|round| [(round, 0), (round, 1)]) {
                assert_eq!(link.make(committed, entries), Some((committed, entries)));
            }
            assert_eq!(link.make(100, 0), None);
            link
        }

        fn make(&mut self, committed: u64, entries: usize) -> Option<(u64, usize)> {
            let leader_id = LeaderId { term: Term::new(1), node_id: NodeId::new(1) };
            let entry = |index| Entry { log_id: LogId { leader_id, index }, payload: Payload::Blank };
            let vote = Vote { leader_id, committed: true };
            let last = Some(entry(committed).log_id);
            let entries = (committed + 1..).take(entries).map(entry).collect();
            self.made.unbounded_send(Append { vote, prev_log_id: last, leader_commit: last, entries }).unwrap();
            self.sent_at_once()
        }

        fn sent_at_once(&mut self) -> Option<(u64, usize)> {
            let append = self.sent.next().now_or_never()??;
            Some((append.leader_commit?.index, append.entries.len()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_append_with_entries_replaces_a_delayed_commit_notice() {
        let mut link = Link::busy();
        assert_eq!(link.make(101, 0), None);
        assert_eq!(link.make(101, 2), Some((101, 2)));
        link.made.close_channel();
        assert!(link.sent.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_notice_is_sent_after_the_wait_and_none_is_delayed_after_an_idle_period() {
        let mut link = Link::busy();
        let began = clock::now();
        assert_eq!(link.sent.next().await.unwrap().leader_commit.unwrap().index, 100);
        assert!((WAIT..=2 * WAIT).contains(&(clock::now() - began)));
        tokio::time::advance(10 * WAIT).await;
        assert_eq!(link.make(100, 1), Some((100, 1)));
        assert_eq!(link.make(101, 0), Some((101, 0)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_sent_at_once_if_a_read_needs_it_or_the_stream_ends() {
        let mut link = Link::busy();
        link.notices.awaited(CLOSE_ROUNDS.into());
        assert_eq!(link.sent_at_once(), None, "that commit index was already sent");
        link.notices.awaited(100);
        assert_eq!(link.sent_at_once(), Some((100, 0)));
        assert_eq!(link.make(101, 0), None);
        link.made.close_channel();
        assert_eq!(link.sent_at_once(), Some((101, 0)));
    }
}
