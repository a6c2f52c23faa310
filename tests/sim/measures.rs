//! Measurements of a run that no invariant checks: latencies, elections, and the use of each fast path.

use std::ops::{AddAssign, Range};

use quorate::internals::telemetry::Metrics;
use quorate::types::Term;

use crate::sim::network::MachineIndex;
use crate::sim::network::holds::Holds;

/// How often early commit, read leases, local reads and fast failover were used.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FastPaths {
    pub(crate) early_commits: u64,
    pub(crate) lease_reads: u64,
    pub(crate) local_reads: u64,
    pub(crate) fast_elections: u64,
}

impl FastPaths {
    /// The counters of one process. They are missing until Raft has started.
    pub(crate) fn of(metrics: &Metrics) -> Self {
        let text = metrics.encode();
        let counter = |name: &str| {
            let series = format!("quorate_raft_{name}_total ");
            text.lines().find_map(|line| line.strip_prefix(&series)).map_or(0, |count| count.parse().expect("a count"))
        };
        Self {
            early_commits: counter("early_commit_commands"),
            lease_reads: counter("lease_reads"),
            local_reads: counter("local_reads"),
            fast_elections: counter("fast_elections"),
        }
    }
}

impl AddAssign for FastPaths {
    fn add_assign(&mut self, other: Self) {
        self.early_commits += other.early_commits;
        self.lease_reads += other.lease_reads;
        self.local_reads += other.local_reads;
        self.fast_elections += other.fast_elections;
    }
}

/// A successful request of a client that stays at one machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) place: MachineIndex,
    pub(crate) sent: u64,
    pub(crate) answered: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Measures {
    /// Corrupt replicas that were quarantined and refilled.
    pub(crate) repairs: u64,
    /// Records of an engaged witness that were stored.
    pub(crate) engagements: u64,
    pub(crate) fast_paths: FastPaths,
    /// In the order of their responses.
    pub(crate) writes: Vec<Sample>,
    pub(crate) reads: Vec<Sample>,
    /// The step at which each leader wrote its first entry, and its machine.
    pub(crate) elections: Vec<(u64, MachineIndex)>,
    /// The term of each of these leaders, if its process still ran.
    pub(crate) terms: Vec<Option<Term>>,
    pub(crate) holds: Holds,
    /// The first steps in which the first corrupt replica was quarantined, each with its count of early commits.
    pub(crate) early_commits_in_quarantine: Vec<(u64, u64)>,
    /// The step of each committed membership change, and the number of voters after it.
    pub(crate) voters: Vec<(u64, usize)>,
    /// Crashes of a machine whose newest snapshot referred to value files.
    pub(crate) crashes_with_shared_snapshot: u64,
}

impl Measures {
    pub(crate) fn leader_at(&self, step: u64) -> Option<MachineIndex> {
        self.elections.iter().rfind(|(at, _)| *at <= step).map(|(_, place)| *place)
    }

    pub(crate) fn voters_at(&self, step: u64) -> Option<usize> {
        self.voters.iter().rfind(|(at, _)| *at <= step).map(|(_, voters)| *voters)
    }

    pub(crate) fn elections_in(&self, steps: Range<u64>) -> usize {
        self.elections.iter().filter(|(at, _)| steps.contains(at)).count()
    }

    /// The longest time within these steps in which no write was acknowledged.
    pub(crate) fn longest_outage(&self, steps: Range<u64>) -> u64 {
        longest_gap(self.writes.iter(), steps)
    }

    pub(crate) fn longest_outage_at(&self, place: MachineIndex, steps: Range<u64>) -> u64 {
        longest_gap(self.writes.iter().filter(|write| write.place == place), steps)
    }
}

fn longest_gap<'a>(writes: impl Iterator<Item = &'a Sample>, steps: Range<u64>) -> u64 {
    let acknowledged = writes.map(|write| write.answered).filter(|at| steps.contains(at));
    let moments: Vec<u64> = [steps.start].into_iter().chain(acknowledged).chain([steps.end]).collect();
    moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// A percentile of the latencies at a machine, of the requests sent within these steps. Panics if fewer than five
/// succeeded.
#[track_caller]
pub(crate) fn latency(samples: &[Sample], place: MachineIndex, steps: Range<u64>, percentile: usize) -> u64 {
    let chosen = samples.iter().filter(|sample| sample.place == place && steps.contains(&sample.sent));
    let mut latencies: Vec<u64> = chosen.map(|sample| sample.answered - sample.sent).collect();
    latencies.sort_unstable();
    println!("latencies at machine {place} in steps {steps:?}: {latencies:?}");
    assert!(latencies.len() >= 5, "only {} requests succeeded at machine {place} in {steps:?}", latencies.len());
    latencies[(latencies.len() - 1) * percentile / 100]
}
