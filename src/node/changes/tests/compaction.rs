//! Tests that watchers that keep up lose no change to a compaction, and that lagging watchers do not hold it back.

use futures::FutureExt;
use tokio::time::sleep;

use super::*;
use crate::node::changes::LAG_MAX;

impl Source {
    fn start(&self) -> Changes {
        let changes = self.changes();
        tokio::spawn(changes.clone().dispatch());
        tokio::spawn(changes.clone().follow_compactions());
        changes
    }

    /// Removes all versions that can be removed, and returns their number.
    fn remove_compacted(&self) -> usize {
        let checkpointer = self.machine.checkpointer();
        checkpointer.run().unwrap();
        (0..100).map(|_| checkpointer.compact().unwrap().versions).sum()
    }
}

fn one_key(number: u8, after: u64) -> WatchSpec {
    WatchSpec { selector: Selector::Key(key(number)), ..everything(after, true) }
}

#[tokio::test(start_paused = true)]
async fn open_watchers_miss_nothing_when_changes_and_their_compaction_are_applied_at_once() {
    let mut source = Source::new();
    source.write(vec![put(0, 1)]);
    let changes = source.start();
    let mut busy = changes.watch(one_key(0, 1));
    let mut idle = changes.watch(one_key(1, 1));
    (2..=4).for_each(|bytes| source.write(vec![put(0, bytes)]));
    source.write(vec![put(2, 1)]);
    source.apply(Operation::Compact(Revision::new(5)));
    assert_eq!(source.remove_compacted(), 0);
    assert_eq!(previous_lengths(&busy.next().await.unwrap()), [(Some(1), false), (Some(2), false), (Some(3), false)]);
    assert!(idle.next().now_or_never().is_none());
    assert_eq!(idle.delivered(), Revision::new(5));

    sleep(LAG_MAX / 10).await;
    assert_eq!(source.remove_compacted(), 3, "no watcher needs them any more");
    source.write(vec![put(1, 1)]);
    assert_eq!(previous_lengths(&idle.next().await.unwrap()), [(None, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_lagging_watcher_delays_the_removal_of_compacted_history_only_briefly() {
    let mut source = Source::new();
    (1..=3).for_each(|bytes| source.write(vec![put(0, bytes), put(1, bytes)]));
    let changes = source.start();
    let mut slow = changes.watch(one_key(0, 1));
    let mut stuck = changes.watch(one_key(1, 0));
    source.apply(Operation::Compact(Revision::new(3)));
    sleep(LAG_MAX / 2).await;
    assert_eq!(source.remove_compacted(), 0);
    assert_eq!(previous_lengths(&slow.next().await.unwrap()), [(Some(1), false), (Some(2), false)]);
    sleep(LAG_MAX).await;
    assert_eq!(source.remove_compacted(), 4);

    source.write(vec![put(1, 1)]);
    source.apply(Operation::Compact(Revision::new(4)));
    sleep(LAG_MAX / 10).await;
    assert_eq!(source.remove_compacted(), 1, "it does not delay the next compaction");
    assert!(matches!(stuck.next().await, Err(WatchError::Compacted { oldest }) if oldest == Revision::new(4)));
}

#[tokio::test]
async fn a_new_watch_gets_no_previous_values_at_the_compaction_revision_even_if_they_are_cached() {
    let mut source = Source::new();
    (1..=3).for_each(|bytes| source.write(vec![put(0, bytes)]));
    let changes = source.changes();
    let mut open = changes.watch(everything(1, true));
    source.apply(Operation::Compact(Revision::new(2)));
    assert_eq!(previous_lengths(&open.next().await.unwrap()), [(Some(1), false), (Some(2), false)]);
    let mut set = WatchSet::new(changes);
    set.insert(0, everything(1, true));
    let SetUpdate::Changes { batches, .. } = set.next(None).await else { panic!("no changes") };
    assert_eq!(previous_lengths(&batches[0]), [(None, true), (Some(2), false)]);
    assert_eq!(batches[0].first_missing_previous(), None);
}

#[tokio::test]
async fn a_watcher_learns_that_a_snapshot_has_skipped_its_history() {
    let mut old = Source::new();
    let mut new = Source::new();
    old.write(vec![put(0, 1)]);
    (1..=4).for_each(|bytes| new.write(vec![put(0, bytes)]));
    new.apply(Operation::Compact(Revision::new(4)));
    let reader = Arc::new(Mutex::new(Arc::new(old.machine.reader())));
    let current = Arc::clone(&reader);
    let changes =
        Changes::new(move || current.lock().clone(), old.applied.subscribe(), TaskTracker::new(), CACHE_BYTES_DEFAULT);
    tokio::spawn(changes.clone().dispatch());
    let mut watcher = changes.watch(one_key(0, 1));
    *reader.lock() = Arc::new(new.machine.reader());
    old.applied.send_replace(new.machine.applied().into());
    assert!(matches!(watcher.next().await, Err(WatchError::Compacted { oldest }) if oldest == Revision::new(4)));
}

#[tokio::test]
async fn a_watch_from_the_current_revision_survives_a_compaction_during_its_creation() {
    let mut source = Source::new();
    source.write(vec![put(0, 1)]);
    let mut set = WatchSet::new(source.start());
    let spec = everything(source.revision().get(), true);
    (2..=3).for_each(|bytes| source.write(vec![put(0, bytes)]));
    source.apply(Operation::Compact(Revision::new(3)));
    assert_eq!(set.insert_current(0, spec), Revision::new(3));
    source.write(vec![put(0, 4)]);
    let SetUpdate::Changes { batches, .. } = set.next(None).await else { panic!("no changes") };
    assert_eq!(previous_lengths(&batches[0]), [(Some(3), false)]);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_steadily_lags_by_one_segment_does_not_exceed_the_lag_limit() {
    let cursor = Cursor::new(Revision::ZERO, Revision::new(1), None);
    let step = LAG_MAX / 10;
    for revision in (1..100).map(Revision::new) {
        sleep(step).await;
        cursor.offer(revision, revision.next(), clock::now());
        cursor.set_delivered(revision);
        assert!(cursor.behind_since(revision.next()).unwrap().elapsed() <= step);
    }
    sleep(LAG_MAX).await;
    cursor.offer(Revision::new(100), Revision::new(101), clock::now());
    assert!(cursor.behind_since(Revision::new(101)).unwrap().elapsed() >= LAG_MAX, "an offer alone renews nothing");
}
