//! Tests that a watcher that is behind does not visit a segment for each write of other keys.

use super::*;

/// 30 revisions, each in its own segment. Revisions 1, 11 and 21 put key 0. The watcher keeps the segments cached.
async fn small_segments() -> (Changes, Watcher) {
    let mut source = Source::new();
    let changes = source.changes();
    tokio::spawn(changes.clone().dispatch());
    let mut live = changes.watch(everything(0, false));
    for revision in 1..=30 {
        source.write(vec![put(u8::from(revision % 10 != 1), 1)]);
        read_all(&mut live, source.revision()).await;
    }
    (changes, live)
}

/// For each read up to `limit`: the number of its changes, and the watcher's position after it.
fn reads(watcher: &mut Watcher, limit: u64, steps_max: usize) -> Vec<(usize, u64)> {
    let mut reads = Vec::new();
    while let Some(key) = watcher.unread(Revision::new(limit)) {
        let mut steps = steps_max;
        let changes = watcher.read_cached(key, &mut steps).unwrap().iter().count();
        reads.push((changes, watcher.delivered().get()));
    }
    reads
}

#[tokio::test]
async fn a_watcher_skips_the_segments_between_its_changes_up_to_its_limit() {
    let (changes, _live) = small_segments().await;
    let spec = WatchSpec { selector: Selector::Key(key(0)), ..everything(0, false) };
    let mut first = changes.watch(spec.clone());
    let mut second = changes.watch(spec);
    assert_eq!(reads(&mut first, 25, 64), [(1, 1), (0, 10), (1, 11), (0, 20), (1, 21), (0, 25)]);
    assert_eq!(reads(&mut second, 15, 64), [(1, 1), (0, 10), (1, 11), (0, 15)]);
}

#[tokio::test]
async fn a_watcher_whose_steps_are_used_up_skips_only_what_the_state_shows() {
    let (changes, _live) = small_segments().await;
    let mut own_key = changes.watch(WatchSpec { selector: Selector::Key(key(0)), ..everything(0, false) });
    assert_eq!(reads(&mut own_key, 25, 2), [(1, 1), (0, 10), (1, 11), (0, 20), (1, 21), (0, 25)]);
    let mut filtered = changes.watch(WatchSpec { deletes: Some(true), ..everything(0, false) });
    assert_eq!(reads(&mut filtered, 9, 2), [(0, 3), (0, 6), (0, 9)]);
}

#[tokio::test]
async fn watchers_with_the_same_range_and_filter_share_what_one_has_skipped() {
    let (changes, _live) = small_segments().await;
    let deletes_after = |after| changes.watch(WatchSpec { deletes: Some(true), ..everything(after, false) });
    let mut first = deletes_after(0);
    let mut second = deletes_after(7);
    assert_eq!(reads(&mut first, 30, 64), [(0, 30)]);
    assert_eq!(reads(&mut changes.watch(everything(7, false)), 9, 64), [(1, 8), (1, 9)], "without the filter");
    // Only the segment in which the second watcher starts is left.
    let segment = changes.cached_segment(Revision::new(7)).unwrap();
    changes.0.dispatch.lock().newest.clear();
    changes.0.dispatch.lock().older.insert(segment.after, segment, 0);
    assert_eq!(reads(&mut second, 30, 64), [(0, 30)]);
}
