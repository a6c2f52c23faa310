//! systemd's notify protocol, against a socket of the test's own: readiness, start timeout, watchdog, reload and
//! stopping.

use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use rustix::time::{ClockId, clock_gettime};
use tokio::net::UnixDatagram;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

#[cfg(target_os = "linux")]
use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};
use crate::cluster_process::setup::alone;

const READY: &str = "READY=1";
const PING: &str = "WATCHDOG=1";

/// Receives the notifications of one node.
struct Manager {
    env: Vec<(String, String)>,
    /// The `KEY=value` notifications received so far. `passed` counts those that the test has consumed.
    lines: Arc<Mutex<Vec<String>>>,
    passed: usize,
    _receiver: AbortOnDropHandle<()>,
    _dir: tempfile::TempDir,
}

impl Manager {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify").display().to_string();
        let (socket, lines) = (UnixDatagram::bind(&path).unwrap(), Arc::<Mutex<Vec<String>>>::default());
        let received = Arc::clone(&lines);
        let receiver = tokio::spawn(async move {
            let mut buffer = [0; 4096];
            while let Ok(length) = socket.recv(&mut buffer).await {
                received.lock().unwrap().extend(str::from_utf8(&buffer[..length]).unwrap().lines().map(str::to_owned));
            }
        });
        let env = vec![("NOTIFY_SOCKET".to_owned(), path), ("WATCHDOG_USEC".to_owned(), "200000".to_owned())];
        Self { env, lines, passed: 0, _receiver: AbortOnDropHandle::new(receiver), _dir: dir }
    }

    fn start(node: &mut Member) -> Self {
        let manager = Self::new();
        node.settings.env.extend(manager.env.clone());
        node.start();
        manager
    }

    /// Waits for the next notification that begins with `start`, and returns the rest of its line.
    async fn next(&mut self, start: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let lines = self.lines.lock().unwrap().clone();
            if let Some(at) = (self.passed..lines.len()).find(|at| lines[*at].starts_with(start)) {
                self.passed = at + 1;
                return lines[at][start.len()..].to_owned();
            }
            assert!(Instant::now() < deadline, "no {start} in {lines:?}");
            sleep(POLL).await;
        }
    }

    /// Waits for `count` further watchdog pings.
    async fn pings(&mut self, count: usize) {
        self.passed = self.lines.lock().unwrap().len();
        for _ in 0..count {
            self.next(PING).await;
        }
    }

    fn count(&self, start: &str) -> usize {
        self.lines.lock().unwrap().iter().filter(|line| line.starts_with(start)).count()
    }
}

async fn readyz(node: &Member) -> u16 {
    let request = http().get(node.url("/readyz")).header("quorate-timeout", "100ms");
    request.send().await.unwrap().status().as_u16()
}

fn monotonic_micros() -> i64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec * 1_000_000 + time.tv_nsec / 1_000
}

#[apply(concurrent_test!)]
async fn nodes_started_one_by_one_report_ready_to_systemd_without_a_quorum() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let mut joiner = cluster.later("n4", &[]);
    let (mut first, mut joining) = (Manager::start(&mut cluster.nodes[0]), Manager::start(&mut joiner));
    for (manager, node) in [(&mut first, &cluster.nodes[0]), (&mut joining, &joiner)] {
        manager.next("STATUS=Waiting for other members").await;
        manager.next(READY).await;
        assert_eq!(readyz(node).await, 503);
    }
    joiner.kill();
    cluster.nodes[1..].iter_mut().for_each(Member::start);
    first.next("STATUS=Serving as ").await;
    cluster.ready().await;
    assert_eq!(first.count(READY), 1);

    cluster.nodes[1..].iter_mut().for_each(Member::kill);
    first.next("STATUS=Not serving: ").await;
    first.pings(5).await;
    assert!(cluster.nodes[0].terminate().await.success());
    first.next("STOPPING=1").await;
    cluster.nodes[0].start();
    first.next(READY).await;
    assert_eq!(readyz(&cluster.nodes[0]).await, 503);
}

#[apply(concurrent_test!)]
async fn a_node_that_looks_for_its_cluster_reports_ready_to_systemd_and_says_what_to_do() {
    let mut cluster = alone(&["--peers", &address()]).await;
    let node = &mut cluster.nodes[0];
    node.initial_cluster = None;
    let mut manager = Manager::start(node);
    assert!(manager.next("STATUS=Waiting: it has no data").await.contains("quorate auth enable"));
    manager.next(READY).await;
    manager.pings(5).await;
    assert!(node.terminate().await.success());
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_hanging_disk_extends_the_systemd_start_timeout_and_does_not_trip_the_watchdog() {
    let mut cluster = alone(&[]).await;
    let disk = Disk::under(&mut cluster).remove(0);
    let node = &mut cluster.nodes[0];
    disk.set(Fault::SyncHangs);
    let mut manager = Manager::start(node);
    manager.next("STATUS=").await;
    node.signal("HUP");
    for _ in 0..10 {
        assert_eq!(manager.next("EXTEND_TIMEOUT_USEC=").await, "300000000");
    }
    assert_eq!((manager.count(READY), manager.count("RELOADING")), (0, 0));
    disk.clear(Fault::SyncHangs);
    manager.next(READY).await;
    let extensions = manager.count("EXTEND_TIMEOUT_USEC=");
    node.ready().await;

    disk.set(Fault::SyncHangs);
    let put = http().put(node.url("/v1/kv/k")).header("quorate-timeout", "200ms").send().await.unwrap();
    assert!(put.status().is_server_error(), "{put:?}");
    manager.pings(10).await;
    assert_eq!(manager.count("EXTEND_TIMEOUT_USEC="), extensions);
}

#[apply(concurrent_test!)]
async fn a_reload_reports_ready_only_after_the_key_command_finishes_and_hides_notify_socket_from_it() {
    let dir = tempfile::tempdir().unwrap();
    let (gate, seen) = (dir.path().join("gate"), dir.path().join("seen"));
    let script = format!(
        "command:echo \"socket=$NOTIFY_SOCKET\" >>{}; while test -e {}; do sleep 0.02; done; echo {}",
        seen.display(),
        gate.display(),
        "5e".repeat(32)
    );
    let mut cluster = alone(&["--encryption-key-from", &script]).await;
    let node = &mut cluster.nodes[0];
    let mut manager = Manager::start(node);
    manager.next(READY).await;
    std::fs::write(&gate, "").unwrap();
    let before = monotonic_micros();
    node.signal("HUP");
    manager.next("RELOADING=1").await;
    let time: i64 = manager.next("MONOTONIC_USEC=").await.parse().unwrap();
    assert!((before..=monotonic_micros()).contains(&time), "{time} is before {before}, or in the future");
    manager.pings(5).await;
    assert_eq!(manager.count(READY), 1, "the key has not been read yet");
    std::fs::remove_file(&gate).unwrap();
    manager.next(READY).await;
    assert_eq!(std::fs::read_to_string(seen).unwrap(), "socket=\nsocket=\n");
}

#[apply(concurrent_test!)]
async fn the_reload_command_of_the_unit_fails_while_the_key_can_not_be_read() {
    let unit = include_str!("../../scripts/packaging/quorate.service");
    let script = unit.split_once("ExecReload=").unwrap().1.split('\'').nth(1).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "5e".repeat(32)).unwrap();
    let mut cluster = alone(&["--encryption-key-from", &format!("command:cat {}", key.display())]).await;
    let node = &mut cluster.nodes[0];
    node.settings.env.push(("RUNTIME_DIRECTORY".into(), dir.path().display().to_string()));
    let mut manager = Manager::start(node);
    manager.next(READY).await;
    for (contents, succeeds) in [("no key".to_owned(), false), ("5e".repeat(32), true)] {
        std::fs::write(&key, contents).unwrap();
        let mut reload = std::process::Command::new("sh");
        reload.args(["-c", &script.replace("$$", "$").replace("%%", "%")]);
        reload.env("RUNTIME_DIRECTORY", dir.path()).env("MAINPID", node.pid().unwrap().to_string());
        let output = tokio::task::spawn_blocking(move || reload.output()).await.unwrap().unwrap();
        assert_eq!((output.status.success(), output.stdout.is_empty()), (succeeds, succeeds), "{output:?}");
    }
}

#[apply(concurrent_test!)]
async fn a_start_that_fails_reports_its_reason_and_no_readiness() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    node.initial_cluster = None;
    let mut manager = Manager::start(node);
    assert_eq!(node.ended().await.code(), Some(2));
    assert!(manager.next("STATUS=Failed: ").await.contains("has no identity"));
    assert_eq!(manager.count(READY), 0);
}

#[apply(concurrent_test!)]
async fn no_watchdog_pings_are_sent_if_the_watchdog_is_configured_for_another_process() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    node.settings.env.push(("WATCHDOG_PID".to_owned(), std::process::id().to_string()));
    let mut manager = Manager::start(node);
    manager.next(READY).await;
    node.terminate().await;
    manager.next("STOPPING=1").await;
    assert_eq!(manager.count(PING), 0);
}

#[apply(concurrent_test!)]
async fn a_development_cluster_sends_no_notifications() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::new());
    let mut dev = Command::new(env!("CARGO_BIN_EXE_quorate"));
    dev.args(["dev", "--nodes", "1", "--data-dir"]).arg(dir.path()).envs(manager.env.clone());
    // `quorate dev` needs two consecutive ports.
    let first = crate::ports::reserve(2);
    let mut dev = dev.args(["--port", &first.to_string()]).stdout(Stdio::piped()).spawn().unwrap();
    let mut banner = dev.stdout.take().unwrap();
    let read = tokio::task::spawn_blocking(move || std::io::Read::read(&mut banner, &mut [0])).await;
    dev.kill().unwrap();
    dev.wait().unwrap();
    assert_eq!(read.unwrap().unwrap(), 1, "it served");
    // Any notification from `quorate dev` would arrive before this marker.
    UnixDatagram::unbound().unwrap().send_to(b"END", &manager.env[0].1).await.unwrap();
    manager.next("END").await;
    assert_eq!(manager.count(""), 1);
}
