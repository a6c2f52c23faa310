//! A stopwatch that divides the time of one request among the stages that it passes.
//!
//! The stopwatch is local to the request's future ([`scope`]), so the code on its path needs no extra argument. Outside
//! a scope, every function here does nothing. A change of stage reads the clock once, and nothing allocates.

use std::cell::RefCell;
use std::time::Duration;

use crate::clock::{self, Instant};

/// A part of a request's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Authentication, and receiving and checking the request.
    Admission,
    /// Waiting for the write limit and for the next batch, here and on the leader.
    Queue,
    /// The call to the leader, without the time that the leader reported.
    Forwarding,
    /// Until the entry is on the leader's disk, or committed if that is earlier.
    Fsync,
    /// From then until the entry is committed.
    Replication,
    /// From the commit until the outcome.
    Apply,
    /// Waiting for the off-site archive.
    Offsite,
    /// Encoding and auditing the response to a write.
    Respond,
    /// Waiting until the local state is fresh enough.
    ReadBarrier,
    /// Reading, and encoding and auditing the response.
    Read,
}

impl Stage {
    const ALL: [Self; 10] = [
        Self::Admission,
        Self::Queue,
        Self::Forwarding,
        Self::Fsync,
        Self::Replication,
        Self::Apply,
        Self::Offsite,
        Self::Respond,
        Self::ReadBarrier,
        Self::Read,
    ];

    /// The name in the log.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Admission => "admission",
            Self::Queue => "queue",
            Self::Forwarding => "forwarding",
            Self::Fsync => "fsync",
            Self::Replication => "replication",
            Self::Apply => "apply",
            Self::Offsite => "offsite",
            Self::Respond => "respond",
            Self::ReadBarrier => "read_barrier",
            Self::Read => "read",
        }
    }
}

/// The time spent in each stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StageTimes {
    micros: [u32; Stage::ALL.len()],
    /// One bit for each stage that was reached.
    reached: u16,
}

impl StageTimes {
    /// These times, with more time in one stage.
    #[must_use]
    pub(crate) fn with(mut self, stage: Stage, time: Duration) -> Self {
        let micros = &mut self.micros[stage as usize];
        *micros = micros.saturating_add(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
        self.reached |= 1 << stage as u16;
        self
    }

    /// The time in a stage; `None` if it was not reached.
    pub(crate) fn get(&self, stage: Stage) -> Option<Duration> {
        (self.reached & (1 << stage as u16) != 0).then(|| Duration::from_micros(self.micros[stage as usize].into()))
    }

    pub(crate) fn total(&self) -> Duration {
        Duration::from_micros(self.micros.iter().copied().map(u64::from).sum())
    }

    /// The stage that took longest.
    pub(crate) fn slowest(&self) -> Stage {
        Stage::ALL.into_iter().max_by_key(|stage| self.get(*stage)).unwrap_or(Stage::Admission)
    }
}

struct Stopwatch {
    times: StageTimes,
    current: Stage,
    since: Instant,
}

impl Stopwatch {
    fn times_at(&self, now: Instant) -> StageTimes {
        self.times.with(self.current, now.saturating_duration_since(self.since))
    }
}

tokio::task_local! {
    static STOPWATCH: RefCell<Stopwatch>;
}

/// Runs a request with a stopwatch that began in `stage` at `started`. It is also available while the future is dropped.
pub(crate) fn scope<F: Future>(stage: Stage, started: Instant, request: F) -> impl Future<Output = F::Output> {
    STOPWATCH.scope(RefCell::new(Stopwatch { times: StageTimes::default(), current: stage, since: started }), request)
}

fn with_stopwatch<T>(action: impl FnOnce(&mut Stopwatch) -> T) -> Option<T> {
    STOPWATCH.try_with(|stopwatch| action(&mut stopwatch.borrow_mut())).ok()
}

/// Ends the current stage and begins another.
pub(crate) fn enter(stage: Stage) {
    with_stopwatch(|stopwatch| {
        let now = clock::now();
        *stopwatch = Stopwatch { times: stopwatch.times_at(now), current: stage, since: now };
    });
}

/// Moves time from the current stage to stages that another task has measured.
pub(crate) fn reassign(measured: impl FnOnce() -> StageTimes) {
    with_stopwatch(|stopwatch| {
        let measured = measured();
        stopwatch.since += measured.total();
        for (own, more) in stopwatch.times.micros.iter_mut().zip(measured.micros) {
            *own = own.saturating_add(more);
        }
        stopwatch.times.reached |= measured.reached;
    });
}

/// The times of the current request until `now`.
pub(crate) fn times_at(now: Instant) -> StageTimes {
    with_stopwatch(|stopwatch| stopwatch.times_at(now)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[tokio::test(start_paused = true)]
    async fn the_stages_add_up_to_the_time_of_the_request() {
        let request = async {
            advance(ms(3)).await;
            enter(Stage::Queue);
            advance(ms(100)).await;
            reassign(|| StageTimes::default().with(Stage::Fsync, ms(80)).with(Stage::Apply, Duration::ZERO));
            enter(Stage::Respond);
            advance(ms(1)).await;
            times_at(clock::now())
        };
        let times = scope(Stage::Admission, clock::now(), request).await;
        let stages = [Stage::Admission, Stage::Queue, Stage::Fsync, Stage::Apply, Stage::Respond, Stage::Read];
        let expected = [Some(3), Some(20), Some(80), Some(0), Some(1), None];
        assert_eq!(stages.map(|stage| times.get(stage)), expected.map(|time| time.map(ms)));
        assert_eq!((times.total(), times.slowest()), (ms(104), Stage::Fsync));
    }

    #[test]
    fn nothing_is_measured_outside_a_request() {
        enter(Stage::Queue);
        reassign(|| unreachable!("there is no stopwatch"));
        assert_eq!(times_at(clock::now()), StageTimes::default());
    }
}
