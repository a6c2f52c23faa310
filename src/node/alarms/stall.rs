//! The alarm for a disk that hangs. The latency metrics can't show it, because they count a flush when it ends.

use super::INTERVAL;
use super::cause::Cause;
use crate::types::AlarmName;

/// A flush is stalled after this many checks. Time in which the process was paused does not count.
const CHECKS_MAX: u32 = 10;

/// The flush that was in progress at the last check, and how many checks in a row have seen it since.
pub(super) struct StallAlarm {
    /// The folder that is written: `log` or `state`.
    subject: &'static str,
    flush: Option<u64>,
    checks: u32,
}

impl StallAlarm {
    pub(super) fn new(subject: &'static str) -> Self {
        Self { subject, flush: None, checks: 0 }
    }

    pub(super) fn cause(&mut self, flush: Option<u64>) -> Option<(String, Cause)> {
        let is_same = std::mem::replace(&mut self.flush, flush) == flush && flush.is_some();
        self.checks = if is_same { self.checks.saturating_add(1) } else { 0 };
        let seconds = (INTERVAL * self.checks).as_secs();
        let cause = || Cause {
            name: AlarmName::DiskStalled,
            since: None,
            detail: format!("a write or fsync of the {} has not ended after {seconds} s", self.subject),
            action: "check this node's disk and the kernel log; stop the node if it is the leader and writes fail",
        };
        (self.checks >= CHECKS_MAX).then(|| (self.subject.to_owned(), cause()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_idle_nor_a_busy_disk_is_stalled() {
        let mut alarm = StallAlarm::new("log");
        assert!((0..30).all(|_| alarm.cause(None).is_none()));
        assert!((0..30).all(|flush| alarm.cause(Some(flush)).is_none()));
        assert_eq!((0..30).position(|_| alarm.cause(Some(30)).is_some()), Some(10));
        assert!(alarm.cause(Some(31)).is_none());
    }
}
