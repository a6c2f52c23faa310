//! Tests of the order of notifications, and of when the watchdog is fed, against a socket of the test's own.

use super::*;

const WATCHDOG: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(30);

struct Manager {
    socket: UnixDatagram,
    dir: tempfile::TempDir,
}

impl Manager {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { socket: UnixDatagram::bind(dir.path().join("notify")).unwrap(), dir }
    }

    fn notifier(&self, watchdog: Option<Duration>, is_waiting_for_disk: fn() -> bool) -> Notifier {
        Notifier::start(self.socket.local_addr().unwrap(), watchdog, is_waiting_for_disk).unwrap()
    }

    fn receive(&self, timeout: Duration) -> Option<String> {
        let mut buffer = [0; 4096];
        self.socket.set_read_timeout(Some(timeout)).unwrap();
        self.socket.recv(&mut buffer).ok().map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    }

    fn expect(&self, message: &str) {
        let deadline = clock::now() + TIMEOUT;
        while self.receive(TIMEOUT).expect(message) != message {
            assert!(clock::now() < deadline, "no {message}");
        }
    }

    /// The first `NAME=value` line of each notification that these events cause.
    fn messages_for(events: impl IntoIterator<Item = Event>) -> Vec<String> {
        let manager = Self::new();
        let notifier = manager.notifier(None, || false);
        events.into_iter().for_each(|event| notifier.send(event));
        drop(notifier);
        let messages = std::iter::from_fn(|| manager.receive(Duration::from_millis(1)));
        messages.map(|message| message.lines().next().unwrap().to_owned()).collect()
    }
}

#[test]
fn a_reload_is_reported_only_between_readiness_and_stopping() {
    use Event::{Ready, Reloaded, Reloading, Stopping};
    let extension = "EXTEND_TIMEOUT_USEC=300000000";
    assert_eq!(Manager::messages_for([Reloading, Reloaded]), [extension]);
    assert_eq!(Manager::messages_for([Stopping, Ready]), [extension, "STOPPING=1"]);
    assert_eq!(
        Manager::messages_for([Ready, Ready, Reloading, Reloaded, Stopping, Reloading, Reloaded]),
        [extension, "READY=1", "RELOADING=1", "READY=1", "STOPPING=1"]
    );
}

#[test]
fn a_status_is_one_line_of_limited_length() {
    let messages = Manager::messages_for([Event::Status("a\nREADY=1".into()), Event::Status("𝄞".repeat(5_000))]);
    assert_eq!(messages[1], "STATUS=a READY=1");
    assert!((1_000..4_000).contains(&messages[2].len()), "{}", messages[2].len());
}

#[test]
fn readiness_is_repeated_until_it_is_delivered() {
    let mut manager = Manager::new();
    let address = manager.socket.local_addr().unwrap();
    let path = manager.dir.path().join("notify");
    std::fs::remove_file(&path).unwrap();
    let notifier = Notifier::start(address, Some(WATCHDOG), || false).unwrap();
    notifier.send(Event::Ready);
    thread::sleep(WATCHDOG);
    manager.socket = UnixDatagram::bind(path).unwrap();
    manager.expect("READY=1\n");
}

#[test]
fn a_runtime_that_stops_running_its_tasks_stops_feeding_the_watchdog() {
    let manager = Manager::new();
    let notifier = manager.notifier(Some(WATCHDOG), || false);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _heartbeat = runtime.block_on(async { notifier.watch_runtime() });
    for _ in 0..2 {
        runtime.block_on(async { tokio::time::sleep(WATCHDOG).await });
        manager.expect("WATCHDOG=1\n");
        // Outside of `block_on` the runtime runs nothing, as if its thread were stuck.
        let late = std::iter::from_fn(|| manager.receive(5 * WATCHDOG)).take(100).count();
        assert!(late < 100, "the watchdog is fed without the runtime");
    }
}

#[test]
fn a_runtime_that_waits_for_the_disk_still_feeds_the_watchdog() {
    let manager = Manager::new();
    let _notifier = manager.notifier(Some(WATCHDOG), || true);
    (0..5).for_each(|_| manager.expect("WATCHDOG=1\n"));
}

#[test]
fn a_fatal_failure_stops_feeding_the_watchdog() {
    let manager = Manager::new();
    let notifier = manager.notifier(Some(WATCHDOG), || true);
    let fatal = Fatal::default();
    notifier.watch_fatal(&fatal);
    manager.expect("WATCHDOG=1\n");
    fatal.raise("on purpose");
    let late = std::iter::from_fn(|| manager.receive(5 * WATCHDOG)).take(100).count();
    assert!(late < 100, "the watchdog is fed after a fatal failure");
}

#[test]
#[cfg(target_os = "linux")]
fn the_socket_is_an_absolute_path_or_an_abstract_name() {
    use std::os::linux::net::SocketAddrExt as _;
    assert_eq!(address("@a/b".as_ref()).unwrap().as_abstract_name(), Some(&b"a/b"[..]));
    assert_eq!(address("/a/b".as_ref()).unwrap().as_pathname(), Some("/a/b".as_ref()));
    assert!(address("vsock:2:9".as_ref()).is_err());
}
