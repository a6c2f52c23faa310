//! Tests that the work and the memory for a large revision do not grow with the number of watchers.

use std::thread::{self, ThreadId};

use futures::future::join_all;

use super::*;

const KEYS: usize = 1_000;

/// Records the thread of each call.
#[derive(Clone, Copy)]
struct CountingFormat(&'static Mutex<Vec<ThreadId>>);

impl ChangeFormat for CountingFormat {
    fn slot(self) -> FormatSlot {
        FormatSlot::Protobuf
    }

    fn size(self, batch: &ChangeBatch) -> usize {
        self.0.lock().push(thread::current().id());
        batch.iter().count()
    }

    fn encode(self, _: &ChangeBatch, size: usize) -> Result<EncodedChanges, String> {
        self.0.lock().push(thread::current().id());
        Ok(EncodedChanges { bytes: vec![0; size].into(), parts: Vec::new() })
    }
}

fn write_many_keys(source: &mut Source) {
    let put = |number| TxnOp::Put {
        key: Key::new(format!("p/{number:04}")).unwrap(),
        value: Bytes::new(),
        lease: LeaseId::ZERO,
    };
    source.write((0..KEYS).map(put).collect());
}

fn prefix(prefix: &str) -> WatchSpec {
    WatchSpec { selector: Selector::Range(KeyRange::prefix(prefix.to_owned()).unwrap()), ..everything(1, true) }
}

#[tokio::test]
async fn watchers_of_the_same_range_share_an_event_batch_that_is_encoded_once_on_another_thread() {
    static CALLS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());
    let mut source = Source::new();
    write_many_keys(&mut source);
    let changes = source.changes();
    tokio::spawn(changes.clone().dispatch());
    let mut watchers: Vec<_> = (0..1_000).map(|_| changes.watch(prefix("p/"))).collect();
    let mut late = changes.watch(prefix("p/"));
    let mut few = changes.watch(prefix("p/001"));
    write_many_keys(&mut source);
    let receive = async |watcher: &mut Watcher| {
        let batch = watcher.next().await.unwrap();
        assert_eq!(batch.encode(CountingFormat(&CALLS)).await.unwrap().bytes.len(), KEYS);
        Arc::downgrade(&batch.selection)
    };
    let selections = join_all(watchers.iter_mut().map(&receive)).await;
    assert!(selections.iter().all(|selection| selection.ptr_eq(&selections[0])));
    assert!(receive(&mut late).await.ptr_eq(&selections[0]), "also after the others are done with it");
    assert_eq!(CALLS.lock().len(), 2);
    assert!(!CALLS.lock().contains(&thread::current().id()));
    assert_eq!(few.next().await.unwrap().iter().filter(|(_, previous)| previous.is_some()).count(), 10);
}

#[tokio::test]
async fn an_event_batch_returned_to_its_watcher_is_freed_and_delivered_again() {
    let mut source = Source::new();
    write_many_keys(&mut source);
    let changes = source.changes();
    tokio::spawn(changes.clone().dispatch());
    let mut waiting = changes.watch(prefix("p/"));
    let mut other = changes.watch(prefix("p/"));
    write_many_keys(&mut source);
    let batch = waiting.next().await.unwrap();
    let selection = Arc::downgrade(&batch.selection);
    waiting.put_back(vec![batch]);
    assert_eq!(waiting.delivered(), Revision::new(1));
    write_many_keys(&mut source);
    read_all(&mut other, source.revision()).await;
    changes.0.selections.clear();
    changes.0.dispatch.lock().newest.clear();
    assert_eq!(selection.strong_count(), 0);
    for revision in [2, 3] {
        let batch = waiting.next().await.unwrap();
        assert_eq!(batch.iter().map(|(change, _)| change.record.revision.get()).collect::<Vec<_>>(), [revision; KEYS]);
    }
}

#[tokio::test]
async fn queue_entries_of_a_removed_watcher_are_skipped_even_if_its_id_is_reused() {
    let mut source = Source::new();
    source.write(vec![put(0, 1)]);
    let mut set = WatchSet::new(source.changes());
    set.insert(0, everything(1, false));
    for _ in 0..100 {
        set.remove(1);
        set.insert(1, everything(0, false));
    }
    assert!(matches!(set.next(Some(Revision::new(1))).await, SetUpdate::Changes { id: 1, .. }));
    assert!(matches!(set.next(Some(Revision::new(1))).await, SetUpdate::Synced(_)));
}
