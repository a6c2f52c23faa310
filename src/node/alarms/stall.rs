//! The alarm for a disk that hangs. The latency metrics can't show it, because they count a flush when it ends.

use std::time::Duration;

use super::INTERVAL;
use super::cause::Cause;
use crate::raft::RaftNode;
use crate::types::AlarmName;

/// A write that has waited this long raises the alarm.
const DISK_WAIT_MAX: Duration = Duration::from_secs(10);

/// The subject of each cause is the folder that is written. Call it once per [`INTERVAL`].
pub(super) fn stall_causes(raft: &RaftNode) -> impl Iterator<Item = (String, Cause)> {
    let waits = [("log", raft.flush_wait(INTERVAL)), ("state", raft.integrity().state_write_wait(INTERVAL))];
    waits.into_iter().filter(|(_, waited)| *waited >= DISK_WAIT_MAX).map(|(subject, waited)| {
        let cause = Cause {
            name: AlarmName::DiskStalled,
            since: None,
            detail: format!("a write or fsync of the {subject} has not ended after {} s", waited.as_secs()),
            action: "check this node's disk and the kernel log; stop the node if it is the leader and writes fail",
        };
        (subject.to_owned(), cause)
    })
}
