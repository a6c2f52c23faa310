//! A test harness for suites whose tests mostly wait. The default harness runs one test per core.
//!
//! A suite sets `harness = false` in Cargo.toml, calls [`run`] from `main`, and marks each test with
//! `#[apply(concurrent_test!)]`. Filters, `--list`, `--test-threads` and `RUST_TEST_THREADS` work as usual. Output is
//! not captured.

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use tokio::sync::Semaphore;

/// The number of light tests that run concurrently, which is enough to keep two cores busy.
pub(crate) const SLOTS: u32 = 4;

/// A registered test.
pub(crate) struct Test {
    /// The test's path, starting with the crate's name as in `module_path!`.
    pub(crate) path: &'static str,
    pub(crate) body: fn(),
}

inventory::collect!(Test);

/// Registers an async test, which gets a runtime of its own with two worker threads.
macro_rules! concurrent_test {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[tokio::main(worker_threads = 2)]
        async fn $name() $body

        inventory::submit! {
            crate::harness::Test { path: concat!(module_path!(), "::", stringify!($name)), body: $name }
        }
    };
}

/// Runs the tests that the command line selects. A test takes `weight(name)` of the [`SLOTS`] while it runs.
///
/// Tests start in the order of their weights, so a heavy test shares the machine with few others.
pub(crate) fn run(weight: fn(&str) -> u32) -> ExitCode {
    static FREE_SLOTS: Semaphore = Semaphore::const_new(SLOTS as usize);
    let mut arguments = Arguments::from_args();
    let from_environment = std::env::var("RUST_TEST_THREADS").ok().and_then(|text| text.parse().ok());
    arguments.test_threads = arguments.test_threads.or(from_environment).or(Some(SLOTS as usize));
    let trial = |test: &'static Test| {
        let name = test.path.split_once("::").map_or(test.path, |(_, name)| name);
        Trial::test(name, move || {
            let _slots = futures::executor::block_on(FREE_SLOTS.acquire_many(weight(name)))?;
            (test.body)();
            Ok(())
        })
    };
    let mut trials: Vec<Trial> = inventory::iter::<Test>.into_iter().map(trial).collect();
    trials.sort_by_cached_key(|trial| (weight(trial.name()), trial.name().to_owned()));
    libtest_mimic::run(&arguments, trials).exit_code()
}
