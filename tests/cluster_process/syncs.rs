//! A mirror between two clusters whose leaders are killed and cut off. Also covers keys that `restore --prefix` copies
//! from an archive.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use quorate::client::{Client, Expiry, ListOptions, ReadOptions, WatchOptions, WriteOptions};
use quorate::internals::backup::format::seal::{Identities, Recipients};
use quorate::types::{Key, KeyRange, LeaseId, Selector};
use quorate::wire::{Record, WatchEvent, WatchMessage};
#[cfg(target_os = "linux")]
use quorate::wire::{SyncDeclaration, SyncPart};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

#[cfg(target_os = "linux")]
use crate::cluster_process::links::Links;
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, http};
use crate::cluster_process::verification::until;

const KEYS: u64 = 5;

/// How long the writers run after each fault.
const FAULT_INTERVAL: Duration = Duration::from_secs(2);

fn client(cluster: &Cluster) -> Client {
    Client::builder().endpoints(cluster.endpoints()).timeout(PATIENCE).retry_writes(true).build().unwrap()
}

fn range(prefix: &'static str) -> KeyRange {
    KeyRange::prefix(prefix).unwrap()
}

/// Values and versions by key, with the prefix stripped.
async fn contents(client: &Client, prefix: &'static str) -> BTreeMap<String, (String, u64)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let entry = |record: Record| (text(&record.key[prefix.len()..]), (text(&record.value.unwrap()), record.version));
    client.list(range(prefix), ListOptions::default()).map(|record| entry(record.unwrap())).collect().await
}

/// Writes increasing numbers until stopped. Returns the last one.
async fn count(client: Client, key: u64, stop: CancellationToken) -> u64 {
    let (name, mut number) = (Key::new(format!("k/{key}")).unwrap(), 0);
    while !stop.is_cancelled() {
        // A failed write may have been applied, so never reuse its number.
        number += 1;
        if client.put(&name, number.to_string().into(), WriteOptions::default()).await.is_err() {
            sleep(POLL).await;
        }
    }
    number
}

/// Checks that every key's value only increases at the mirror. Counts the events in `seen`.
async fn watch(client: Client, seen: Arc<AtomicU64>, stop: CancellationToken) {
    let mut last = BTreeMap::new();
    let mut messages = pin!(client.watch(&Selector::Range(range("copy/")), WatchOptions::default()));
    while let Some(Some(message)) = stop.run_until_cancelled(messages.next()).await {
        let Ok(WatchMessage::Changes { events, .. }) = message else { continue };
        for event in events {
            let WatchEvent::Put { record, .. } = event else { panic!("{event:?}") };
            let number: u64 = std::str::from_utf8(&record.value.unwrap()).unwrap().parse().unwrap();
            let before = last.insert(record.key.clone(), number).unwrap_or_default();
            assert!(number > before, "{:?}: {number} after {before}", record.key);
            seen.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Waits for more than 50 writes of each key, and more than 100 events at the mirror.
async fn await_changes(source: &Client, seen: &AtomicU64) {
    until("the writes", async || {
        let written = contents(source, "k/").await.into_values().filter(|(_, version)| *version > 50);
        (written.count() as u64 == KEYS).then_some(())
    })
    .await;
    until("the events", async || (seen.load(Ordering::Relaxed) > 100).then_some(())).await;
}

async fn equal(source: &Client, copy: &Client) -> BTreeMap<String, (String, u64)> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (there, here) = (contents(source, "k/").await, contents(copy, "copy/").await);
        if there.iter().map(|(key, (value, _))| (key, value)).eq(here.iter().map(|(key, (value, _))| (key, value))) {
            return here;
        }
        assert!(Instant::now() < deadline, "the copy is {here:?}, the source {there:?}");
        sleep(POLL).await;
    }
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_gets_every_change_once_and_in_order_while_both_sides_lose_leaders() {
    let (mut source, links) = Links::start(&Settings::default()).await;
    let mut copy = Cluster::start(&Settings::default()).await;
    let (there, here) = (client(&source), client(&copy));
    let (stop, mut writers) = (CancellationToken::new(), Vec::new());
    let declaration = SyncDeclaration {
        source: source.endpoints(),
        data: vec![SyncPart { from: "k/".into(), into: "copy/".into() }],
        ..SyncDeclaration::default()
    };
    here.put_sync(&"k".parse().unwrap(), &declaration, false, false).await.unwrap();
    let seen = Arc::new(AtomicU64::new(0));
    let watcher = tokio::spawn(watch(here.clone(), Arc::clone(&seen), stop.clone()));
    // Let the initial comparison finish, so that every change arrives through the watch.
    while here.syncs().await.unwrap().value.syncs[0].compared.is_none() {
        sleep(POLL).await;
    }
    for key in 0..KEYS {
        writers.push(tokio::spawn(count(there.clone(), key, stop.clone())));
    }
    for round in 0..2 {
        sleep(FAULT_INTERVAL).await;
        let leader = copy.leader().await;
        copy.nodes[leader].kill();
        sleep(FAULT_INTERVAL).await;
        copy.nodes[leader].start();
        let leader = source.leader().await;
        if round == 0 {
            links.isolate(leader, 3);
        } else {
            source.nodes[leader].kill();
        }
        sleep(FAULT_INTERVAL).await;
        if round == 0 {
            links.heal();
        } else {
            source.nodes[leader].start();
            links.know(&source);
        }
        copy.ready().await;
        source.ready().await;
    }
    await_changes(&there, &seen).await;
    stop.cancel();
    for writer in writers {
        assert!(writer.await.unwrap() > 50);
    }
    let found = equal(&there, &here).await;
    assert_eq!(found, contents(&there, "k/").await, "each version of the source is one of the copy");
    watcher.await.unwrap();

    // Changes that the source compacted while the mirror was down are found by comparison.
    copy.nodes.iter_mut().for_each(crate::cluster_process::process::Member::kill);
    for number in 0..10 {
        there.put(&Key::new(format!("k/more-{number}")).unwrap(), "1".into(), WriteOptions::default()).await.unwrap();
    }
    there.delete(&Key::new("k/0").unwrap(), WriteOptions::default()).await.unwrap();
    let newest = there.status().await.unwrap().revision;
    there.compact(newest).await.unwrap();
    copy.start_all().await;
    assert_eq!(equal(&there, &here).await.len() as u64, KEYS - 1 + 10);
    source.converged().await;
    copy.converged().await;
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_fails_over_from_a_partitioned_member_of_the_source_cluster() {
    let (source, links) = Links::start(&Settings::default()).await;
    let copy = Cluster::start(&Settings::default()).await;
    let here = client(&copy);
    let majority = Client::builder().endpoints(source.endpoints()[1..].to_vec()).timeout(PATIENCE).retry_writes(true);
    let majority = majority.build().unwrap();
    let data = vec![SyncPart { from: "k/".into(), into: "copy/".into() }];
    let declaration = SyncDeclaration { source: source.endpoints(), data, ..SyncDeclaration::default() };
    here.put_sync(&"k".parse().unwrap(), &declaration, false, false).await.unwrap();
    let key = Key::new("k/1").unwrap();
    // Write 2 can only arrive through the mirror's watch, which shows that it is open on member 0 before the cut.
    for value in ["1", "2", "3"] {
        if value == "3" {
            links.isolate(0, 3);
        }
        majority.put(&key, value.into(), WriteOptions::default()).await.unwrap();
        equal(&majority, &here).await;
    }
}

#[apply(concurrent_test!)]
async fn a_restored_prefix_keeps_its_ttls_and_its_locks_are_free() {
    let cluster = Cluster::start(&Settings::default()).await;
    let (client, options) = (client(&cluster), WriteOptions::default());
    let (lock, expiring) = (Key::new("k/lock").unwrap(), Key::new("k/ttl").unwrap());
    let grant = async || LeaseId::new(client.grant_lease(600).await.unwrap().value.id);
    client.lock(&lock, grant().await, 0).await.unwrap();
    client.put_expiring(&expiring, "1".into(), Expiry::Ttl(Duration::from_mins(15)), options).await.unwrap();
    let snapshot = http().get(cluster.nodes[cluster.leader().await].url("/v1/snapshot")).timeout(PATIENCE);
    let [file, identity, archive] = ["snapshot", "identity", "archive"].map(|name| cluster.dir.path().join(name));
    std::fs::write(&file, snapshot.send().await.unwrap().bytes().await.unwrap()).unwrap();
    let recipients = Recipients::parse(&[Identities::generate_into(&identity).unwrap()]).unwrap();
    let url = format!("file://{}", archive.display());
    crate::cluster_process::restore::archive(&url, &file, &recipients).await;
    client.delete_range(&range("k/"), options).await.unwrap();

    let mut restore = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    restore.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    restore.args(["restore", "--yes", "--from", &url, "--prefix", "k/", "--into", &cluster.nodes[0].url("")]);
    let output = restore.arg("--identity").arg(identity).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let lease = client.get(&expiring, ReadOptions::default()).await.unwrap().value.unwrap().lease;
    assert_eq!(client.lease(LeaseId::new(lease)).await.unwrap().value.ttl_seconds, 900);
    assert_eq!(contents(&client, "k/").await.len(), 1, "the claim is not restored");
    client.lock(&lock, grant().await, 0).await.unwrap();
}
