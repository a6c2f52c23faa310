//! Encryption at rest: no file reveals a key or a value, however the data arrived, and a missing key loses no data.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Mode, OFlags, open};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster_process::archive::Archived;
use crate::cluster_process::catch_up::{counter, put};
use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::Load;
use crate::cluster_process::membership::admin_request;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, files, http};
use crate::cluster_process::recovering::{await_log, recover};
use crate::cluster_process::returning::returned;

const FLAG: &str = "--encryption-key-from";

/// Used in keys and values. It is incompressible, so that a search finds it in compressed files too.
const SECRET: &str = "Zq7xW2pKv9Lm";

/// The files to keep when a member is converted to encryption, as in docs/operate/encryption.md.
const KEPT: [&str; 3] = ["members", "audit", "sync-files"];

fn key(byte: u8) -> String {
    hex::encode([byte; 32])
}

/// A key source for `--encryption-key-from`. Each `byte` gives a different key.
pub(crate) fn source(byte: u8) -> String {
    format!("command:echo {}", key(byte))
}

fn encrypt(node: &mut Member, source: &str) {
    node.settings.flags.extend([FLAG.to_owned(), source.to_owned()]);
}

/// The folders of a directory in which the secret can be read.
fn readable(dir: &Path) -> Vec<String> {
    let found = Command::new("grep").args(["-rlsF", SECRET, "."]).current_dir(dir).output().unwrap();
    let found = String::from_utf8(found.stdout).unwrap();
    let folders: std::collections::BTreeSet<_> = found.lines().filter_map(|path| path.split('/').nth(1)).collect();
    folders.into_iter().map(str::to_owned).collect()
}

fn assert_private(dir: &Path) {
    assert_eq!(readable(dir), [""; 0]);
    for file in files(dir) {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{}", file.display());
    }
}

/// Runs a command in a terminal, and answers its prompt with "no".
fn decline(command: &mut Command) {
    let mut keyboard = fs::File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
    grantpt(&keyboard).and_then(|()| unlockpt(&keyboard)).unwrap();
    let terminal = open(ptsname(&keyboard, Vec::new()).unwrap(), OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
    keyboard.write_all(b"no\n").unwrap();
    let done = command.stdin(terminal).output().unwrap();
    assert!(done.status.code() == Some(1) && String::from_utf8_lossy(&done.stderr).contains("that is not"), "{done:?}");
    command.stdin(Stdio::null());
}

async fn get(node: &Member, path: &str) -> bytes::Bytes {
    let answer = http().get(node.url(path)).timeout(PATIENCE).send().await.unwrap();
    answer.error_for_status().unwrap().bytes().await.unwrap()
}

/// Writes one value that is stored inline and one that is stored in a value file.
async fn put_secrets(node: &Member) {
    for times in [1, 1_000] {
        put(node, &format!("s/{SECRET}/{times}"), SECRET.repeat(times).into()).await;
    }
}

async fn assert_secrets(node: &Member) {
    for times in [1, 1_000] {
        assert_eq!(get(node, &format!("/v1/kv/s/{SECRET}/{times}")).await, SECRET.repeat(times));
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_is_encrypted_member_by_member_and_no_file_reveals_a_key_or_a_value() {
    let mut cluster = Cluster::start(&Settings::flags(&["--snapshot-log-bytes", "64KiB"])).await;
    admin_request(&cluster.nodes[0], "PUT", "/v1/quotas/s/", r#"{"limit_bytes":100000}"#).await;
    put_secrets(&cluster.nodes[0]).await;
    let (written, deadline) = (cluster.converged().await.applied_index, Instant::now() + PATIENCE);
    for node in &cluster.nodes {
        while node.status().await.unwrap().purged_index < written {
            assert!(Instant::now() < deadline, "the log is not purged");
            put(node, "filler", SECRET.repeat(5_000).into()).await;
            sleep(POLL).await;
        }
    }
    put(&cluster.nodes[0], "filler", SECRET.into()).await;
    for at in 0..3 {
        cluster.converged().await;
        let node = &mut cluster.nodes[at];
        let old = node.status().await.unwrap().id;
        node.terminate().await;
        assert!(readable(&node.dir).contains(&"state".to_owned()), "the search finds no plaintext");
        encrypt(node, &source(at as u8));
        let (code, logs) = node.refusal().await;
        assert!(code == Some(2) && logs.contains("only be enabled on an empty directory"), "{logs}");
        for path in fs::read_dir(&node.dir).unwrap().map(|entry| entry.unwrap().path()) {
            if !KEPT.iter().any(|kept| path.ends_with(kept)) {
                fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).unwrap();
            }
        }
        // The node finds its peers in the `members` file.
        node.initial_cluster = None;
        node.start();
        returned(&cluster, at, old).await;
        cluster.ready().await;
        assert!(counter(&cluster.nodes[at], "catchup_received_bytes").await > 0);
        // The quota freed by overwriting a long value must not depend on whether a member encrypts it.
        put_secrets(&cluster.nodes[at]).await;
        let quota: Value = serde_json::from_slice(&get(&cluster.nodes[at], "/v1/quotas/s/").await).unwrap();
        assert_eq!(quota["used_bytes"], 16 + 12 + 19 + 12_000);
    }
    let saved = get(&cluster.nodes[0], "/v1/snapshot").await;
    assert_eq!(quorate::internals::state::snapshot::verify_stream(&saved[..]).unwrap().keys, 3);
    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.nodes.iter().for_each(|node| assert_private(&node.dir));
    fs::remove_dir_all(cluster.nodes[0].dir.join("state")).unwrap();
    cluster.start_all().await;
    cluster.converged().await;
    for node in &cluster.nodes {
        assert_secrets(node).await;
    }
}

#[apply(concurrent_test!)]
async fn the_key_rotates_under_load_and_a_start_with_a_missing_or_wrong_key_changes_nothing() {
    let mut cluster = Cluster::prepare(&Settings::flags(&["--snapshot-log-bytes", "64KiB"])).await;
    let file = cluster.dir.path().join("key");
    fs::write(&file, key(1)).unwrap();
    cluster.nodes.iter_mut().for_each(|node| encrypt(node, file.to_str().unwrap()));
    cluster.start_all().await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    for (keys, message) in
        [(key(2), "is required at the next start"), (format!("{}\n{}", key(2), key(1)), "encryption key rotated")]
    {
        fs::write(&file, keys).unwrap();
        for node in &cluster.nodes {
            await_log(node, message).await;
        }
        load.acknowledged(50).await;
    }
    let metrics = String::from_utf8(get(&cluster.nodes[0], "/metrics").await.into()).unwrap();
    assert!(metrics.contains("quorate_encryption_key_available{fingerprint=\"75877bb41d393b5f\"} 1\n"), "{metrics}");
    cluster.nodes.iter_mut().for_each(Member::kill);
    let outcomes = load.stop().await;

    let node = &mut cluster.nodes[0];
    assert!(!node.logs().contains(&key(1)) && !node.logs().contains(&key(2)));
    let contents = |dir: &Path| files(dir).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>();
    let (before, keyring, aside) = (contents(&node.dir), node.dir.join("keyring"), file.with_file_name("aside"));
    for (has_keyring, flags, expected) in [
        (true, &[][..], "is encrypted; give its key"),
        (true, &[FLAG, &source(1)], "needs the key with the fingerprint 75877bb41d393b5f"),
        (true, &[FLAG, keyring.to_str().unwrap()], "is inside the data directory"),
        (false, &[], "is encrypted; give its key"),
        (false, &[FLAG, &source(2)], "holds data and no keyring"),
    ] {
        let place = if has_keyring { &keyring } else { &aside };
        fs::rename(&keyring, place).unwrap();
        node.settings = Settings::flags(flags);
        let (code, logs) = node.refusal().await;
        fs::rename(place, &keyring).unwrap();
        assert!(code == Some(2) && logs.contains(expected), "{flags:?}: {code:?} {logs}");
        assert!(contents(&node.dir) == before, "{flags:?}");
    }
    node.settings = Settings { env: vec![("DATA_KEY".into(), key(2))], ..Settings::flags(&[FLAG, "env:DATA_KEY"]) };
    fs::write(&file, key(2)).unwrap();
    cluster.start_all().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_cluster_is_recovered_from_a_surviving_member_a_snapshot_or_an_archive() {
    let mut archived = Archived::start("plaintext = true", &[FLAG, &source(1)]).await;
    put_secrets(&archived.cluster.nodes[0]).await;
    archived.archived(archived.cluster.converged().await.applied_index.unwrap()).await;
    get(&archived.cluster.nodes[0], "/v1/snapshot").await;
    archived.cluster.nodes.iter_mut().for_each(Member::kill);
    let survivor = archived.cluster.nodes.swap_remove(0);
    let (code, logs) = recover(&survivor, &[]).unwrap_err();
    assert!(code == Some(2) && logs.contains("is encrypted"), "{logs}");
    let snapshot = recover(&survivor, &[FLAG, &source(1)]).unwrap()["snapshot"].as_str().unwrap().to_owned();
    let mut nodes = Vec::new();
    // An archive does not depend on the nodes' encryption key.
    for (from, byte) in [(snapshot, 1), (archived.url(), 2)] {
        let mut node = survivor.beside(&format!("restored{byte}"));
        let mut restore = Command::new(env!("CARGO_BIN_EXE_quorate"));
        restore.args(["restore", "--from", &from, FLAG, &source(byte), "--name", "n1"]);
        restore.args(["--peer-addr", &node.peer_addr, "--data-dir"]).arg(&node.dir);
        decline(&mut restore);
        assert_eq!(files(&node.dir), [node.dir.join("LOCK")], "it can still get another key, or none");
        let done = restore.arg("--yes").output().unwrap();
        assert!(done.status.success(), "{done:?}");
        node.settings = Settings::flags(&[FLAG, &source(byte)]);
        nodes.push(node);
    }
    recover(&survivor, &[FLAG, &source(1), "--as-new-cluster", "--yes"]).unwrap();
    for mut node in nodes.into_iter().chain([survivor]) {
        assert_private(&node.dir);
        node.initial_cluster = None;
        node.start();
        node.ready().await;
        assert_secrets(&node).await;
    }
}

#[apply(concurrent_test!)]
async fn an_encrypted_data_directory_in_the_first_format_opens_intact() {
    let addresses = [address()];
    let mut cluster = Cluster::prepare_behind(&Settings::flags(&[FLAG, &source(1)]), &addresses, &addresses).await;
    let fixture = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/encrypted-node-v1.tar.gz");
    assert!(Command::new("tar").arg("-xzf").arg(fixture).current_dir(cluster.dir.path()).status().unwrap().success());
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    assert_secrets(node).await;
    assert_eq!(get(node, "/v1/kv/logged").await, "behind the snapshot");
    assert!(
        !node.logs().contains("rebuilding")
            && !["skipping a", "ignoring the unreadable"].iter().any(|line| node.logs().contains(line)),
        "{}",
        node.logs()
    );
}
