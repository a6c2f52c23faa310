//! Moving from etcd without renumbering revisions: `migrate`, and `import` through gRPC. A model of etcd is the source;
//! `scripts/etcd-migration` uses a real one.

mod in_place;
mod source;

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};

use futures::{StreamExt as _, stream};
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::authpb::{Permission, Role, User};
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use quorate::internals::etcd_proto::etcdserverpb::*;
use quorate::internals::etcd_proto::mvccpb::KeyValue;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::block_in_place;
use tonic::{Code, Status, Streaming};

use self::source::{Source, Store};
use crate::etcd_api::client::{assert_error, bytes, connect, get, put, with_token};
use crate::support::{self, TestNode};

/// An id as etcd generates them, and one that a client chose.
const LEASE: i64 = 7_587_869_123_456_789_012;
const NEGATIVE_LEASE: i64 = -5;

/// A running `quorate` command. It is killed if the test fails.
struct Running {
    child: Child,
    errors: Lines<BufReader<ChildStderr>>,
    printed: String,
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Running {
    fn start(arguments: &[&str]) -> Self {
        Self::spawn(&[arguments, &["--output", "json"]].concat())
    }

    /// Standard input has the password for `--source-user`.
    fn spawn(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(b"pw\n");
        // Kill the command after a timeout, so that a test never waits forever for a line of output.
        let pid = Pid::from_child(&child);
        tokio::spawn(async move {
            tokio::time::sleep(support::PATIENCE).await;
            kill_process(pid, Signal::KILL)
        });
        Self { errors: BufReader::new(child.stderr.take().unwrap()).lines(), child, printed: String::new() }
    }

    fn wait_for(&mut self, text: &str) {
        loop {
            let Some(Ok(line)) = block_in_place(|| self.errors.next()) else {
                panic!("no '{text}' in: {}", self.printed)
            };
            self.printed += &format!("{line}\n");
            if line.contains(text) {
                return;
            }
        }
    }

    fn wait_until_caught_up(&mut self, source: &Source) {
        self.wait_for(&format!("caught up with revision {} ", source.with(|store| store.revision)));
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Checks the exit code. Returns the last result, and standard error.
    #[track_caller]
    fn exits_with(mut self, code: i32) -> (Value, String) {
        block_in_place(|| self.printed.extend(self.errors.by_ref().map(|line| line.unwrap() + "\n")));
        let output = std::io::read_to_string(self.child.stdout.take().unwrap()).unwrap();
        assert_eq!(self.child.wait().unwrap().code(), Some(code), "{}", self.printed);
        (output.lines().last().map_or(Value::Null, |line| serde_json::from_str(line).unwrap()), self.printed.clone())
    }
}

/// The folder for the new node and for input files, and the node's peer port.
struct Target(TempDir, std::net::TcpListener);

impl Target {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap(), support::bind())
    }

    fn data_dir(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn file(&self, name: &str, content: &[u8]) -> String {
        let path = self.0.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    fn migrate(&self, from: &str, more: &[&str]) -> Running {
        let dir = self.data_dir().display().to_string();
        let peer = self.1.local_addr().unwrap().to_string();
        let arguments = ["migrate", "--from", from, "--data-dir", &dir, "--name", "n1", "--peer-addr", &peer];
        Running::start(&[&arguments, more].concat())
    }

    async fn serve(&self) -> (TestNode, Client) {
        let node = support::single_node_in(&self.data_dir(), self.1.try_clone().unwrap()).await;
        let client = connect(&node.url);
        (node, client)
    }
}

/// Keys with history and leases, which need several pages. The last revision has a put and a delete.
fn populated() -> Store {
    let mut store = Store::at(5_000);
    store.leases.extend([(LEASE, 3_600), (NEGATIVE_LEASE, 900), (9, 600)]);
    // Written in the opposite order of their names.
    (0..1_200).rev().for_each(|at| store.put(&format!("k/{at:04}"), &"v".repeat(at % 2 * 1_000)));
    store.put("k/0001", "again");
    store.write(&[("k/0002", None)]);
    store.put("k/0002", "created anew");
    store.write(&[("leased/b", Some(("b", LEASE))), ("leased/a", Some(("a", LEASE)))]);
    store.write(&[("leased/c", Some(("c", NEGATIVE_LEASE))), ("leased/b", Some(("free", 0)))]);
    store.compacted = 5_500;
    store.write(&[("k/0004", None), ("k/0003", Some(("last", 0)))]);
    store
}

async fn list(client: &Client, revision: i64) -> Result<RangeResponse, Status> {
    let request = RangeRequest { key: bytes("\0"), range_end: bytes("\0"), revision, ..RangeRequest::default() };
    client.unary("/etcdserverpb.KV/Range", request).await
}

async fn assert_equal(client: &Client, store: (i64, Vec<KeyValue>)) {
    let listed = list(client, 0).await.unwrap();
    assert_eq!((listed.header.unwrap().revision, listed.count), (store.0, store.1.len() as i64));
    assert_eq!(listed.kvs.iter().zip(&store.1).find(|(ours, theirs)| ours != theirs), None);
}

fn content(store: &mut Store) -> (i64, Vec<KeyValue>) {
    (store.revision, store.keys_at(store.revision))
}

/// A watch on all keys, after its `created` response.
async fn watch(client: &Client, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: bytes("\0"), range_end: bytes("\0"), start_revision, ..Default::default() };
    let requests = stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
    let watch = client.stream("/etcdserverpb.Watch/Watch", requests.chain(stream::pending())).await;
    let mut watch: Streaming<WatchResponse> = watch.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created);
    watch
}

async fn next_events(watch: &mut Streaming<WatchResponse>) -> Vec<(String, i64)> {
    let events = watch.message().await.unwrap().unwrap().events.into_iter().filter_map(|event| event.kv);
    events.map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision)).collect()
}

async fn lease(client: &Client, id: i64) -> (i64, Vec<bytes::Bytes>) {
    let lease = client.unary("/etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest { id, keys: true }).await;
    let lease: LeaseTimeToLiveResponse = lease.unwrap();
    (lease.granted_ttl, lease.keys)
}

/// Checks a cluster that was migrated from [`populated`]. Returns how many revisions its first write skips.
async fn assert_continues(target: &Target) -> i64 {
    let (last, keys) = content(&mut populated());
    let (_node, client) = target.serve().await;
    assert_equal(&client, (last, keys)).await;
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_error(list(&client, last - 1).await, Code::OutOfRange, compacted);
    assert_eq!(watch(&client, last - 1).await.message().await.unwrap().unwrap().compact_revision, last);
    let last_events = next_events(&mut watch(&client, last).await).await;
    assert_eq!(last_events, [("k/0003".to_owned(), last), ("k/0004".to_owned(), last)]);

    let mut watch = watch(&client, last + 1).await;
    let next = put(&client, "k/0001", "new").await.unwrap().header.unwrap().revision;
    assert_eq!(next_events(&mut watch).await, [("k/0001".to_owned(), next)]);
    assert_eq!(get(&client, "k/0001").await.unwrap().kvs[0].version, 3);

    assert_eq!(lease(&client, LEASE).await, (3_600, vec![bytes("leased/a")]));
    assert_eq!(lease(&client, NEGATIVE_LEASE).await, (900, vec![bytes("leased/c")]));
    assert_eq!(lease(&client, 9).await, (600, vec![]));
    let revoke = LeaseRevokeRequest { id: LEASE };
    let _: LeaseRevokeResponse = client.unary("/etcdserverpb.Lease/LeaseRevoke", revoke).await.unwrap();
    assert_eq!(next_events(&mut watch).await, [("leased/a".to_owned(), next + 1)]);
    next - last - 1
}

#[apply(concurrent_test!)]
async fn a_cluster_from_a_snapshot_continues_with_etcds_revisions_and_leases() {
    let target = Target::new();
    let (result, _) = target.migrate(&target.file("etcd.db", &populated().snapshot()), &[]).exits_with(0);
    assert_eq!([&result["revision"], &result["keys"], &result["leases"]], [6_206, 1_202, 3]);
    // The node then starts from the snapshot file that the migration wrote.
    std::fs::remove_dir_all(target.data_dir().join("state")).unwrap();
    assert!(assert_continues(&target).await > 1_000_000_000, "etcd may have served later revisions");
}

#[apply(concurrent_test!)]
async fn a_migration_with_bump_revision_0_skips_no_revision() {
    let target = Target::new();
    target.migrate(&target.file("etcd.db", &populated().snapshot()), &["--bump-revision", "0"]).exits_with(0);
    assert_eq!(assert_continues(&target).await, 0);
}

#[apply(concurrent_test!)]
async fn a_cluster_from_an_outdated_snapshot_skips_the_revisions_that_it_lacks() {
    let (target, (last, keys)) = (Target::new(), content(&mut populated()));
    target.migrate(&target.file("etcd.db", &populated().snapshot()), &["--bump-revision", "1000"]).exits_with(0);
    let (_node, client) = target.serve().await;
    assert_equal(&client, (last + 1_000, keys)).await;
    assert_eq!(watch(&client, last + 5).await.message().await.unwrap().unwrap().compact_revision, last + 1_000);
}

#[apply(concurrent_test!)]
async fn a_cluster_from_a_running_etcd_continues_with_its_revisions_and_leases() {
    let (target, source) = (Target::new(), Source::start(populated()).await);
    let (_, errors) = target.migrate(&source.url, &[]).exits_with(0);
    assert!(errors.contains("quorate member set n1 --client-url"), "{errors}");
    assert_eq!(assert_continues(&target).await, 0);
}

#[apply(concurrent_test!)]
async fn a_real_snapshot_is_migrated_and_a_directory_with_data_is_refused() {
    let (target, file) = (Target::new(), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/manual/etcd.db.gz"));
    target.migrate(file, &[]).exits_with(0);
    let (_, errors) = target.migrate(&target.file("other.db", &populated().snapshot()), &[]).exits_with(2);
    assert!(errors.contains("is not empty"), "{errors}");
    let (_node, client) = target.serve().await;
    let kv = KeyValue {
        key: bytes("app/saved"),
        value: bytes("3"),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 0,
    };
    assert_equal(&client, (2, vec![kv])).await;
}

#[apply(concurrent_test!)]
async fn a_migration_keeps_etcds_revision_even_if_the_last_write_was_a_delete() {
    let mut store = Store::at(1);
    store.write(&[("a/gone", Some(("1", 77)))]);
    store.write(&[("a/kept", Some(("2", 0))), ("b/other", Some(("3", 0))), ("b/last", Some(("4", 0)))]);
    store.write(&[("b/last", None)]);
    store.compacted = 4;
    let target = Target::new();
    let (result, _) = target
        .migrate(&target.file("etcd.db", &store.snapshot()), &["--source-prefix", "a/", "--bump-revision", "0"])
        .exits_with(0);
    assert_eq!([&result["revision"], &result["keys"]], [4, 2]);
    // etcd no longer had the lease of this key.
    let (_node, client) = target.serve().await;
    assert_eq!(next_events(&mut watch(&client, 5).await).await, [("a/gone".to_owned(), 5)]);
}

#[apply(concurrent_test!)]
async fn a_snapshot_of_an_etcd_that_was_restored_with_a_revision_bump_is_read() {
    let (target, mut store) = (Target::new(), Store::at(1));
    store.put("a", "1");
    store.bump_revision(1_000);
    let file = target.file("etcd.db", &store.snapshot());
    let (result, _) = target.migrate(&file, &[]).exits_with(0);
    assert_eq!([&result["revision"], &result["keys"]], [1_002, 1]);
    let (node, _client) = target.serve().await;
    let (result, _) = Running::start(&["import", &file, "--endpoint", &node.url]).exits_with(0);
    assert_eq!([&result["same"], &result["written"]], [1, 0]);
}

fn assert_no_node_starts_in(dir: &Path) {
    let dir = dir.display().to_string();
    let [client, peer] = [support::bind(), support::bind()].map(|free| free.local_addr().unwrap().to_string());
    let addresses = ["--client-addr", &client, "--peer-addr", &peer];
    let mut serve = Running::start(&[&["serve", "--name", "n1", "--data-dir", &dir][..], &addresses].concat());
    serve.wait_for("not finished");
    assert!(!serve.child.wait().unwrap().success());
}

#[apply(concurrent_test!)]
async fn a_migration_rejects_bad_input_and_creates_no_cluster() {
    let (target, mut store) = (Target::new(), Store::at(1));
    store.put(&"k".repeat(5_000), "long key");
    let file = store.snapshot();
    let mut flipped = file.clone();
    flipped[9_000] ^= 1;
    for (content, code, reason) in [
        (&b"key,value\n"[..], 2, "not an etcd snapshot"),
        (b"\x89QSN\r\n\x1a\n", 2, "quorate restore"),
        (&flipped, 4, "does not match its hash"),
        (&file[..file.len() - 1], 4, "corrupt or truncated"),
        (&file[..file.len() - 32 - 4096], 4, "corrupt or truncated"),
        (&file, 2, "the key has 5000 bytes"),
    ] {
        let (_, errors) = target.migrate(&target.file("etcd.db", content), &[]).exits_with(code);
        assert!(errors.contains(reason), "{errors}");
        assert!(!target.data_dir().join("identity").exists());
    }
    for from in ["127.0.0.1:1", target.0.path().to_str().unwrap()] {
        let (_, errors) = target.migrate(from, &[]).exits_with(2);
        assert!(errors.contains("give a file from 'etcdctl snapshot save', or the http://"), "{errors}");
    }
    store.write(&[(&"k".repeat(5_000), None)]);
    target.migrate(&target.file("etcd.db", &store.snapshot()), &[]).exits_with(0);
}

#[apply(concurrent_test!)]
async fn a_check_writes_nothing_and_lists_the_same_differences_as_the_migration() {
    let (target, mut store) = (Target::new(), with_users(true));
    let long = ["a", "b"].map(|letter| letter.repeat(5_000));
    long.iter().for_each(|key| store.put(key, ""));
    store.put("large", &"v".repeat(2_500_000));
    let source = Source::start(store).await;
    let (checked, _) = target.migrate(&source.url, &["--check", "--source-user", "root"]).exits_with(1);
    assert_eq!(checked["blockers"].as_array().unwrap().len(), 2);
    let differences = checked["differences"].to_string();
    for expected in ["'large' has a value of 2500000 bytes", "tabs' was left out", "Common Name"] {
        assert!(differences.contains(expected), "{differences}");
    }
    assert!(!target.data_dir().exists());

    source.with(|store| store.write(&[(&long[0], None), (&long[1], None)]));
    let (migrated, _) =
        target.migrate(&target.file("etcd.db", &source.with(|store| store.snapshot())), &[]).exits_with(0);
    assert_eq!(migrated["differences"], checked["differences"]);
}

/// Before each page: writes on both sides of the cursor, a new token, and a compaction or a restart.
fn disturb(store: &mut Store) {
    let page = store.pages;
    if !(2..=5).contains(&page) {
        return;
    }
    store.write(&[(&format!("k/001{page}"), None), (&format!("k/119{page}"), None), ("k/0000", Some(("changed", 0)))]);
    store.token = store.token.map(|token| token + 1);
    match page {
        2 => store.compacted = store.revision,
        3 => store.restarts += 1,
        // The watch loses history, too.
        4 => {
            store.put("k/0000a", "new");
            store.compacted = store.revision;
        }
        _ => {}
    }
}

fn disturbed() -> Store {
    let mut store = populated();
    store.token = Some(1);
    store.before_page = Some(disturb);
    store
}

/// Makes changes that the command's watch misses, because it hangs or they are compacted. Waits for the catch-up.
fn interrupt_the_watch(command: &mut Running, source: &Source, hangs: bool) {
    source.with(|store| {
        (store.restarts, store.hangs, store.token) = (store.restarts + 1, hangs, store.token.map(|token| token + 1));
        store.write(&[("k/0100", None), ("k/0101", Some(("leased now", LEASE)))]);
        store.put("k/0102", "changed");
        store.compacted = if hangs { store.compacted } else { store.revision };
    });
    command.wait_until_caught_up(source);
}

#[apply(concurrent_test!)]
async fn a_migration_in_follow_mode_survives_compactions_etcd_restarts_and_token_expiry() {
    let (target, source) = (Target::new(), Source::start(disturbed()).await);
    let arguments = ["--follow", "--source-user", "backup@example.org", "--without-users"];
    let mut migration = target.migrate(&source.url, &arguments);
    migration.wait_for("caught up");
    assert!(source.with(|store| store.pages) > 5);
    interrupt_the_watch(&mut migration, &source, false);
    source.with(|store| store.put("k/0103", "just before the cut-over"));
    migration.signal(Signal::INT);
    migration.wait_for("finishing the migration");
    migration.exits_with(0);
    let (_node, client) = target.serve().await;
    assert_equal(&client, source.with(content)).await;
    assert_eq!(lease(&client, LEASE).await.1, [bytes("k/0101"), bytes("leased/a")]);
}

#[apply(concurrent_test!)]
async fn an_interrupted_migration_creates_no_cluster_and_can_be_repeated() {
    let mut store = Store::at(1);
    store.put("a", "1");
    let (target, source) = (Target::new(), Source::start(store).await);
    let mut migration = target.migrate(&source.url, &["--follow"]);
    migration.wait_until_caught_up(&source);
    drop(migration);
    assert_no_node_starts_in(&target.data_dir());
    source.with(|store| store.put("a", "2"));
    target.migrate(&source.url, &[]).exits_with(0);
    assert_equal(&target.serve().await.1, source.with(content)).await;
}

#[apply(concurrent_test!)]
async fn writes_to_etcd_during_a_migration_are_either_copied_or_reported_as_missing() {
    let mut store = Store::at(1);
    // A client that writes between any two requests.
    store.before_call = Some(|store| store.put("busy", "1"));
    let source = Source::start(store).await;
    let (_, errors) = Target::new().migrate(&source.url, &[]).exits_with(1);
    assert!(errors.contains("the new cluster lacks these writes"), "{errors}");

    let target = Target::new();
    let mut migration = target.migrate(&source.url, &["--follow"]);
    migration.wait_for(" etcd");
    migration.signal(Signal::TERM);
    migration.wait_for("clients still write to etcd");
    source.with(|store| store.before_call = None);
    migration.exits_with(0);
    assert_equal(&target.serve().await.1, source.with(content)).await;
}

#[apply(concurrent_test!)]
async fn a_user_who_can_read_only_a_prefix_migrates_it() {
    let (target, source) = (Target::new(), Source::start(populated()).await);
    source.with(|store| store.denies_watches = true);
    let mut migration = target.migrate(&source.url, &["--follow", "--source-prefix", "leased/"]);
    migration.wait_until_caught_up(&source);
    source.with(|store| store.write(&[("leased/c", None), ("leased/d", Some(("d", 0)))]));
    migration.signal(Signal::INT);
    assert_eq!(migration.exits_with(0).0["leases"], 1);
    let (revision, mut keys) = source.with(content);
    keys.retain(|kv| kv.key.starts_with(b"leased/"));
    assert_equal(&target.serve().await.1, (revision, keys)).await;
}

fn with_users(root_has_password: bool) -> Store {
    let hash = bytes(&bcrypt::hash_with_salt("pw", 4, [7; 16]).unwrap().to_string());
    let user = |name: &str, role: &str| User {
        name: bytes(name),
        password: hash.clone(),
        roles: vec![role.to_owned()],
        options: None,
    };
    let role = |name, key_permission| Role { name: bytes(name), key_permission };
    let permission = |perm_type, key, end| Permission { perm_type, key: bytes(key), range_end: bytes(end) };
    let mut store = Store::at(1);
    store.token = Some(1);
    store.users = vec![user("ada", "app"), user("eve", "admin"), user("no\ttabs", "root"), user("root", "root")];
    store.users[3].password.truncate(if root_has_password { usize::MAX } else { 0 });
    let app =
        vec![permission(0, "b", "d"), permission(2, "one", ""), permission(0, "two", ""), permission(1, "two", "")];
    store.roles = vec![role("admin", vec![]), role("app", app), role("root", vec![])];
    store
}

#[apply(concurrent_test!)]
async fn migrated_users_keep_their_passwords_and_gain_no_permission() {
    let (target, source) = (Target::new(), Source::start(with_users(true)).await);
    let (result, errors) = target.migrate(&source.url, &["--source-user", "root"]).exits_with(0);
    assert_eq!([&result["users"], &result["roles"]], [3, 3]);
    assert!(errors.contains(r"the user 'no\ttabs' was left out"), "{errors}");
    let (_node, anonymous) = target.serve().await;
    let sign_in = async |name: &str, password: &str| {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let response: AuthenticateResponse = anonymous.unary("/etcdserverpb.Auth/Authenticate", request).await?;
        Ok::<_, Status>(with_token(&anonymous, &response.token))
    };
    assert!(get(&anonymous, "c").await.is_err() && sign_in("ada", "wrong").await.is_err());
    put(&sign_in("root", "pw").await.unwrap(), "c", "1").await.unwrap();
    let (ada, eve) = (sign_in("ada", "pw").await.unwrap(), sign_in("eve", "pw").await.unwrap());
    get(&ada, "c").await.unwrap();
    put(&ada, "one", "1").await.unwrap();
    // etcd has READ and WRITE for this key as two entries.
    put(&ada, "two", "1").await.unwrap();
    get(&ada, "two").await.unwrap();
    let denied = [
        put(&ada, "c", "2").await.err(),
        get(&ada, "d").await.err(),
        get(&ada, "one2").await.err(),
        get(&eve, "c").await.err(),
    ];
    assert_eq!(denied.map(|status| status.map(|status| status.code())), [Some(Code::PermissionDenied); 4]);
}

#[apply(concurrent_test!)]
async fn a_migration_disables_authentication_only_on_request() {
    let target = Target::new();
    let mut store = with_users(false);
    let (result, errors) = Target::new().migrate(&target.file("etcd.db", &store.snapshot()), &[]).exits_with(0);
    assert!(result["auth_enabled"] == true && errors.contains("administrators need a client certificate"), "{errors}");
    store.users[3].roles.clear();
    let file = target.file("etcd.db", &store.snapshot());
    let (_, errors) = target.migrate(&file, &[]).exits_with(2);
    assert!(errors.contains("--without-users"), "{errors}");
    let (result, _) = target.migrate(&file, &["--without-users"]).exits_with(0);
    assert_eq!((&result["auth_enabled"], &result["users"]), (&false.into(), &0.into()));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_import_through_grpc_survives_faults_and_a_silent_watch() {
    let (node, source) = (support::single_node().await, Source::start(disturbed()).await);
    let import =
        ["import", &source.url, "--endpoint", &node.url, "--source-user", "root", "--source-prefix", "k/", "--follow"];
    let mut following = Running::start(&import);
    following.wait_for("caught up");
    interrupt_the_watch(&mut following, &source, true);
    source.with(|store| store.write(&[("k/0100", Some(("back", 0))), ("k/0105", None), ("other", Some(("1", 0)))]));
    following.wait_until_caught_up(&source);
    interrupt_the_watch(&mut following, &source, false);
    following.signal(Signal::INT);
    let (result, _) = following.exits_with(0);
    let (revision, mut keys) = source.with(content);
    assert_eq!([&result["followed_to"], &result["deleted_for_lease"]], [revision, 1]);
    keys.retain(|kv| kv.key.starts_with(b"k/") && kv.lease == 0);
    let pairs = |keys: Vec<KeyValue>| keys.into_iter().map(|kv| (kv.key, kv.value)).collect::<Vec<_>>();
    assert!(pairs(list(&connect(&node.url), 0).await.unwrap().kvs) == pairs(keys));

    // `--after` skips the initial copy, so the import can't recover from compacted history by comparing keys.
    let (_, errors) = Running::start(&[&import[..], &["--after", "5600"]].concat()).exits_with(2);
    assert!(errors.contains("no longer has the changes after revision 5600"), "{errors}");
}

#[apply(concurrent_test!)]
async fn an_import_of_a_prefix_reports_only_extra_keys_with_that_prefix() {
    let mut store = Store::at(1);
    store.put("k/copied", "1");
    store.denies_watches = true;
    let (node, source) = (support::single_node().await, Source::start(store).await);
    for key in ["k/extra", "unrelated"] {
        put(&connect(&node.url), key, "1").await.unwrap();
    }
    let import = ["import", &source.url, "--endpoint", &node.url, "--source-prefix", "k/", "--follow"];
    let mut following = Running::start(&import);
    following.wait_until_caught_up(&source);
    following.signal(Signal::INT);
    let (_, errors) = following.exits_with(0);
    assert!(errors.contains("keys that are left unchanged (1): the key 'k/extra'"), "{errors}");

    let (_, errors) = Running::start(&[&import[..], &["--after", "2"]].concat()).exits_with(2);
    assert!(errors.contains("--after needs a user who can read all keys"), "{errors}");
}

#[apply(concurrent_test!)]
async fn an_import_skips_keys_with_leases_and_deletes_a_key_that_gets_one() {
    let mut store = Store::at(1);
    store.write(&[("a", Some(("1", 0))), ("worker", Some(("here", 7))), ("z", Some(("3", 0)))]);
    let (node, source) = (support::single_node().await, Source::start(store).await);
    let url = source.url.replace("://", "://ada:secret@");
    let import = ["import", &url, "--endpoint", &node.url, "--prefix", "old/"];
    let (result, errors) = Running::start(&import).exits_with(0);
    assert!(result["written"] == 2 && errors.contains("keys with leases were skipped (1)"), "{errors}");
    assert_eq!(result["file"], source.url.replace("://", "://***@"));

    let mut following = Running::start(&[&import[..], &["--follow"]].concat());
    following.wait_until_caught_up(&source);
    source.with(|store| {
        store.write(&[("a", Some(("new", 0))), ("worker", None), ("z", Some(("leased", 7)))]);
    });
    following.wait_until_caught_up(&source);
    following.signal(Signal::INT);
    let (result, errors) = following.exits_with(0);
    assert!(errors.contains("the key 'old/z' got a lease in etcd"), "{errors}");
    assert_eq!([&result["changes"], &result["deleted_for_lease"]], [2, 1]);
    let kvs = list(&connect(&node.url), 0).await.unwrap().kvs;
    assert_eq!(kvs.into_iter().map(|kv| (kv.key, kv.value)).collect::<Vec<_>>(), [(bytes("old/a"), bytes("new"))]);
}

#[apply(concurrent_test!)]
async fn a_delete_at_the_compacted_revision_is_imported_after_a_reconnect() {
    let mut store = Store::at(1);
    store.put("deleted", "1");
    let (node, source) = (support::single_node().await, Source::start(store).await);
    let mut following = Running::start(&["import", &source.url, "--endpoint", &node.url, "--follow"]);
    following.wait_until_caught_up(&source);
    source.with(|store| {
        store.write(&[("deleted", None), ("kept", Some(("2", 0)))]);
        (store.restarts, store.compacted) = (store.restarts + 1, store.revision);
    });
    following.wait_until_caught_up(&source);
    following.signal(Signal::INT);
    following.exits_with(0);
    let kvs = list(&connect(&node.url), 0).await.unwrap().kvs;
    assert_eq!(kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), [bytes("kept")]);
}

#[apply(concurrent_test!)]
async fn a_following_import_leaves_a_key_to_the_client_that_has_leased_it_here() {
    let mut store = Store::at(1);
    store.put("leader", "old");
    let (node, source) = (support::single_node().await, Source::start(store).await);
    let mut following = Running::start(&["import", &source.url, "--endpoint", &node.url, "--follow"]);
    following.wait_until_caught_up(&source);
    Running::start(&["put", "leader", "new", "--ttl", "1h", "--endpoint", &node.url]).exits_with(0);
    source.with(|store| {
        store.write(&[("leader", None), ("other", Some(("2", 0)))]);
    });
    following.wait_until_caught_up(&source);
    following.signal(Signal::INT);
    let (_, errors) = following.exits_with(0);
    assert!(errors.contains("'leader' is on a lease here"), "{errors}");
    let kvs = list(&connect(&node.url), 0).await.unwrap().kvs;
    assert_eq!(kvs.into_iter().map(|kv| kv.value).collect::<Vec<_>>(), [bytes("new"), bytes("2")]);
}
