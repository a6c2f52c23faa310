//! An unreadable sector is handled like a wrong checksum, and neither matters in bytes that nothing needs.
//!
//! `bad_sector.c` fails the reads.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use super::shared_snapshots::{value, with_shared_snapshots};
use super::*;
use crate::cluster_process::rebuilding::chunk;
use crate::cluster_process::returning::returned;

/// Makes a byte unreadable from the node's next start on. The returned file keeps its inode from being reused.
fn make_unreadable(node: &mut Member, path: &Path, offset: u64) -> fs::File {
    let file = fs::File::open(path).unwrap();
    let variables = [("BAD_INODE", file.metadata().unwrap().ino().to_string()), ("BAD_OFFSET", offset.to_string())];
    node.preload(include_str!("../bad_sector.c"), variables);
    file
}

fn flip_bit(_: &mut Member, path: &Path, offset: u64) -> fs::File {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[fs::read(path).unwrap()[offset as usize] ^ 1], offset).unwrap();
    file
}

fn offset_of(text: &str, path: &Path) -> u64 {
    fs::read(path).unwrap().windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap() as u64
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_can_not_read_its_log_or_its_identity_rejoins() {
    let mut cluster = with_shared_snapshots(3, &[]).await;
    let mut held = Vec::new();
    for at in 0..2 {
        let node = &mut cluster.nodes[at];
        let old = node.status().await.unwrap().id;
        node.kill();
        let log = chunk(&node.dir);
        let end_of_log = log.metadata().unwrap().len() - 1;
        let (path, offset) = &[(log, end_of_log), (node.dir.join("identity"), 0)][at];
        held.push(make_unreadable(node, path, *offset));
        fs::remove_dir_all(node.dir.join("state")).unwrap();
        // A log on another disk is copied to the quarantine.
        fs::rename(node.dir.join("log"), node.dir.with_extension("disk")).unwrap();
        std::os::unix::fs::symlink(node.dir.with_extension("disk"), node.dir.join("log")).unwrap();
        node.start();
        returned(&cluster, at, old).await;
        serves(&cluster.nodes[at], KEY, &value()).await;
    }
}

#[apply(concurrent_test!)]
async fn a_sole_voter_starts_with_a_corrupt_log_entry_only_if_an_intact_snapshot_covers_it() {
    for damage in [flip_bit, make_unreadable] {
        let mut cluster = cluster_of(1, &["--rejoin=false"]).await;
        cluster.start_all().await;
        let node = &mut cluster.nodes[0];
        put(node, KEY, value().into()).await;
        assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
        put(node, "later", VALUE.into()).await;
        node.kill();
        let (log, snapshot) =
            (chunk(&node.dir), crate::cluster_process::rebuilding::snapshot_files(&node.dir).remove(0));
        let _held = damage(node, &log, offset_of("long long", &log) + 10_000);

        let (before, last_byte) = (fs::read(&log).unwrap(), snapshot.metadata().unwrap().len() - 1);
        flip_bit(node, &snapshot, last_byte);
        node.start();
        let (code, logs) = (node.ended().await.code(), node.logs());
        assert!(code == Some(4) && logs.contains("the log is corrupt") && fs::read(&log).unwrap() == before, "{logs}");
        flip_bit(node, &snapshot, last_byte);

        for _ in 0..2 {
            node.start();
            serves(node, KEY, &value()).await;
            serves(node, "later", VALUE).await;
            node.kill();
        }
    }
}

#[apply(concurrent_test!)]
async fn the_repair_of_an_encrypted_log_keeps_a_value_that_only_the_purged_entries_have() {
    let mut cluster = cluster_of(1, &["--snapshot-log-bytes=4MiB", "--encryption-key-from", &source(1)]).await;
    cluster.start_all().await;
    let node = &mut cluster.nodes[0];
    until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
    put(node, KEY, value().into()).await;
    put(node, "filler", vec![0; 600_000]).await;
    // These make the snapshot a shared one, and leave the log too short for a purge.
    for _ in 0..3 {
        let txn = json!({ "success": [{ "put": { "key": "filler", "keep_value": true } }] });
        assert_eq!(http().post(node.url("/v1/txn")).json(&txn).send().await.unwrap().status(), 200);
    }
    // Only values that a checkpoint has written count for that. The first shared snapshot does not wait for the end of
    // that checkpoint, so it may still hold the value itself.
    until("two shared snapshots", async || {
        put(node, "later", VALUE.into()).await;
        get(node, "", "/v1/snapshot").await?;
        (node.logs().matches("shared=true").count() >= 2).then_some(())
    })
    .await;
    node.kill();
    let mut snapshots = crate::cluster_process::rebuilding::snapshot_files(&node.dir);
    snapshots.sort_by_key(|file| (file.as_os_str().len(), file.clone()));
    snapshots.iter().rev().skip(1).for_each(|older| fs::remove_file(older).unwrap());
    super::values::corrupt_all_copies(node, 100);
    flip_bit(node, &chunk(&node.dir), 300_000);

    node.start();
    serves(node, KEY, &value()).await;
    await_log(node, "purging corrupt log entries").await;
    await_log(node, "searching for copies of corrupt values").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_header_in_garbage_stops_neither_snapshots_nor_garbage_collection() {
    for damage in [flip_bit, make_unreadable] {
        let mut cluster = cluster_of(1, &[]).await;
        cluster.start_all().await;
        let node = &mut cluster.nodes[0];
        until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
        for (key, value) in [("first", value()), ("a", "a".repeat(600_000)), ("b", "b".repeat(600_000)), (KEY, value())]
        {
            put(node, key, value.into()).await;
        }
        assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
        until("the checkpoint", async || (counter(node, "checkpoint_records").await >= 4).then_some(())).await;
        put(node, "first", VALUE.into()).await;
        assert_eq!(quorate(node, "", "compact 5").await.0, 0);
        until("the removal", async || (counter(node, "compacted_versions").await > 0).then_some(())).await;
        node.terminate().await;

        let file = node.dir.join("state/1/values/1");
        let _held = damage(node, &file, offset_of("long long", &file) - 1);
        // Snapshots then copy the file.
        node.settings.flags.push("--snapshot-log-bytes=64KiB".into());
        node.start();
        node.ready().await;
        assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
        put(node, "a", VALUE.into()).await;
        put(node, "b", VALUE.into()).await;
        assert_eq!(quorate(node, "", "compact 7").await.0, 0);
        until("the collection", async || (!file.exists()).then_some(())).await;
        serves(node, KEY, &value()).await;
        assert!(!node.logs().contains("corrupt"), "{}", node.logs());
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_can_not_read_a_shared_value_keeps_its_id_and_replaces_the_file() {
    let mut cluster = with_shared_snapshots(3, &["--rejoin=false"]).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    let held = make_unreadable(node, &node.dir.join("state/1/values/1"), 100);
    fs::remove_dir_all(node.dir.join("state")).unwrap();
    node.start();
    serves(node, KEY, &value()).await;
    until("the removal of the file", async || (held.metadata().unwrap().nlink() == 0).then_some(())).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_repair_of_a_log_completes_a_truncated_or_missing_file_of_the_snapshot_from_the_state() {
    for is_missing in [false, true] {
        let mut cluster = with_shared_snapshots(1, &[]).await;
        let node = &mut cluster.nodes[0];
        put(node, "covered", "a covered entry".into()).await;
        assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
        put(node, "later", VALUE.into()).await;
        node.kill();
        let has_entry =
            |path: &std::path::PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap()).contains("a covered entry");
        let log = files(&node.dir.join("log")).into_iter().find(has_entry).unwrap();
        flip_bit(node, &log, offset_of("a covered entry", &log));
        for copy in files(&node.dir.join("snapshots")).into_iter().filter(|path| path.ends_with("1")) {
            if is_missing {
                fs::remove_file(copy).unwrap();
            } else {
                fs::File::options().write(true).open(copy).unwrap().set_len(100).unwrap();
            }
        }
        // The report repairs the log, and takes no new snapshot.
        crate::cluster_process::recovering::recovery(node, &[]).output().unwrap();
        fs::remove_dir_all(node.dir.join("state")).unwrap();
        node.start();
        serves(node, KEY, &value()).await;
    }
}
