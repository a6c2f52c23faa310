//! The harness of the integration suites. It schedules tests by their load; the default harness runs one per core.
//!
//! Each test runs in a process of its own, so it has its own limits and temporary directory, and its output appears
//! only if it fails. With `--nocapture`, tests run in this process instead. It takes one filter. Besides the tests
//! that `--test-threads` or `RUST_TEST_THREADS` allow, fewer than that many run at a low priority.
//!
//! A test with the mark `#[apply(long_tier!)]` runs under `scripts/check long`, or if the filter selects no test of the
//! short tier.

use std::io::{Read as _, Seek as _};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use std::{env, thread};

use libtest_mimic::{Arguments, Failed, Trial};
use tokio::sync::Semaphore;

use crate::scale::short_or_long;

/// How a test uses the machine. Tests start in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    /// It needs about one core, or checks a time limit.
    Mixed,
    /// It mostly waits, so two share a core.
    Waits,
    /// It is independent of real time. So it may also start early, at a low priority, and use idle cores.
    Computes,
}

/// A registered test.
pub(crate) struct Test {
    /// The test's path, starting with the crate's name as in `module_path!`.
    pub(crate) path: &'static str,
    pub(crate) body: fn(),
}

inventory::collect!(Test);

/// The path of a test of the long tier.
pub(crate) struct LongTier(pub(crate) &'static str);

inventory::collect!(LongTier);

/// Leaves a variant or a sweep for `scripts/check long`. Put it above the attribute that registers the test.
macro_rules! long_tier {
    (@mark $name:ident) => {
        inventory::submit! { crate::harness::LongTier(concat!(module_path!(), "::", stringify!($name))) }
    };
    ($(#[$($attribute:tt)*])* fn $name:ident() $body:block) => {
        $(#[$($attribute)*])*
        fn $name() $body

        long_tier!(@mark $name);
    };
    ($(#[$($attribute:tt)*])* async fn $name:ident() $body:block) => {
        $(#[$($attribute)*])*
        async fn $name() $body

        long_tier!(@mark $name);
    };
}

/// Registers a test. An async test gets a runtime with two worker threads.
macro_rules! concurrent_test {
    ($(#[$attribute:meta])* fn $name:ident() $body:block) => {
        $(#[$attribute])*
        fn $name() $body

        register_test!($name);
    };
    ($($test:tt)*) => { async_test! { 2, $($test)* } };
}

/// Registers an async test whose runtime has one worker thread.
macro_rules! one_worker_test {
    ($($test:tt)*) => { async_test! { 1, $($test)* } };
}

/// Registers an async test whose tasks all run on its own thread.
macro_rules! current_thread_test {
    ($($test:tt)*) => { async_test! { 0, $($test)* } };
}

macro_rules! async_test {
    ($workers:literal, $(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        fn $name() {
            // With the type erased, the compiler generates the runtime's code once instead of once per test.
            crate::harness::block_on($workers, Box::pin(async $body));
        }

        register_test!($name);
    };
}

macro_rules! register_test {
    ($name:ident) => {
        inventory::submit! {
            crate::harness::Test { path: concat!(module_path!(), "::", stringify!($name)), body: $name }
        }
    };
}

pub(crate) fn block_on(workers: usize, test: futures::future::LocalBoxFuture<'_, ()>) {
    let runtime = match workers {
        0 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        _ => tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build(),
    };
    runtime.unwrap().block_on(test);
}

/// Runs one test in a child process.
fn run_child(name: &str, niceness: u8) -> Result<(), Failed> {
    // A short name, because the path of a Unix socket is limited.
    let dir = tempfile::Builder::new().prefix("q").tempdir()?;
    // Not a pipe, because a process that outlives the test would keep that open.
    let (mut output, began) = (tempfile::tempfile()?, Instant::now());
    let status = Command::new("nice")
        .args(["-n", &niceness.to_string()])
        .arg(env::current_exe()?)
        .args(["--exact", name, "--nocapture"])
        .env("TMPDIR", dir.path())
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        .status()
        .map_err(|error| format!("can't run 'nice', which must be on PATH: {error}"))?;
    if env::var_os("QUORATE_TEST_TIMES").is_some() {
        eprintln!("{:.1} s: {name}", began.elapsed().as_secs_f64());
    }
    let mut bytes = Vec::new();
    output.rewind()?;
    output.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    if !status.success() || !text.contains(" 1 passed;") {
        return Err(format!("{text}\n{status}").into());
    }
    Ok(())
}

impl Test {
    /// The path without the crate's name.
    fn name(&self) -> &'static str {
        self.path.split_once("::").map_or(self.path, |(_, name)| name)
    }

    fn is_long(&self) -> bool {
        inventory::iter::<LongTier>.into_iter().any(|long| long.0 == self.path)
    }
}

/// Removes the selected tests that are left for the long tier, and returns their number.
fn remove_long_tier(tests: &mut Vec<&Test>, arguments: &Arguments) -> usize {
    let is_selected = |test: &Test| !arguments.is_filtered_out(&Trial::test(test.name(), || Ok(())));
    let has_short_test = tests.iter().any(|test| is_selected(test) && !test.is_long());
    if short_or_long(!has_short_test, true) {
        return 0;
    }
    tests.extract_if(.., |test| is_selected(test) && test.is_long()).count()
}

/// Runs the tests that the command line selects.
pub(crate) fn run(load_of: fn(&str) -> Load) -> ExitCode {
    // With more, the disk becomes the limit.
    let cores = thread::available_parallelism().map_or(2, usize::from).min(8);
    let free_slots = Arc::new(Semaphore::new(2 * cores));
    let mut arguments = Arguments::from_args();
    let from_environment = env::var("RUST_TEST_THREADS").ok().and_then(|text| text.parse().ok());
    let threads = *arguments.test_threads.get_or_insert(from_environment.unwrap_or(2 * cores));
    arguments.nocapture |= env::var_os("RUST_TEST_NOCAPTURE").is_some_and(|value| value != "0");
    let is_captured = !arguments.nocapture && !arguments.show_output;
    let runs_tests = !arguments.list && !arguments.bench;

    let mut tests: Vec<_> = inventory::iter::<Test>.into_iter().collect();
    tests.sort_by_key(|test| test.path);
    let left = remove_long_tier(&mut tests, &arguments);
    let (mut trials, mut early, is_computing) = (Vec::new(), Vec::new(), Arc::new(AtomicBool::new(false)));
    for test in tests {
        let name = test.name();
        let (load, free_slots, result) = (load_of(name), free_slots.clone(), Arc::new(OnceLock::new()));
        let run_once = move |niceness| result.get_or_init(|| run_child(name, niceness)).clone();
        let (run_early, is_computing) = (run_once.clone(), is_computing.clone());
        let trial = Trial::test(name, move || {
            let _slots = futures::executor::block_on(free_slots.acquire_many(if load == Load::Waits { 1 } else { 2 }))?;
            is_computing.fetch_or(load == Load::Computes, Ordering::Relaxed);
            if is_captured {
                return run_once(0);
            }
            (test.body)();
            Ok(())
        });
        if load == Load::Computes && runs_tests && is_captured && !arguments.is_filtered_out(&trial) {
            early.push(run_early);
        }
        trials.push(trial);
    }
    trials.sort_by_cached_key(|trial| load_of(trial.name()));
    let early = parking_lot::Mutex::new(early);
    // No core is idle once the computing tests have their turn, and a test at a low priority would hold up the end.
    let next_early = || early.lock().pop().filter(|_| !is_computing.load(Ordering::Relaxed));
    thread::scope(|scope| {
        for _ in 0..cores.min(threads.saturating_sub(1)) {
            // Each trial reports its own result.
            scope.spawn(|| std::iter::from_fn(next_early).for_each(|run| drop(run(10))));
        }
        let conclusion = libtest_mimic::run(&arguments, trials);
        if runs_tests && left > 0 {
            println!("left for the long tier (scripts/check long): {left} tests\n");
        }
        conclusion.exit_code()
    })
}
