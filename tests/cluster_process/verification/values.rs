//! Single corrupt values: their repair, what fails if no copy is left, and their salvage.

use std::os::unix::fs::FileExt as _;

use super::shared_snapshots::{corrupt, value, with_shared_snapshots};
use super::*;
use crate::cluster_process::recovering::recovery;

/// Sends a write that reads the value of [`KEY`], and returns its status.
async fn keep_value(node: &Member, timeout: &str) -> u16 {
    let txn = json!({ "success": [{ "put": { "key": KEY, "keep_value": true } }] });
    let request = http().post(node.url("/v1/txn")).header("quorate-timeout", timeout).timeout(PATIENCE);
    request.json(&txn).send().await.unwrap().status().as_u16()
}

/// Corrupts the first value file of the state and of all snapshots.
pub(super) fn corrupt_all_copies(node: &Member, offset: u64) {
    for path in files(&node.dir).into_iter().filter(|path| path.to_str().unwrap().ends_with("values/1")) {
        match fs::File::options().write(true).open(path) {
            // A new snapshot has replaced this one.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            file => file.unwrap().write_all_at(b"rot", offset).unwrap(),
        }
    }
}

async fn await_alarm(node: &Member, text: &str) {
    let has_it = async || node.status().await?.alarms.into_iter().find(|alarm| alarm.detail.contains(text));
    assert!(until(text, has_it).await.detail.contains(KEY));
}

/// Returns the exit code, the report and the messages.
fn recover_with(node: &Member, flags: &[&str]) -> (i32, Value, String) {
    let output = recovery(node, &[&["--as-new-cluster", "--yes"], flags].concat()).output().unwrap();
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code().unwrap(), report, String::from_utf8(output.stderr).unwrap())
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn three_encrypted_members_with_different_corrupt_values_repair_each_other_without_a_quarantine() {
    let cluster = with_shared_snapshots(3, &["--encryption-key-from", &source(1)]).await;
    for (nth, node) in (0..).zip(&cluster.nodes) {
        corrupt_all_copies(node, 1_000 + nth * value().len() as u64);
    }
    until("the write", async || (keep_value(&cluster.nodes[1], "30s").await == 200).then_some(())).await;
    quorate(&cluster.nodes[0], "", "verify").await;
    for node in &cluster.nodes {
        serves(node, KEY, &value()).await;
        assert_eq!((counter(node, "verify_repaired_values").await, counter(node, "verify_repairs").await), (1, 0));
    }
    let (code, output) = quorate(&cluster.nodes[0], "", "verify").await;
    assert_eq!(code, 0, "{output}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_sole_voter_repairs_a_value_from_its_snapshot_or_its_log() {
    let mut short_lived = cluster_of(1, &[]).await;
    short_lived.start_all().await;
    let node = &mut short_lived.nodes[0];
    until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
    put(node, KEY, value().into()).await;
    put(node, "later", VALUE.into()).await;
    // This starts a checkpoint, and no snapshot.
    assert_eq!(quorate(node, "", "compact 2").await.0, 0);
    until("the checkpoint", async || (counter(node, "checkpoint_records").await >= 2).then_some(())).await;

    for (cluster, source) in [(short_lived, "its own log"), (with_shared_snapshots(1, &[]).await, "its own snapshot")] {
        let node = &cluster.nodes[0];
        corrupt(node);
        assert_eq!(stale_read(node, "").await.unwrap().0, 503);
        serves(node, KEY, &value()).await;
        await_log(node, source).await;
        await_alarm(node, "corrupt values were repaired").await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_write_waits_across_a_restart_for_the_only_member_with_an_intact_copy() {
    let mut cluster = with_shared_snapshots(3, &[]).await;
    make_leader(&cluster, 0).await;
    cluster.nodes[2].kill();
    cluster.nodes[..2].iter().for_each(corrupt);
    assert_eq!(keep_value(&cluster.nodes[0], "1s").await, 504, "its outcome is unknown");
    for node in &mut cluster.nodes[..2] {
        await_alarm(node, "applying the log waits").await;
        node.terminate().await;
        node.start();
    }
    await_alarm(&cluster.nodes[1], "applying the log waits").await;
    assert_eq!(http().put(cluster.nodes[1].url("/v1/kv/other")).send().await.unwrap().status(), 503);
    cluster.nodes[2].start();
    cluster.ready().await;
    cluster.converged().await;
    for node in &cluster.nodes {
        serves(node, KEY, &value()).await;
        assert!(!node.logs().contains("fatal"), "{}", node.logs());
    }
}

#[apply(concurrent_test!)]
async fn a_lost_value_fails_alone_is_named_and_needs_a_salvage_to_be_recovered() {
    let flags = ["--encryption-key-from", &source(1)];
    let mut cluster = with_shared_snapshots(1, &flags).await;
    let node = &mut cluster.nodes[0];
    corrupt_all_copies(node, 100);
    let (code, output) = quorate(node, "", "verify").await;
    assert!(code != 0 && output.contains(KEY), "{output}");
    let list = node.dir.join("state/1/lost-values");
    until("the list of lost values", async || list.metadata().ok().filter(|file| file.len() > 0)).await;
    node.kill();
    node.start();
    await_alarm(node, "reads of them fail").await;
    serves(node, "filler", &value()).await;
    assert_eq!((stale_read(node, "").await.unwrap().0, keep_value(node, "30s").await), (503, 503));
    put(node, "later", VALUE.into()).await;
    let download = get(node, "", "/v1/snapshot").await.unwrap();
    assert!(download.0 != 200 && download.1.contains("a value is lost"), "{download:?}");
    node.kill();

    let (code, _, errors) = recover_with(node, &flags);
    assert!(code == 4 && errors.contains(KEY) && errors.contains("give --salvage"), "{code}: {errors}");
    let (code, report, errors) = recover_with(node, &[&flags[..], &["--salvage"]].concat());
    assert_eq!((code, &report["deleted_keys"], &report["doubtful_writes"]), (0, &json!([KEY]), &json!(0)), "{errors}");
    node.start();
    serves(node, "later", VALUE).await;
    assert_eq!((stale_read(node, "").await.unwrap().0, quorate(node, "", "verify").await.0), (404, 0));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_old_version_does_not_stop_a_recovery_unless_a_later_write_has_kept_it() {
    for (is_kept, is_compared) in [(false, false), (false, true), (true, false)] {
        let mut cluster = with_shared_snapshots(1, &[]).await;
        let node = &mut cluster.nodes[0];
        // No further snapshot may store the kept value.
        node.kill();
        node.settings.flags.clear();
        node.start();
        node.ready().await;
        if is_kept {
            assert_eq!(keep_value(node, "30s").await, 200);
        } else if !is_compared {
            // As in an update by Kubernetes, only the branch that is not taken reads the old value.
            let txn = json!({
                "compare": [{ "key": KEY, "target": "version", "op": ">", "value": 0 }],
                "success": [{ "put": { "key": KEY, "value": VALUE } }],
                "failure": [{ "get": { "key": KEY } }],
            });
            assert_eq!(http().post(node.url("/v1/txn")).json(&txn).send().await.unwrap().status(), 200);
        } else {
            // The first comparison fails, and the second holds.
            for (old, new) in [(WRONG.to_owned(), WRONG), (value(), VALUE)] {
                let compare = json!({ "key": KEY, "target": "value", "op": "==", "value": old });
                let txn = json!({ "compare": [compare], "success": [{ "put": { "key": KEY, "value": new } }] });
                assert_eq!(http().post(node.url("/v1/txn")).json(&txn).send().await.unwrap().status(), 200);
            }
        }
        node.kill();
        corrupt_all_copies(node, 100);
        assert_eq!(recover_with(node, &["--bump-revision", "0"]).0, 4, "that would keep the history");
        let (code, _, errors) = recover_with(node, &[]);
        assert_eq!(code, if is_kept { 4 } else { 0 }, "{errors}");
        if is_kept {
            let (_, report, errors) = recover_with(node, &["--salvage"]);
            assert_eq!((&report["deleted_keys"], &report["doubtful_writes"]), (&json!([KEY]), &json!(1)), "{errors}");
        } else {
            node.start();
            serves(node, KEY, VALUE).await;
        }
    }
}

#[apply(concurrent_test!)]
async fn a_recovery_takes_a_value_that_is_corrupt_only_in_the_snapshots_from_the_state() {
    let mut cluster = with_shared_snapshots(1, &[]).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    let (file, intact) = (node.dir.join("state/1/values/1"), fs::read(node.dir.join("state/1/values/1")).unwrap());
    corrupt_all_copies(node, 100);
    fs::write(file, intact).unwrap();
    let (code, _, errors) = recover_with(node, &[]);
    assert!(code != 0 && errors.contains("start it as it is"), "{errors}");
    assert_eq!(recover_with(node, &["--salvage"]).1["deleted_keys"], json!([]));
    node.start();
    serves(node, KEY, &value()).await;
}
