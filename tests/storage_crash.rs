//! kill -9 against the sled engine: flushed batches survive, batches are atomic, and only a tail is lost.
//!
//! The test re-executes itself as a child that commits numbered batches and prints each flush. The parent kills it at a
//! random moment, checks the store, and lets the next child continue. The page cache survives a kill, so this tests the
//! order and atomicity of batches, not a power cut.

use std::io::{BufRead, BufReader};
use std::ops::Bound;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use quorate::internals::encryption::{self, Keyring, MasterKeys};
use quorate::internals::storage::{self, Engine, Order, Scan, SledConfig, Write};
use rand::RngExt;
use tempfile::TempDir;

/// Tells the child where to write; its absence makes this process the parent.
const DIRECTORY_VARIABLE: &str = "QUORATE_STORAGE_CRASH_DIRECTORY";
/// The number of kills.
const ROUNDS: u32 = 12;
/// Writes of one batch: keys spread over the whole tree, so that a batch touches many leaves.
const KEYS_PER_BATCH: u64 = 24;
/// The number of keys that batches overwrite in turn, so that later batches write to leaves that are already dirty.
const SLOTS: u64 = 4_000;
/// How many of the newest batches keep their log records. Each batch deletes the records of an older one.
const LOG_KEPT: u64 = 300;
/// The maximum number of batches per flush.
const BATCHES_PER_FLUSH_MAX: u64 = 9;
/// A child that has not been killed stops after this many batches.
const BATCHES_MAX: u64 = 1_000_000;

fn log_key(batch: u64, part: u64) -> Bytes {
    let mut key = b"log/".to_vec();
    key.extend_from_slice(&batch.to_be_bytes());
    key.extend_from_slice(&part.to_be_bytes());
    Bytes::from(key)
}

fn slot_of(batch: u64, part: u64) -> u64 {
    (batch * 31 + part * (SLOTS / KEYS_PER_BATCH)) % SLOTS
}

fn slot_key(slot: u64) -> Bytes {
    Bytes::from([b"slot/".as_slice(), &slot.to_be_bytes()].concat())
}

/// A batch writes its own log records, overwrites shared slots, and deletes the log records of an old batch.
fn batch(number: u64) -> Vec<Write> {
    let value = Bytes::copy_from_slice(&[number.to_be_bytes(); 12].concat());
    let mut writes = Vec::new();
    for part in 0..KEYS_PER_BATCH {
        writes.push(Write::Put(log_key(number, part), value.clone()));
        writes.push(Write::Put(slot_key(slot_of(number, part)), value.clone()));
        if let Some(old) = number.checked_sub(LOG_KEPT) {
            writes.push(Write::Delete(log_key(old, part)));
        }
    }
    writes
}

/// Returns the newest batch in the store, after checking that the state is exactly that of the batches up to it.
fn checked_newest(engine: &dyn Engine) -> u64 {
    let scan = |prefix: &'static [u8], end: &'static [u8]| {
        let scan = Scan {
            start: Bound::Included(prefix),
            end: Bound::Excluded(end),
            order: Order::Ascending,
            limit: usize::MAX,
            bytes_max: usize::MAX,
        };
        engine.scan(scan).expect("scan")
    };
    let number_at = |bytes: &[u8], at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let log = scan(b"log/", b"log0");
    let newest = log.last().map_or(0, |(key, _)| number_at(key, 4));
    let first = (newest + 1).saturating_sub(LOG_KEPT).max(1);
    let expected =
        (first..=newest).flat_map(|number| (0..KEYS_PER_BATCH).map(move |part| (log_key(number, part), number)));
    let found = log.iter().map(|(key, value)| (key.clone(), number_at(value, 0)));
    assert!(found.eq(expected), "the log up to batch {newest} has a hole, a torn batch or a deleted record");

    let mut slots = std::collections::BTreeMap::new();
    for number in 1..=newest {
        for part in 0..KEYS_PER_BATCH {
            slots.insert(slot_key(slot_of(number, part)), number);
        }
    }
    let found = scan(b"slot/", b"slot0").into_iter().map(|(key, value)| (key, number_at(&value, 0)));
    assert!(found.eq(slots), "the slots are not those of batch {newest}");
    newest
}

fn masters() -> MasterKeys {
    MasterKeys::parse(&[b'1'; 64]).expect("a key")
}

fn open(directory: &Path, config: &SledConfig) -> Box<dyn Engine> {
    if let Some(home) = encryption::directory_of(directory) {
        encryption::unlock(&home, Keyring::open(&home, &masters()).expect("its keyring"));
    }
    storage::open(directory, config).expect("the store opens after a kill")
}

/// The child: continues after the newest batch until it is killed.
fn write_until_killed(directory: &Path) {
    let mut random = rand::rng();
    // Every other child reopens its store at each flush, so that kills also meet closing and opening.
    let pinned_bytes = if random.random() { 0 } else { SledConfig::default().pinned_bytes };
    let config = SledConfig { pinned_bytes, ..SledConfig::default() };
    let engine = open(directory, &config);
    let mut number = checked_newest(&*engine);
    while number < BATCHES_MAX {
        for _ in 0..random.random_range(1..=BATCHES_PER_FLUSH_MAX) {
            number += 1;
            engine.commit(batch(number)).expect("commit");
        }
        engine.flush().expect("flush");
        println!("flushed {number}");
    }
}

fn start_child(directory: &Path) -> Child {
    Command::new(std::env::current_exe().expect("the path of this test"))
        .args(["--exact", "storage_crash::killed_writers_lose_only_an_unflushed_tail", "--nocapture"])
        .env(DIRECTORY_VARIABLE, directory)
        .stdout(Stdio::piped())
        .spawn()
        .expect("start the child")
}

/// The number after `flushed `. The test harness may print its own output before it.
fn flushed(line: &str) -> Option<u64> {
    line.split_once("flushed ").and_then(|(_, number)| number.trim().parse().ok())
}

#[apply(concurrent_test!)]
fn killed_writers_lose_only_an_unflushed_tail() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        write_until_killed(Path::new(&directory));
        return;
    }
    kill_writers(&TempDir::new().expect("a temporary directory"));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn killed_writers_of_an_encrypted_store_lose_only_an_unflushed_tail() {
    let home = TempDir::new().expect("a temporary directory");
    Keyring::create(home.path(), &masters()).expect("a keyring");
    kill_writers(&home);
}

fn kill_writers(home: &TempDir) {
    let directory = home.path().join("state");
    let mut random = rand::rng();
    let mut before = 0;
    for round in 0..ROUNDS {
        let mut child = start_child(&directory);
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        // Wait for a random number of flushes.
        let mut newest_flushed = before;
        for _ in 0..random.random_range(1..=12) {
            newest_flushed = lines
                .by_ref()
                .map_while(Result::ok)
                .find_map(|line| flushed(&line))
                .expect("the child flushes until it is killed");
        }
        // Kill at a random moment.
        std::thread::sleep(Duration::from_micros(random.random_range(0..20_000)));
        child.kill().expect("kill");
        child.wait().expect("reap");
        // Include flushes that the child reported just before it died.
        newest_flushed = lines.map_while(Result::ok).filter_map(|line| flushed(&line)).last().unwrap_or(newest_flushed);

        let engine = open(&directory, &SledConfig::default());
        let newest = checked_newest(&*engine);
        assert!(newest >= newest_flushed, "round {round}: batch {newest_flushed} was flushed, only {newest} is left");
        assert!(newest >= before, "round {round}: the store is older than at an earlier opening");
        before = newest;
    }
    assert!(before > u64::from(ROUNDS), "the children got nothing done");
}
