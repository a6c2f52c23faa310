//! systemd's notify protocol for `serve`: readiness, status, watchdog, reload and stopping.
//!
//! Readiness never depends on other members: a rolling restart without a quorum would wait forever. One thread sends
//! all messages in order, so a busy service manager never delays the node. Without `NOTIFY_SOCKET` nothing is done.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::task::AbortOnDropHandle;

use crate::node::Node;
use crate::raft::Fatal;
use crate::recovery::Error;
use crate::wire::NodeRole;
use crate::{clock, host};

/// The bounds of the interval between periodic messages.
const TICK_MIN: Duration = Duration::from_millis(10);
const TICK_MAX: Duration = Duration::from_secs(5);

/// Pings per watchdog timeout, so that one or two may be late.
const PINGS_PER_TIMEOUT: u32 = 4;

/// By how much each periodic message extends the start timeout. A start that hangs for so long fails.
const START_EXTENSION_MICROS: u32 = 300_000_000;

/// A node reports readiness once it has waited this long for other members to bootstrap or join. A rejection before
/// then fails the start.
const PEER_WAIT_GRACE: Duration = Duration::from_secs(2);

/// How often the node's status is read.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// systemd drops a message of more than 4096 bytes.
const STATUS_CHARS_MAX: usize = 900;

const EVENTS_MAX: usize = 256;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// A change in the state of the service.
#[derive(Debug)]
pub(super) enum Event {
    Ready,
    Status(String),
    Reloading,
    Reloaded,
    Stopping,
}

/// The connection to the service manager. The default sends nothing. Dropping it waits until all events are sent.
#[derive(Default)]
pub(super) struct Notifier(Option<Connection>);

struct Connection {
    events: SyncSender<Event>,
    thread: JoinHandle<()>,
    /// Set by a task of the runtime, and cleared at each tick.
    heartbeat: Arc<AtomicBool>,
    /// After a fatal failure, the watchdog ends a process whose exit hangs.
    fatal: Arc<OnceLock<Fatal>>,
    tick: Duration,
}

impl Notifier {
    /// Notifies the service manager that started this process, if there is one.
    pub(super) fn from_environment() -> Result<Self, Error> {
        #[expect(clippy::disallowed_methods, reason = "set by the service manager; not a setting")]
        let Some(socket) = std::env::var_os(host::NOTIFY_SOCKET).filter(|socket| !socket.is_empty()) else {
            return Ok(Self::default());
        };
        match address(&socket) {
            Ok(address) => Self::start(address, sd_notify::watchdog_enabled(), host::is_waiting_for_disk)
                .map_err(|error| Error::unavailable(format!("can't notify the service manager: {error}"))),
            Err(error) => {
                tracing::warn!(%error, ?socket, "ignoring an invalid NOTIFY_SOCKET");
                Ok(Self::default())
            }
        }
    }

    fn start(address: SocketAddr, watchdog: Option<Duration>, is_waiting_for_disk: fn() -> bool) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let watchdog = watchdog.filter(|timeout| !timeout.is_zero());
        let tick = watchdog.map_or(TICK_MAX, |timeout| (timeout / PINGS_PER_TIMEOUT).clamp(TICK_MIN, TICK_MAX));
        let heartbeat = Arc::new(AtomicBool::new(true));
        let fatal = Arc::new(OnceLock::<Fatal>::new());
        let is_alive = {
            let heartbeat = Arc::clone(&heartbeat);
            let fatal = Arc::clone(&fatal);
            let has_failed = move || fatal.get().and_then(Fatal::reason).is_some();
            // Disk waits count as alive: runtime threads write a few small files, and a restart won't fix a slow disk.
            move || !has_failed() && (heartbeat.swap(false, Ordering::Relaxed) || is_waiting_for_disk())
        };
        let sender =
            Sender { socket, address, has_watchdog: watchdog.is_some(), phase: Phase::Starting, has_failed: false };
        let (events, received) = mpsc::sync_channel(EVENTS_MAX);
        let thread =
            thread::Builder::new().name("notify".into()).spawn(move || sender.run(&received, tick, is_alive))?;
        Ok(Self(Some(Connection { events, thread, heartbeat, fatal, tick })))
    }

    /// Queues an event, without waiting.
    pub(super) fn send(&self, event: Event) {
        if let Some(Err(error)) = self.0.as_ref().map(|connection| connection.events.try_send(event)) {
            tracing::debug!(%error, "dropped a notification for the service manager");
        }
    }

    /// Writes the errors of a reload to the unit's runtime directory, where `ExecReload` reads them. The notify
    /// protocol has no message that fails a reload.
    pub(super) fn report_reload(&self, errors: &[String]) {
        #[expect(clippy::disallowed_methods, reason = "set by the service manager; not a setting")]
        let folders = std::env::var_os("RUNTIME_DIRECTORY").filter(|folders| self.0.is_some() && !folders.is_empty());
        let Some(folder) = folders.and_then(|folders| std::env::split_paths(&folders).next()) else { return };
        let lines: String = errors.iter().flat_map(|error| [error, "\n"]).collect();
        if let Err(error) = host::replace_file(&folder, "reload-errors", lines.as_bytes()) {
            tracing::warn!(%error, folder = %folder.display(), "can't report the result of the reload");
        }
    }

    /// Feeds the watchdog for as long as the current runtime runs its tasks and timers, and the handle lives.
    pub(super) fn watch_runtime(&self) -> Option<AbortOnDropHandle<()>> {
        self.watch(None)
    }

    /// As [`Self::watch_runtime`], and only while the node's Raft thread runs its tasks too, and the node has had
    /// no fatal failure.
    pub(super) fn watch_node(&self, node: &Node) -> Option<AbortOnDropHandle<()>> {
        self.watch_fatal(node.fatal());
        self.watch(Some(node.clone()))
    }

    fn watch_fatal(&self, fatal: &Fatal) {
        if let Some(connection) = &self.0 {
            connection.fatal.get_or_init(|| fatal.clone());
        }
    }

    fn watch(&self, node: Option<Node>) -> Option<AbortOnDropHandle<()>> {
        let (heartbeat, pause) = self.0.as_ref().map(|to| (Arc::clone(&to.heartbeat), to.tick / 2))?;
        Some(AbortOnDropHandle::new(tokio::runtime::Handle::current().spawn(async move {
            loop {
                if let Some(node) = &node {
                    node.ping_raft_thread().await;
                }
                heartbeat.store(true, Ordering::Relaxed);
                tokio::time::sleep(pause).await;
            }
        })))
    }

    /// Reports each change of the node's status, and readiness if its start waits for other members. Never returns.
    pub(super) async fn report_status<T>(&self, node: &Node) -> T {
        if self.0.is_none() {
            return std::future::pending().await;
        }
        let mut reported = String::new();
        loop {
            let is_waiting = node.waits_for_peers_since().is_some_and(|since| since.elapsed() >= PEER_WAIT_GRACE);
            let status = node.status_without_sizes();
            let text = match status.readiness {
                _ if is_waiting => node.search_status().map_or_else(
                    || "Waiting for other members to bootstrap or join the cluster".to_owned(),
                    |reason| format!("Waiting: {reason}"),
                ),
                Ok(()) => format!("Serving as {}", NodeRole::from(status.role).as_str()),
                Err(reason) => format!("Not serving: {reason}"),
            };
            if text != reported {
                self.send(Event::Status(text.clone()));
                if is_waiting {
                    self.send(Event::Ready);
                }
                reported = text;
            }
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        if let Some(Connection { events, thread, .. }) = self.0.take() {
            drop(events);
            let _ = thread.join();
        }
    }
}

/// A path, or `@` and a name in the abstract namespace. The crate's own `notify` supports only paths.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    match socket.as_encoded_bytes() {
        [b'/', ..] => SocketAddr::from_pathname(socket),
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        _ => Err(io::Error::other("it must begin with '/' or '@'")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    /// Ready, but `READY=1` has not been delivered yet.
    Announcing,
    Running,
    Reloading,
    Stopping,
}

/// The state of the thread that sends.
struct Sender {
    socket: UnixDatagram,
    address: SocketAddr,
    has_watchdog: bool,
    phase: Phase,
    /// Whether the last message failed, which is logged only once.
    has_failed: bool,
}

impl Sender {
    fn run(mut self, events: &Receiver<Event>, tick: Duration, is_alive: impl Fn() -> bool) {
        let mut next_tick = clock::now();
        loop {
            if clock::now() >= next_tick {
                if is_alive() {
                    self.report_alive();
                }
                next_tick = clock::now() + tick;
            }
            match events.recv_timeout(next_tick.saturating_duration_since(clock::now())) {
                Ok(event) => self.handle(event),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if self.phase == Phase::Announcing && self.send(&[NotifyState::Ready]) {
                self.phase = Phase::Running;
            }
        }
    }

    fn report_alive(&mut self) {
        if self.phase == Phase::Starting {
            self.send(&[NotifyState::ExtendTimeoutUsec(START_EXTENSION_MICROS)]);
        }
        if self.has_watchdog {
            self.send(&[NotifyState::Watchdog]);
        }
    }

    fn handle(&mut self, event: Event) {
        match (event, self.phase) {
            (Event::Ready, Phase::Starting) | (Event::Reloaded, Phase::Reloading) => self.phase = Phase::Announcing,
            (Event::Reloading, Phase::Running | Phase::Reloading) => {
                let time = NotifyState::monotonic_usec_now().ok();
                self.send(&[NotifyState::Reloading].into_iter().chain(time).collect::<Vec<_>>());
                self.phase = Phase::Reloading;
            }
            // Ignore these events in other phases. For example, a reload during start-up must not send `READY=1`.
            (Event::Ready | Event::Reloading | Event::Reloaded, _) => {}
            (Event::Stopping, _) => {
                self.send(&[NotifyState::Stopping, NotifyState::Status("Stopping")]);
                self.phase = Phase::Stopping;
            }
            (Event::Status(text), _) => {
                // A line break would begin another assignment.
                let line = text.chars().map(|character| if character.is_control() { ' ' } else { character });
                self.send(&[NotifyState::Status(&line.take(STATUS_CHARS_MAX).collect::<String>())]);
            }
        }
    }

    /// Returns whether the message was delivered.
    fn send(&mut self, states: &[NotifyState<'_>]) -> bool {
        let message: String = states.iter().map(|state| state.to_string() + "\n").collect();
        let result = self.socket.send_to_addr(message.as_bytes(), &self.address);
        if let (Err(error), false) = (&result, self.has_failed) {
            tracing::warn!(%error, socket = ?self.address, "can't notify the service manager; check NOTIFY_SOCKET");
        }
        self.has_failed = result.is_err();
        // Stop blocking after a failure. If systemd reads nothing, each queued event would otherwise delay the exit.
        let _ = self.socket.set_nonblocking(self.has_failed);
        result.is_ok()
    }
}

#[cfg(test)]
mod tests;
