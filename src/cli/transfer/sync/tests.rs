//! Tests of how the lag of a sync is shown.

use super::*;

fn mirror(source_revision: Option<u64>, trouble: Option<&str>) -> SyncInfo {
    let sync = serde_json::json!({
        "name": "shop", "source": ["http://source:7480"], "data": [], "state": "following", "revision": 7,
        "source_revision": source_revision, "trouble": trouble,
    });
    serde_json::from_value(sync).unwrap()
}

#[test]
fn the_lag_of_a_stuck_mirror_is_unknown_or_a_lower_bound() {
    let behind = |sync: SyncInfo| row(&sync).remove(5);
    assert_eq!(behind(mirror(Some(7), None)), "0");
    assert_eq!(behind(mirror(Some(7), Some("down"))), "-");
    assert_eq!(behind(mirror(Some(9), Some("down"))), "at least 2");
    assert_eq!(behind(SyncInfo { sink: Some("http://sink".to_owned()), ..mirror(Some(9), Some("down")) }), "2");
    let stuck = describe(&mirror(Some(7), Some("down")));
    assert_eq!(stuck, "the sync shop is following at revision 7, and is stalled: down");
}

#[test]
fn a_sync_without_a_report_from_the_leader_is_not_described_as_working() {
    let unreported = mirror(None, None);
    assert_eq!(describe(&unreported), "the sync shop is following at revision 7; its lag and errors are unknown");
    let paused = SyncInfo { state: SyncState::Paused, ..unreported };
    assert_eq!(describe(&paused), "the sync shop is paused at revision 7");
}
