//! Tests of the thread on which entries are applied. The only blocking thread is kept busy, so an entry that needs it
//! has to wait.

use futures::FutureExt as _;

use super::*;
use crate::types::{KeyRange, Selector};

#[test]
fn a_range_delete_is_applied_on_a_blocking_thread_and_a_put_inline() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let dir = crate::test_support::files::store_dir().unwrap();
        let mut stores = Stores::open(dir.path()).await.unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let busy = host::blocking(move || released.recv());
        assert_eq!(stores.apply(entries(1, 0..3)).now_or_never(), Some(()));

        let success = vec![TxnOp::Delete { selector: Selector::Range(KeyRange::all()) }];
        let operation = Operation::Txn(Txn { success, ..Txn::default() });
        let command =
            Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation };
        let delete = Entry { log_id: id(1, 3), payload: Payload::Normal(Batch::new(&[command])) };
        let reader = stores.access.reader();
        let mut applying = Box::pin(stores.apply([delete].into_iter()));
        assert_eq!(applying.as_mut().now_or_never(), None);
        assert_eq!(reader.view().count(&KeyRange::all()).unwrap(), 3);
        release.send(()).unwrap();
        applying.await;
        assert_eq!(reader.view().count(&KeyRange::all()).unwrap(), 0);

        // While it applies many cheap entries, the task yields to other tasks.
        let mut applying = Box::pin(stores.apply(entries(1, 4..6 + crate::state::INLINE_COST_MAX as u64)));
        assert_eq!(applying.as_mut().now_or_never(), None);
        applying.await;
        busy.await.unwrap().unwrap();
        drop(reader);
        stores.close().await;
    });
}
