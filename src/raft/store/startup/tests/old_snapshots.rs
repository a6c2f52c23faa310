//! Snapshots that the log no longer continues.

use super::*;

#[tokio::test]
async fn a_restart_removes_a_snapshot_from_before_the_log_unless_no_later_one_is_readable() {
    for is_readable in [true, false] {
        let dir = store_dir().unwrap();
        let mut stores = Stores::open(dir.path()).await.unwrap();
        stores.write(entries(1, 0..30), 9).await;
        let old = stores.snapshot().await;
        stores.apply(entries(1, 10..30)).await;
        let newest = stores.snapshot().await;
        stores.state.checkpoint_now().await;
        stores.log.purge(id(1, 29)).await.unwrap();
        stores.close().await;
        if !is_readable {
            fs::write(&newest, "no snapshot").unwrap();
        }
        Stores::open(dir.path()).await.unwrap().close().await;
        assert_eq!((old.exists(), newest.exists()), (!is_readable, true));
    }
}
