//! Fails a seed whose simulated time stops advancing.
//!
//! A task that spins never returns to the simulation, so another thread has to notice. That thread cannot stop the
//! task: it reports the seed and exits the process.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The name of the violation.
pub(crate) const TIME_ADVANCES: &str = "simulated time advances";

/// The real time between two checks. Checks are counted, so time in which the process was stopped does not count.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A step takes milliseconds, and the restores at the end of a run a few seconds. This is two minutes.
pub(crate) const CHECKS_MAX: u32 = 1_200;

/// Watches one run until it is dropped.
pub(crate) struct Watchdog(Arc<AtomicU64>);

impl Watchdog {
    /// `checks_max` is how many checks in a row may find the same step.
    pub(crate) fn start(seed: u64, steps: u64, checks_max: u32) -> Self {
        let step = Arc::new(AtomicU64::new(0));
        let watched = Arc::downgrade(&step);
        std::thread::spawn(move || {
            if let Some(step) = stuck_step(&watched, checks_max) {
                // Not `println!`, whose output the test harness holds back until the test ends.
                let _ = writeln!(
                    std::io::stdout(),
                    "\nFAILED seed {seed} at step {step}: {TIME_ADVANCES}: a task spins or blocks\n  repeat it with: {}",
                    crate::sim::command(seed, steps, None)
                );
                std::process::exit(101);
            }
        });
        Self(step)
    }

    pub(crate) fn begin_step(&self, step: u64) {
        self.0.store(step, Ordering::Relaxed);
    }
}

/// The step that did not end; `None` once the run is over.
fn stuck_step(watched: &Weak<AtomicU64>, checks_max: u32) -> Option<u64> {
    let (mut last, mut checks) = (0, 0);
    while checks < checks_max {
        std::thread::sleep(CHECK_INTERVAL);
        let step = watched.upgrade()?.load(Ordering::Relaxed);
        checks = if step == last { checks + 1 } else { 0 };
        last = step;
    }
    Some(last)
}
