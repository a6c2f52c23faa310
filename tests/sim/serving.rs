//! A second runtime for a process, as on a real machine: it runs everything but Raft, and can hang on its own.

use std::time::Duration;

use quorate::internals::clock::{self, Instant};
use tokio::runtime::{Builder, Runtime};

const TIMER_TICK: Duration = Duration::from_millis(1);

pub(crate) fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime")
}

/// Moves the clock of `serving` to that of `raft`, which must have been created later.
pub(crate) fn align(serving: &Runtime, raft: &Runtime) {
    let now = raft.block_on(async { clock::now() });
    serving.block_on(async { tokio::time::advance(now - clock::now()).await });
}

/// Runs the tasks of an aligned runtime until its clock shows `until`. After a hang, overdue timers fire at once.
pub(crate) fn run_until(serving: &Runtime, until: Instant) {
    serving.block_on(async {
        // Since the alignment, the clock is between two ticks. So each sleep ends one tick late.
        if let Some(missed) = (until - TIMER_TICK).checked_duration_since(clock::now()) {
            tokio::time::advance(missed).await;
            tokio::time::sleep_until(until - TIMER_TICK).await;
        }
    });
}
