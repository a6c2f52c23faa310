//! Raft settings, and the timers derived from the network's round-trip time.
//!
//! The heartbeat interval is far below the election timeout, which is at least 10 round trips. All openraft settings
//! that safety depends on are set here.

use std::path::PathBuf;
use std::time::Duration;

use super::log_store::LogConfig;
use crate::replica::disks::smallest_disk_bytes;
use crate::replica::generations::Engines;
use crate::state::StateConfig;

/// The shortest round-trip time for which timers are derived.
const LAN_RTT: Duration = Duration::from_millis(10);

/// The default timers tolerate this round-trip time, because the timeouts of calls follow the measured one.
const TOLERATED_RTT: Duration = Duration::from_millis(100);

/// The heartbeat interval on a local network.
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);

/// The shortest election timeout on a local network.
const ELECTION_MIN: Duration = Duration::from_millis(500);

/// How many round trips an election timeout spans at least (Ongaro's thesis §4.1 and etcd's tuning guide say 10).
const ELECTION_PER_RTT: u32 = 10;

/// The longest round trip for which timers are derived; beyond it a cluster is unusable anyway.
pub const RTT_MAX: Duration = Duration::from_secs(2);

/// Heartbeat interval and election timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The round-trip time that the timers were derived from.
    pub rtt: Duration,
    /// How often the leader sends heartbeats when nothing else is sent.
    pub heartbeat: Duration,
    /// The least time without a leader after which a follower campaigns.
    pub election_min: Duration,
    /// The longest election timeout. It is also the leader lease, which protects a healthy leader from elections.
    pub election_max: Duration,
}

/// A leader counts as lost after it has been silent for this many longest election timeouts.
const SILENCE_ELECTIONS: u32 = 2;

/// A member is cut off after this many longest election timeouts without a leader or an election. A connected majority
/// starts its election in about half that time.
const CUT_OFF_ELECTIONS: u32 = 4;

/// An election on slow disks may take this many longest election timeouts.
const SLOW_ELECTION_TIMEOUTS: u32 = 8;

/// [`Timers::failover_silence`] is counted in this many steps, so that time in which this process did not run does not
/// count.
pub(super) const SILENCE_STEPS: u32 = 14;

/// The interval at which a member checks its health and the witness.
pub(super) const TICK: Duration = Duration::from_millis(100);

const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The longest extra wait before a leader yields to a successor that needs the witness, unless the election timeout
/// is longer.
const SHORT_STALL_MAX: Duration = Duration::from_secs(1);

/// The time that a member is given for its requests to the witness's store.
const STORE_TIME: Duration = Duration::from_secs(2);

impl Timers {
    /// Timers for links with this round-trip time.
    pub fn for_rtt(rtt: Duration) -> Self {
        let rtt = rtt.clamp(LAN_RTT, RTT_MAX);
        let election_min = (rtt * ELECTION_PER_RTT).max(ELECTION_MIN);
        Self { rtt, heartbeat: (rtt * 3).max(HEARTBEAT_MIN), election_min, election_max: election_min * 2 }
    }

    pub(super) fn probe_interval(&self) -> Duration {
        (self.failover_silence() / 3).min(PROBE_INTERVAL_MAX)
    }

    /// How long a leader is unfit before it yields. The others' reports are renewed meanwhile. A failover that needs
    /// the witness takes seconds, so a short stall is not worth one.
    pub(super) fn yield_after(&self, rtt: Duration, needs_witness: bool) -> Duration {
        let short_stall = self.election_max.min(SHORT_STALL_MAX).max(self.election_min);
        self.probe_interval() + (rtt + TICK).max(PROBE_INTERVAL_MAX) + short_stall * u32::from(needs_witness)
    }

    /// How long the other site is silent before a leader engages the witness. A site that is failing should not get to
    /// it.
    pub(super) fn engage_after(&self) -> Duration {
        Duration::from_secs(2) + self.election_max
    }

    /// How long a voter has no leader before it asks the witness. A leader that is only cut off engages it first.
    pub(super) fn ask_after(&self) -> Duration {
        self.engage_after() + STORE_TIME
    }

    /// How much longer a voter waits if another one would be the better leader.
    pub(super) fn ask_last_delay(&self) -> Duration {
        self.election_max * 2
    }

    /// How long a leader goes without a quorum before it rejects requests.
    pub(super) fn quorum_lost_after(&self, has_witness: bool) -> Duration {
        if has_witness { self.engage_after() + STORE_TIME } else { self.election_max }
    }

    /// How long a member goes without a leader that has a quorum, and without an election, before it counts as cut off.
    /// That is later than the slowest failover.
    pub(super) fn cut_off_after(&self, has_witness: bool) -> Duration {
        if has_witness {
            self.ask_after() + self.ask_last_delay() + STORE_TIME
        } else {
            self.election_max * CUT_OFF_ELECTIONS
        }
    }

    /// A member is caught up if it has what was committed this long ago. The target of a leadership transfer waits as
    /// long for the rest.
    pub(super) fn lag_max(&self) -> Duration {
        self.election_min
    }

    /// How long a vote may take, and the longest pause between elections.
    pub(super) fn election_time_max(&self) -> Duration {
        self.election_max * SLOW_ELECTION_TIMEOUTS
    }

    /// How long a leader may be silent before a voter suspects that it has failed.
    pub(super) fn failover_silence(&self) -> Duration {
        self.election_min * 7 / 5
    }

    pub(super) fn silence_step(&self) -> Duration {
        self.failover_silence() / SILENCE_STEPS
    }

    /// How long a leader may be silent before this node stops reporting it as leader. A connected majority has elected
    /// a new one by then.
    pub fn leader_silence(&self) -> Duration {
        self.election_max * SILENCE_ELECTIONS
    }

    /// The longest round-trip time that these timers are meant for.
    pub(crate) fn suitable_rtt(&self) -> Duration {
        (self.election_min / ELECTION_PER_RTT).max(TOLERATED_RTT)
    }

    /// The longest measured round-trip time that these timers tolerate. It has a margin of 25 %, because measurements
    /// include the members' processing time.
    pub fn rtt_max(&self) -> Duration {
        self.suitable_rtt() * 5 / 4
    }

    /// Whether the timers were derived from a round-trip time above 10 ms. The protocol does not depend on that.
    pub fn far(&self) -> bool {
        self.rtt > LAN_RTT
    }
}

impl Default for Timers {
    fn default() -> Self {
        Self::for_rtt(LAN_RTT)
    }
}

/// Settings of a Raft node.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// The data directory, which contains `log/`, `state/` and `snapshots/`.
    pub data_dir: PathBuf,
    /// Timers.
    pub timers: Timers,
    /// The log store.
    pub log: LogConfig,
    /// The state machine.
    pub state: StateConfig,
    /// Memory for the pages of the state engine, read or freshly written, in bytes.
    pub engine_cache_bytes: usize,
    /// A snapshot is built once the log since the last one outgrows this and the last snapshot's size, in bytes.
    pub snapshot_log_bytes: u64,
    /// The rate limit for all snapshots that this node sends, in bytes per second.
    pub catchup_bytes_per_second: u64,
    /// The storage engine of the state store.
    pub engines: Engines,
}

/// A learner that lacks no more entries than this counts as caught up with the log.
const LEARNER_LAG_MAX: u64 = 20_000;

/// The most entries in one append call; their bytes are bounded by the log store's read limit.
const APPEND_ENTRIES_MAX: u64 = 1_024;

/// The overlay, the log between two snapshots, and a chunk of the log are each limited to the disk's size divided by
/// these. The open chunk can't be purged.
const OVERLAY_DIVISOR: u64 = 64;
const SNAPSHOT_LOG_DIVISOR: u64 = 16;
const CHUNK_DIVISOR: u64 = 64;

impl RaftConfig {
    /// For tests: small caches, the timers of a local network, and no automatic snapshots.
    #[cfg(test)]
    pub(crate) fn small(data_dir: &std::path::Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            timers: Timers::default(),
            log: LogConfig::default(),
            state: StateConfig::default(),
            engine_cache_bytes: 1024 * 1024,
            snapshot_log_bytes: u64::MAX,
            catchup_bytes_per_second: 50 * 1024 * 1024,
            engines: Engines::Sled,
        }
    }

    /// The configuration for openraft.
    ///
    /// # Errors
    /// openraft rejects the relation between the timeouts. That never happens with derived [`Timers`].
    pub(super) fn openraft(&self) -> Result<openraft::Config, openraft::ConfigError> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let Timers { heartbeat, election_min, election_max, .. } = self.timers;
        openraft::Config {
            cluster_name: "quorate".into(),
            heartbeat_interval: ms(heartbeat),
            election_timeout_min: ms(election_min),
            election_timeout_max: ms(election_max),
            // A node that was cut off must not raise the term of a healthy group when it comes back.
            enable_pre_vote: Some(true),
            // A restarted leader would otherwise campaign at once, which slows down the failover.
            enable_leader_restore: Some(false),
            // Its fixed pauses would outlast a network cut. `health::quorum` withholds the heartbeats instead.
            quorum_loss_probe_interval: None,
            // A member whose disk lost fsynced data restarts with fewer entries than it acknowledged. If it can detect
            // that locally, it rejects its log (`log_store::end_mark`). openraft warns about this setting, because such
            // a member may vote for a candidate that lacks committed entries. But it may do so regardless: the setting
            // only decides how a leader reacts.
            //
            // With the setting, the leader resets the member's match index. Lost entries no longer count towards a
            // quorum, committed entries stay committed, and the missing ones are sent again, which ends the risk.
            // Without it, the leader keeps counting the lost entries, may commit without a quorum, and never resends
            // them (with debug assertions, it panics).
            //
            // The member may also have lost votes, so it must still be replaced: `lost_entries` reports it.
            allow_log_reversion: Some(true),
            // `maintenance` triggers snapshots by the size of the log, not by the number of entries.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            // The log is purged only on request: openraft knows neither its size nor which entries members still need.
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: APPEND_ENTRIES_MAX,
            replication_lag_threshold: LEARNER_LAG_MAX,
            ..openraft::Config::default()
        }
        .validate()
    }

    /// These settings, lowered where they are too large for the smallest disk of the data directory.
    pub(crate) fn fitted_to_disk(&self) -> Self {
        let mut config = self.clone();
        let Some(size) = smallest_disk_bytes(&self.data_dir) else { return config };
        config.snapshot_log_bytes = config.snapshot_log_bytes.min(size / SNAPSHOT_LOG_DIVISOR);
        config.log.chunk_bytes = config.log.chunk_bytes.min(size / CHUNK_DIVISOR);
        let overlay_bytes = usize::try_from(size / OVERLAY_DIVISOR).unwrap_or(usize::MAX);
        if overlay_bytes < config.state.overlay_bytes_hard {
            config.state = StateConfig::new(overlay_bytes, config.state.cache_bytes);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_network_fails_over_in_under_three_seconds() {
        let timers = Timers::default();
        assert_eq!(timers.heartbeat, Duration::from_millis(100));
        assert_eq!((timers.election_min, timers.election_max), (Duration::from_millis(500), Duration::from_secs(1)));
    }

    #[test]
    fn timers_follow_the_round_trip_time() {
        let timers = Timers::for_rtt(Duration::from_millis(80));
        assert_eq!(timers.heartbeat, Duration::from_millis(240));
        assert_eq!(timers.election_min, Duration::from_millis(800));
        for ms in [0, 1, 30, 80, 150, 500, 2_000, 60_000] {
            let timers = Timers::for_rtt(Duration::from_millis(ms));
            assert!(timers.heartbeat * 3 <= timers.election_min * 2, "{timers:?}");
            assert!(timers.election_min < timers.election_max);
            assert!(timers.rtt_max() >= timers.rtt && timers.far() == (ms > 10), "{timers:?}");
        }
    }
}
