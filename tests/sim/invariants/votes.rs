//! A node's vote never goes back, even across a crash. Every vote in a response is on its disk before the response is
//! sent.
//!
//! Together with `MemoryLog`, which rejects an earlier vote, this keeps a node from voting for two candidates in one
//! term. A term here is a pair of number and node, and the greater pair wins (`raft::types`). A node may vote for 5/n2
//! and then for 5/n3, but never the other way round. All responses are checked, whether or not they arrive. Responses
//! to snapshots carry no vote.

use quorate::internals::raft::types::Vote;

use super::Violation;
use crate::sim::memory_log::{LogRecord, MemoryLog};
use crate::sim::network::MachineIndex;

const NAME: &str = "a vote is on disk before it counts";

/// All votes ever written to each disk.
pub(super) struct Votes {
    written: Vec<Vec<Vote>>,
    answers: u64,
}

impl Votes {
    pub(super) fn new(machines: usize) -> Self {
        Self { written: vec![Vec::new(); machines], answers: 0 }
    }

    /// The number of checked responses.
    pub(super) fn answers(&self) -> u64 {
        self.answers
    }

    pub(super) fn wrote(&mut self, place: MachineIndex, record: &LogRecord) {
        if let LogRecord::Vote(vote) = record
            && !self.written[place].contains(vote)
        {
            self.written[place].push(*vote);
        }
    }

    pub(super) fn wiped(&mut self, place: MachineIndex) {
        self.written[place].clear();
    }

    /// Checks a response in which a node grants a vote or accepts a leader.
    pub(super) fn given(&mut self, place: MachineIndex, vote: Vote, log: &MemoryLog) -> Result<(), Violation> {
        self.answers += 1;
        let durable = log.durable_vote();
        if durable < Some(vote) {
            let what = format!("machine {place} answers with {vote}, but a power cut would leave {durable:?}");
            return Err(Violation::new(NAME, what));
        }
        if !self.written[place].contains(&vote) {
            let what = format!("machine {place} answers with {vote}, which it never wrote; it has {durable:?}");
            return Err(Violation::new(NAME, what));
        }
        Ok(())
    }
}
