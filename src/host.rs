//! Services of the machine: wall time, randomness, blocking threads, free disk space and open files.
//!
//! Normally these are the system clock, rand's generator and Tokio's blocking pool, at the cost of one thread-local
//! lookup. A simulation installs a [`SimulatedHost`] for its thread. All three then follow from its seed and settings,
//! and no other thread runs. The monotonic clock is in `clock`.

pub(crate) mod background;
pub(crate) mod data_files;
pub mod files;
pub(crate) mod io_fault;
#[cfg(feature = "server")]
pub(crate) mod memory;
pub(crate) mod page_cache;
pub(crate) mod reload;
pub(crate) mod runtime_thread;
pub(crate) mod tasks;

use std::any::Any;
use std::cell::RefCell;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinError, JoinHandle};

use crate::types::WallTime;

thread_local! {
    static SIMULATED: RefCell<Option<SimulatedHost>> = const { RefCell::new(None) };
}

/// A simulated machine. Clones share its state.
#[derive(Debug, Clone)]
pub struct SimulatedHost(Arc<Mutex<Machine>>);

/// Creates the task that a simulation runs instead of a dedicated thread.
pub type Thread = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

#[derive(Default)]
struct Threads(Vec<Thread>);

impl fmt::Debug for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} threads to start", self.0.len())
    }
}

#[derive(Debug)]
struct Machine {
    wall: WallTime,
    uptime: Duration,
    random: SmallRng,
    /// The longest delay before blocking work starts.
    pause_max: Duration,
    /// The threads that the simulator has not started yet.
    threads: Threads,
    disk: Option<Arc<dyn SimulatedDisk>>,
}

/// The size and the faults of a simulated machine's disk. Its files are real.
pub trait SimulatedDisk: fmt::Debug + Send + Sync {
    /// Its size, and what the files leave of it.
    fn space(&self) -> DiskSpace;

    /// Whether a bad sector holds one of these bytes.
    fn is_unreadable(&self, file: &File, bytes: Range<u64>) -> bool;

    /// Whether writes to the state store hang.
    fn is_state_hanging(&self) -> bool {
        false
    }
}

/// Restores the thread's previous host when dropped. It is not `Send`.
#[must_use = "the simulated host is active only while this guard lives"]
pub struct HostGuard {
    before: Option<SimulatedHost>,
    _not_send: std::marker::PhantomData<*const ()>,
}

impl SimulatedHost {
    /// A machine with randomness seeded by `seed`, its wall clock at the epoch, and no delay before blocking work.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(Machine {
            wall: WallTime::ZERO,
            uptime: Duration::ZERO,
            random,
            pause_max: Duration::ZERO,
            threads: Threads::default(),
            disk: None,
        })))
    }

    /// Gives the machine a disk with a size. The state store then uses pages and value files, and only sled is in
    /// memory.
    pub fn set_disk(&self, disk: Arc<dyn SimulatedDisk>) {
        self.0.lock().disk = Some(disk);
    }

    /// Sets the wall clock, which does not advance by itself.
    pub fn set_wall(&self, wall: WallTime) {
        self.0.lock().wall = wall;
    }

    /// Sets the clock that continues while the machine is suspended. Only read leases use it.
    pub fn set_uptime(&self, uptime: Duration) {
        self.0.lock().uptime = uptime;
    }

    /// Delays all later blocking work by a random number of whole milliseconds, up to `max`.
    pub fn set_pause(&self, max: Duration) {
        self.0.lock().pause_max = max;
    }

    /// The threads that were spawned since the last call. The simulator must run each as a task.
    #[must_use]
    pub fn take_threads(&self) -> Vec<Thread> {
        std::mem::take(&mut self.0.lock().threads.0)
    }

    /// Installs this host for the current thread, until the guard is dropped.
    pub fn enter(&self) -> HostGuard {
        let before = SIMULATED.with(|simulated| simulated.replace(Some(self.clone())));
        HostGuard { before, _not_send: std::marker::PhantomData }
    }

    fn draw(&self) -> u64 {
        self.0.lock().random.random()
    }

    fn draw_pause(&self) -> Duration {
        let mut machine = self.0.lock();
        let max = u64::try_from(machine.pause_max.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(if max == 0 { 0 } else { machine.random.random_range(0..=max) })
    }
}

impl Drop for HostGuard {
    fn drop(&mut self) {
        SIMULATED.with(|simulated| *simulated.borrow_mut() = self.before.take());
    }
}

pub(crate) fn simulated() -> Option<SimulatedHost> {
    SIMULATED.with(|simulated| simulated.borrow().clone())
}

/// Whether the caller runs in a simulation, where it must not start threads.
#[must_use]
pub fn is_simulated() -> bool {
    SIMULATED.with(|simulated| simulated.borrow().is_some())
}

/// The wall clock of the simulated machine; `None` on a real one.
pub(crate) fn simulated_wall() -> Option<WallTime> {
    simulated().map(|host| host.0.lock().wall)
}

pub(crate) fn simulated_disk() -> Option<Arc<dyn SimulatedDisk>> {
    simulated()?.0.lock().disk.clone()
}

/// The uptime of the simulated machine; `None` on a real one.
pub(crate) fn simulated_uptime() -> Option<Duration> {
    simulated().map(|host| host.0.lock().uptime)
}

/// A random number.
#[must_use]
pub fn random() -> u64 {
    simulated().map_or_else(rand::random, |host| host.draw())
}

/// Queues a thread for the simulator to run as a task. On a real machine, does nothing and returns `false`.
pub(crate) fn spawn_simulated_thread(begin: Thread) -> bool {
    simulated().inspect(|host| host.0.lock().threads.0.push(begin)).is_some()
}

/// The space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// The space that is available to this process.
    pub free: u64,
    /// The available plus the used space. As in `df`'s usage percentage, blocks reserved for root do not count.
    pub size: u64,
}

/// The space of the file system that contains `path`; `None` on an error, or in a simulation without a disk.
#[must_use]
pub fn disk_space(path: &Path) -> Option<DiskSpace> {
    if is_simulated() {
        return simulated_disk().map(|disk| disk.space());
    }
    let disk = rustix::fs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Some(DiskSpace { free: bytes(disk.f_bavail), size: bytes(disk.f_blocks - disk.f_bfree + disk.f_bavail) })
}

/// The inodes that are available on the file system that contains `path`; `None` if it has no limit.
pub(crate) fn free_inodes(path: &Path) -> Option<u64> {
    let disk = (!is_simulated()).then(|| rustix::fs::statvfs(path).ok())??;
    (disk.f_files > 0).then_some(disk.f_favail)
}

/// The variable with the service manager's socket. Child processes must not inherit it.
pub(crate) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Whether a thread of this process is in uninterruptible sleep, which nearly always means that it waits for a disk.
pub(crate) fn is_waiting_for_disk() -> bool {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    // The state follows the thread's name, which is in parentheses and may hold anything (proc(5)).
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D')))
}

/// Atomically creates or replaces a small file through `<name>.tmp`. It is fsynced on return.
pub(crate) fn replace_file(folder: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = folder.join(format!("{name}.tmp"));
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, folder.join(name))?;
    File::open(folder)?.sync_all()
}

/// Runs blocking work on Tokio's blocking pool, or as an ordinary task in a simulation.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let Some(host) = simulated() else { return tokio::task::spawn_blocking(work) };
    let pause = host.draw_pause();
    #[expect(clippy::disallowed_methods, reason = "only in a simulation, where the task replaces a thread")]
    tokio::spawn(async move {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        work()
    })
}

/// Like [`spawn_blocking`], and also starts at once, but erases the closure's type: Tokio's task code is compiled three
/// times for each type.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    spawn_blocking(work).map_ok(unboxed)
}

fn unboxed<T: 'static>(done: Box<dyn Any + Send>) -> T {
    *done.downcast().expect("the task has stored its result")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_begins_before_it_is_awaited_and_gives_its_result_or_its_panic() {
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let work = blocking(|| begun.send(()).map(|()| "done"));
        has_begun.await.unwrap();
        assert_eq!(work.await.unwrap(), Ok("done"));
        assert!(blocking::<()>(|| panic!("intentional panic")).await.unwrap_err().is_panic());
    }

    #[test]
    fn randomness_is_seeded_only_while_the_guard_lives() {
        let draws = |seed| {
            let _entered = SimulatedHost::new(seed).enter();
            [random(), random(), random()]
        };
        assert_eq!(draws(7), draws(7));
        assert_ne!(draws(7), draws(8));
        assert!(!is_simulated());
        assert_ne!(random(), random());
    }

    #[test]
    fn a_simulated_wall_clock_moves_only_when_set() {
        let host = SimulatedHost::new(1);
        let entered = host.enter();
        host.set_wall(WallTime::new(1_000));
        assert_eq!(simulated_wall(), Some(WallTime::new(1_000)));
        drop(entered);
        assert_eq!(simulated_wall(), None, "the real clock is restored");
    }

    #[test]
    fn simulated_threads_are_queued_for_the_simulator() {
        let begin = || spawn_simulated_thread(Box::new(|| Box::pin(async {})));
        assert!(!begin(), "nothing is queued on a real machine");
        let host = SimulatedHost::new(1);
        let entered = host.enter();
        assert!(begin() && begin());
        drop(entered);
        assert_eq!((host.take_threads().len(), host.take_threads().len()), (2, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn blocking_work_stays_on_the_simulation_thread() {
        let host = SimulatedHost::new(1);
        host.set_pause(Duration::from_millis(50));
        let _entered = host.enter();
        let here = std::thread::current().id();
        for _ in 0..10 {
            assert_eq!(spawn_blocking(|| std::thread::current().id()).await.unwrap(), here);
        }
    }
}
