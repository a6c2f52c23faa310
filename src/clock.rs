//! The only module that reads the time: monotonic time, wall time and CPU time.
//!
//! All durations are measured on Tokio's monotonic clock, which a test can pause. Wall time is used only to stamp
//! commands, for schedules and for display.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use crate::host;
use crate::types::WallTime;

/// A point on the monotonic clock of this process.
pub type Instant = tokio::time::Instant;

/// Now, on the monotonic clock.
#[must_use]
pub fn now() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "this module is the only reader of the clock")]
    Instant::now()
}

/// A point in time whose age includes the time in which the machine was suspended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Uptime {
    monotonic: Instant,
    since_boot: Duration,
}

impl Uptime {
    pub(crate) fn now() -> Self {
        Self { monotonic: now(), since_boot: since_boot() }
    }

    /// The longer elapsed time of the two clocks, because tests and simulations advance only one of them.
    pub(crate) fn elapsed(&self) -> Duration {
        self.monotonic.elapsed().max(since_boot().saturating_sub(self.since_boot))
    }
}

fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    // On macOS the monotonic clock continues during sleep.
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    host::simulated_uptime().unwrap_or_else(|| Duration::try_from(clock_gettime(CLOCK)).unwrap_or_default())
}

/// The current wall time; the Unix epoch if the clock is set to an earlier time.
#[must_use]
pub fn wall() -> WallTime {
    if let Some(simulated) = host::simulated_wall() {
        return simulated;
    }
    #[expect(clippy::disallowed_methods, reason = "this module is the only reader of the clock")]
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime::new(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Whether a remembered time is in the future, which shows that a clock was or is wrong.
pub(crate) fn is_future(at: WallTime) -> bool {
    at.is_future_at(wall())
}

/// Follows a wall clock, but believes a jump ahead only once it has lasted. For work that deletes data by its age.
#[derive(Debug, Default)]
pub(crate) struct SteadyClock(VecDeque<(Instant, WallTime)>);

impl SteadyClock {
    /// Time synchronization corrects a wrong clock well within this time.
    const BELIEVED_AFTER: Duration = Duration::from_mins(10);

    /// Adds a reading, and returns the earliest present time that any recent reading implies.
    pub(crate) fn read(&mut self, wall: WallTime) -> WallTime {
        self.0.push_back((now(), wall));
        while self.0.get(1).is_some_and(|(at, _)| at.elapsed() >= Self::BELIEVED_AFTER) {
            self.0.pop_front();
        }
        let implied = |(at, wall): &(Instant, WallTime)| {
            WallTime::new(wall.get().saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)))
        };
        self.0.iter().map(implied).fold(wall, WallTime::min)
    }
}

/// The CPU time that the calling thread has used.
pub(crate) fn own_thread_cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// The id of the calling thread, for [`thread_cpu`]; `None` without `/proc`.
#[must_use]
pub fn own_thread() -> Option<u32> {
    std::fs::read_link("/proc/thread-self").ok()?.file_name()?.to_str()?.parse().ok()
}

/// The CPU time that a thread of this process has used; `None` if the thread has exited, or without `/proc`.
#[must_use]
pub fn thread_cpu(thread: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{thread}/stat")).ok()?;
    // The second field is the thread's name in parentheses and may hold anything; utime is field 14, stime 15 (proc(5)).
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace();
    let user: u64 = fields.nth(14 - 3)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis((user + system) * MILLISECONDS_PER_TICK))
}

/// Linux reports CPU times in hundredths of a second on every architecture (`USER_HZ`, proc(5)).
const MILLISECONDS_PER_TICK: u64 = 10;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_advances_while_a_thread_spins_but_not_while_it_sleeps() {
        let own = own_thread().unwrap();
        let before = thread_cpu(own).unwrap();
        std::thread::sleep(Duration::from_millis(50));
        assert!(thread_cpu(own).unwrap() - before < Duration::from_millis(50));
        while thread_cpu(own).unwrap() == before {
            std::hint::spin_loop();
        }
        assert_eq!(thread_cpu(u32::MAX), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_steady_clock_believes_a_jump_ahead_after_ten_minutes_and_a_jump_back_at_once() {
        const YEAR: u64 = 525_600;
        let mut clock = SteadyClock::default();
        let mut next_minute = async |shown: u64| {
            tokio::time::advance(Duration::from_mins(1)).await;
            clock.read(WallTime::new(shown * 60_000)).get() / 60_000
        };
        assert_eq!([next_minute(1).await, next_minute(YEAR).await, next_minute(3).await], [1, 2, 3]);
        for minute in 4..14 {
            assert_eq!(next_minute(YEAR + minute).await, minute);
        }
        assert_eq!([next_minute(YEAR + 14).await, next_minute(15).await], [YEAR + 14, 15]);
    }
}
