//! The alarm for a background task that has panicked and was restarted.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cause::{Cause, Causes};
use crate::clock::{self, Instant};
use crate::host::tasks::Supervisor;
use crate::types::AlarmName;

/// How long the alarm stays after a task's last panic.
const PANIC_KEPT: Duration = Duration::from_hours(1);

/// The number of panics of each task, and when that number last rose.
#[derive(Default)]
pub(super) struct PanicAlarms(BTreeMap<String, (u32, Instant)>);

impl PanicAlarms {
    pub(super) fn causes(&mut self, supervisor: &Supervisor) -> Causes {
        let before = std::mem::take(&mut self.0);
        supervisor.retain_panics(|task, count| {
            let last = before.get(task).filter(|(seen, _)| *seen == count).map_or_else(clock::now, |(_, at)| *at);
            let is_recent = last.elapsed() < PANIC_KEPT;
            if is_recent {
                self.0.insert(task.to_owned(), (count, last));
            }
            is_recent
        });
        self.0.iter().map(|(task, (count, _))| (task.clone(), panic_cause(*count))).collect()
    }
}

fn panic_cause(count: u32) -> Cause {
    let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
    Cause {
        name: AlarmName::TaskPanicked,
        since: None,
        detail: format!("this background task has panicked {times}; the node restarts it after each panic"),
        action: "find 'panicked at' in the node's standard error, and report the bug; see \
                 docs/runbooks.md#a-background-task-panicked",
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_alarm_clears_an_hour_after_the_last_panic() {
        let supervisor = Supervisor::default();
        let stopping = CancellationToken::new();
        let mut alarms = PanicAlarms::default();
        for count in [1, 2] {
            assert!(supervisor.must_restart("feed", &stopping, async { panic!("on purpose") }).await);
            let expected = [("feed".to_owned(), panic_cause(count))];
            assert_eq!(alarms.causes(&supervisor), expected);
            tokio::time::sleep(PANIC_KEPT - Duration::from_secs(1)).await;
            assert_eq!(alarms.causes(&supervisor), expected);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(alarms.causes(&supervisor), []);
        assert_eq!(alarms.causes(&supervisor), [], "the supervisor has forgotten the task");
    }
}
