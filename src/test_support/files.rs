//! Shares the process's file descriptors between unit tests, which run as its threads.

use std::cell::OnceCell;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, io, thread};

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, getrlimit, setrlimit};
use tempfile::TempDir;

/// What the largest tests need. Each open store takes more than 80 descriptors.
const FILES_PER_TEST: u64 = 800;

/// The soft limit is raised to this, if the hard limit allows it.
const FILES_WANTED: u64 = 16_384;

/// How many more tests with files may run.
static FREE_PERMITS: LazyLock<Mutex<u64>> = LazyLock::new(|| {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.current.map(|current| current.max(FILES_WANTED).min(limit.maximum.unwrap_or(u64::MAX)));
    // If this fails, fewer tests run at once.
    let _ = setrlimit(Resource::Nofile, limit);
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // Clusters run on real timers, so they must not starve each other.
    let cores = thread::available_parallelism().map_or(2, usize::from) as u64;
    Mutex::new((files / FILES_PER_TEST).clamp(1, 2 * cores))
});
static RELEASED: Condvar = Condvar::new();

struct Permit;

impl Permit {
    fn acquire() -> Self {
        let mut free = FREE_PERMITS.lock();
        RELEASED.wait_while(&mut free, |free| *free == 0);
        *free -= 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *FREE_PERMITS.lock() += 1;
        RELEASED.notify_one();
    }
}

/// The harness names a test's thread after the test.
fn test_name() -> Option<String> {
    thread::current().name().filter(|name| name.contains("::")).map(str::to_owned)
}

/// A temporary directory for stores and logs. Waits until the test can open them, and reserves that until it ends.
pub(crate) fn store_dir() -> io::Result<TempDir> {
    thread_local!(static PERMIT: OnceCell<Permit> = const { OnceCell::new() });
    if test_name().is_some() {
        PERMIT.with(|permit| _ = permit.get_or_init(Permit::acquire));
    }
    tempfile::tempdir()
}

/// Runs the calling test in a child process, and returns `false` only there. For a test that breaks a store, whose
/// files stay open until the process exits.
pub(crate) fn ran_in_child_process() -> bool {
    const IN_CHILD: &str = "QUORATE_TEST_IN_CHILD";
    let Some(name) = test_name().filter(|_| env::var_os(IN_CHILD).is_none()) else { return false };
    let output = env::current_exe()
        .and_then(|program| Command::new(program).args(["--exact", &name]).env(IN_CHILD, "1").output())
        .expect("the test program can start itself");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.contains(" 1 passed;"), "{stdout}{stderr}");
    true
}
