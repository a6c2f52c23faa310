//! The trace of a run, as a hash and optionally as text.
//!
//! Two runs with the same hash delivered the same packets, wrote the same records and gave the same responses at the
//! same steps. Events that no other node or client observes are not traced.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate::internals::raft::types::Payload;
use quorate::types::LogPosition;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::sim::memory_log::LogRecord;

/// How many lines are kept for the report of a failure.
const LINES_MAX: usize = 60;

/// A running digest, and the last lines.
pub(crate) struct Trace {
    digest: Xxh3,
    events: u64,
    lines: VecDeque<String>,
    /// Whether all lines are printed as they come.
    verbose: bool,
}

impl Trace {
    pub(crate) fn new(verbose: bool) -> Self {
        Self { digest: Xxh3::new(), events: 0, lines: VecDeque::new(), verbose }
    }

    /// Adds an event to the hash.
    pub(crate) fn note(&mut self, numbers: &[u64], bytes: &[u8]) {
        self.events += 1;
        for number in numbers {
            self.digest.update(&number.to_le_bytes());
        }
        self.digest.update(&xxh3_64(bytes).to_le_bytes());
    }

    /// Adds a node's log record to the hash.
    pub(crate) fn record(&mut self, step: u64, place: u64, record: &LogRecord) {
        let index = |position: &LogPosition| position.index.get();
        match record {
            LogRecord::Vote(vote) => {
                let leader = vote.leader_id;
                self.note(&[step, place, 0, leader.term.get(), leader.node_id.get(), u64::from(vote.committed)], &[]);
            }
            LogRecord::Append(entry) => {
                let (id, bytes) = (
                    entry.log_id,
                    match &entry.payload {
                        Payload::Normal(batch) => batch.as_bytes().clone(),
                        Payload::Blank => Bytes::new(),
                        Payload::Membership(membership) => membership.to_string().into(),
                    },
                );
                let leader = id.leader_id;
                self.note(&[step, place, 1, leader.term.get(), leader.node_id.get(), id.index], &bytes);
            }
            LogRecord::Truncate(keep) => self.note(&[step, place, 2, keep.as_ref().map_or(0, index)], &[]),
            LogRecord::Purge(upto) => self.note(&[step, place, 3, index(upto)], &[]),
            LogRecord::Commit(upto) => self.note(&[step, place, 4, index(upto)], &[]),
        }
    }

    /// Adds a human-readable event to the hash and to the text.
    pub(crate) fn log(&mut self, step: u64, line: String) {
        self.note(&[step], line.as_bytes());
        if self.verbose {
            println!("{step:>7} {line}");
        }
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(format!("{step:>7} {line}"));
    }

    pub(crate) fn hash(&self) -> u64 {
        self.digest.digest()
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = &String> {
        self.lines.iter()
    }
}
