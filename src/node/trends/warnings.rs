//! Runs the detectors on each observation, and turns their results into alarms and forecasts.
//!
//! A detector is reset when its member or quota is absent from an observation. Every node tracks quota usage, so that a
//! new leader can continue a warning.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::growth::{Growth, GrowthDetector, Usage};
use super::{STEP, median, steps};
use crate::node::alarms::cause::{Cause, Causes};
use crate::raft::Timers;
use crate::types::{AlarmName, Member};

/// The floor is above the fsync latency of a disk that is merely busy or shared. An idle node has no fsyncs, which does
/// not mean that its disk has recovered.
const FSYNC_RULE: SlowdownRule = SlowdownRule { floor: 0.050, factor: 4.0, idle_steps_max: steps(60) };

/// The floor allows for the wait for a busy member's CPU. A member that does not respond has its own alarm.
const LINK_RULE: SlowdownRule = SlowdownRule { floor: 0.025, factor: 3.0, idle_steps_max: steps(1) };

/// A disk that flushes this many bytes per second of fsync is busy, not slow.
const BULK_BYTES_PER_SECOND: f64 = 10.0 * 1024.0 * 1024.0;

/// How far ahead the lag is forecast.
const LAG_FORECAST_MINUTES: u64 = 10;

/// The fsyncs of the log in one step.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Fsyncs {
    pub(super) count: u64,
    pub(super) time: Duration,
    pub(super) bytes: u64,
}

impl Fsyncs {
    pub(super) fn mean_seconds(self) -> Option<f64> {
        (self.count > 0).then(|| self.time.as_secs_f64() / self.count as f64)
    }

    /// The mean fsync latency; `None` without fsyncs, or if they were slow only because much was written.
    fn latency(self) -> Option<f64> {
        let is_bulk = self.bytes as f64 >= BULK_BYTES_PER_SECOND * self.time.as_secs_f64();
        self.mean_seconds().filter(|mean| *mean <= FSYNC_RULE.floor || !is_bulk)
    }
}

/// The inputs of the detectors in one step.
#[derive(Debug, Default)]
pub(super) struct Observation {
    pub(super) is_leader: bool,
    pub(super) fsyncs: Fsyncs,
    /// Each other member, with the round-trip time to it if it responds.
    pub(super) links: Vec<(Member, Option<Duration>)>,
    /// By member name: how far this node has applied, and on the leader how far the reachable members' logs reach.
    pub(super) progress: Vec<(String, LogProgress)>,
    pub(super) disk: Option<Usage>,
    /// The usage of each quota, with its label.
    pub(super) quotas: Vec<(String, Usage)>,
}

/// The current baselines and forecasts. Times are in seconds, and the maps are by member name or quota label.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Outlook {
    pub(super) usual_fsync: Option<f64>,
    pub(super) usual_round_trips: BTreeMap<String, f64>,
    pub(super) fsync_timeout_in: Option<f64>,
    pub(super) round_trip_timeouts_in: BTreeMap<String, f64>,
    pub(super) expected_lags: BTreeMap<String, f64>,
    pub(super) disk_full_in: Option<f64>,
    pub(super) quotas_full_in: BTreeMap<String, f64>,
}

/// The results of all detectors for one observation.
#[derive(Debug, Default)]
pub(super) struct Assessment {
    pub(super) causes: Causes,
    pub(super) outlook: Outlook,
}

impl Assessment {
    fn raise(&mut self, name: AlarmName, subject: &str, detail: String, action: &'static str) {
        self.causes.push((subject.to_owned(), Cause { name, since: None, detail, action }));
    }
}

/// All detectors of a node.
#[derive(Debug)]
pub(super) struct Warnings {
    timers: Timers,
    data_dir: String,
    fsync: SlowdownDetector,
    /// By peer address and zone, because a member that has moved has another usual round trip.
    links: BTreeMap<(String, String), SlowdownDetector>,
    lags: BTreeMap<String, LagDetector>,
    disk: GrowthDetector,
    quotas: BTreeMap<String, GrowthDetector>,
}

impl Warnings {
    pub(super) fn new(timers: Timers, data_dir: String) -> Self {
        let fsync = SlowdownDetector::default();
        let disk = GrowthDetector::default();
        Self { timers, data_dir, fsync, links: BTreeMap::new(), lags: BTreeMap::new(), disk, quotas: BTreeMap::new() }
    }

    /// Runs all detectors on one observation.
    pub(super) fn assess(&mut self, observation: Observation) -> Assessment {
        let mut result = Assessment::default();
        self.assess_fsyncs(observation.fsyncs, &mut result);
        self.assess_links(observation.links, &mut result);
        self.assess_lags(observation.progress, &mut result);
        if let Some(usage) = observation.disk {
            self.assess_disk(usage, &mut result);
        }
        self.assess_quotas(observation.quotas, observation.is_leader, &mut result);
        result
    }

    fn assess_fsyncs(&mut self, fsyncs: Fsyncs, result: &mut Assessment) {
        let slowdown = self.fsync.observe(&FSYNC_RULE, fsyncs.latency());
        result.outlook.usual_fsync = self.fsync.baseline();
        let Some(slowdown) = slowdown else { return };
        let limit = self.timers.election_min.as_secs_f64();
        result.outlook.fsync_timeout_in = slowdown.seconds_until(limit);
        let detail = format!("an fsync of the log {}", describe_slowdown(&slowdown, limit, "the election timeout"));
        let action = "look for other processes that use this disk, for throttling of the volume, and for disk errors in \
             the kernel log; if this node is the leader, transfer leadership";
        result.raise(AlarmName::DiskSlow, "log", detail, action);
    }

    fn assess_links(&mut self, links: Vec<(Member, Option<Duration>)>, result: &mut Assessment) {
        let mut before = std::mem::take(&mut self.links);
        let limit = self.timers.rtt_max().as_secs_f64();
        for (Member { name, peer_addr, zone, .. }, rtt) in links {
            let key = (peer_addr, zone);
            let mut detector = before.remove(&key).unwrap_or_default();
            if let Some(slowdown) = detector.observe(&LINK_RULE, rtt.map(|rtt| rtt.as_secs_f64())) {
                let forecast = slowdown.seconds_until(limit).map(|seconds| (name.clone(), seconds));
                result.outlook.round_trip_timeouts_in.extend(forecast);
                let trend = describe_slowdown(&slowdown, limit, "the limit of the Raft timers");
                let action = "check the network to the member, and the CPU load of both machines; if the link stays \
                     this slow, raise --rtt on all nodes";
                result.raise(AlarmName::MemberLinkSlow, &name, format!("a round trip to {name} {trend}"), action);
            }
            result.outlook.usual_round_trips.extend(detector.baseline().map(|seconds| (name, seconds)));
            self.links.insert(key, detector);
        }
    }

    fn assess_lags(&mut self, progress: Vec<(String, LogProgress)>, result: &mut Assessment) {
        let mut before = std::mem::take(&mut self.lags);
        for (name, progress) in progress {
            let mut detector = before.remove(&name).unwrap_or_default();
            if let Some(lag) = detector.observe(progress) {
                let entries = lag.entries;
                let rate = lag.entries_per_minute;
                let expected = entries.saturating_add(rate.saturating_mul(LAG_FORECAST_MINUTES));
                result.outlook.expected_lags.insert(name.clone(), expected as f64);
                let detail = format!(
                    "{name} is {entries} log entries behind, and loses {rate} more each minute; at this rate it is \
                     {expected} entries behind in {LAG_FORECAST_MINUTES} minutes"
                );
                let action = "check the member's disk and CPU, and the bandwidth from the leader; reduce the write \
                     load until it has caught up";
                result.raise(AlarmName::MemberLagGrowing, &name, detail, action);
            }
            self.lags.insert(name, detector);
        }
    }

    fn assess_disk(&mut self, usage: Usage, result: &mut Assessment) {
        let Some(growth) = self.disk.observe(usage) else { return };
        result.outlook.disk_full_in = Some(growth.full_in_seconds);
        if growth.is_urgent {
            let detail = describe_growth("the file system of the data directory", usage, &growth);
            let action = "find out what is growing; compact the history with 'quorate compact', delete keys, or enlarge \
                 the disk";
            result.raise(AlarmName::DiskFilling, &self.data_dir, detail, action);
        }
    }

    fn assess_quotas(&mut self, quotas: Vec<(String, Usage)>, is_leader: bool, result: &mut Assessment) {
        let mut before = std::mem::take(&mut self.quotas);
        for (label, usage) in quotas {
            let mut detector = before.remove(&label).unwrap_or_default();
            if let Some(growth) = detector.observe(usage).filter(|_| is_leader) {
                result.outlook.quotas_full_in.insert(label.clone(), growth.full_in_seconds);
                if growth.is_urgent {
                    let action = "find out what is growing under the prefix; delete keys, or raise the limit with \
                         'quorate quota set'";
                    result.raise(AlarmName::QuotaFilling, &label, describe_growth("the quota", usage, &growth), action);
                }
            }
            self.quotas.insert(label, detector);
        }
    }
}

fn describe_slowdown(slowdown: &Slowdown, limit: f64, limit_name: &str) -> String {
    let ms = |seconds: f64| format!("{:.1} ms", seconds * 1e3);
    let limit_text = format!("{limit_name} ({})", ms(limit));
    let forecast = match slowdown.seconds_until(limit) {
        Some(seconds) if seconds > 0.0 => format!("at this trend it reaches {limit_text} in {}", about(seconds)),
        Some(_) => format!("it has reached {limit_text}"),
        None => format!("it is not rising now, so it is expected to stay below {limit_text}"),
    };
    format!("takes {}, and usually {}; {forecast}", ms(slowdown.recent), ms(slowdown.baseline))
}

fn describe_growth(what: &str, usage: Usage, growth: &Growth) -> String {
    let shown = |bytes| bytesize::ByteSize(bytes).display().iec().to_string();
    format!(
        "{what} has {} of {} free, and its usage grows by {} an hour; at this rate it is full in {}",
        shown(usage.free),
        shown(usage.limit),
        shown((growth.bytes_per_second * 3_600.0) as u64),
        about(growth.full_in_seconds)
    )
}

/// Formats a forecast duration, rounded to avoid false precision.
fn about(seconds: f64) -> String {
    match (seconds / 60.0).round() {
        ..2.0 => "about a minute".to_owned(),
        minutes @ ..120.0 => format!("about {minutes} minutes"),
        minutes => format!("about {} hours", (minutes / 60.0).round()),
    }
}

/// The lag must have grown in each of this many minutes.
const GROWING_MINUTES: usize = 5;

/// The warning clears once the lag has shrunk for this many minutes in a row, or a minute's lowest lag was zero.
const SHRINKING_MINUTES: usize = 3;

/// The minimum number of overdue entries for a warning.
const OVERDUE_ENTRIES_MIN: u64 = 100;

/// The log index that a member has reached, and the one that it should reach.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogProgress {
    pub(super) reached: u64,
    pub(super) target: u64,
}

impl LogProgress {
    pub(super) fn lag(self) -> u64 {
        self.target.saturating_sub(self.reached)
    }
}

/// A lag that has been growing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GrowingLag {
    pub(super) entries: u64,
    pub(super) entries_per_minute: u64,
}

/// Detects that one member's lag keeps growing.
///
/// A missing log entry is overdue only if it already existed at the previous sample. Entries in flight therefore never
/// count, however many a busy cluster has. A member that is catching up is not reported, however far behind it is.
#[derive(Debug, Default)]
pub(super) struct LagDetector {
    last_target: Option<u64>,
    /// The overdue entries in each step of the current minute.
    minute: Vec<u64>,
    /// The minimum of overdue entries in each of the last minutes, oldest first.
    minima: VecDeque<u64>,
    is_active: bool,
}

impl LagDetector {
    /// Records one progress sample, and returns the lag while the warning is active.
    pub(super) fn observe(&mut self, progress: LogProgress) -> Option<GrowingLag> {
        self.minute.push(self.last_target.replace(progress.target)?.saturating_sub(progress.reached));
        if self.minute.len() == steps(1) {
            self.end_minute();
        }
        let growth = self.minima.back()?.saturating_sub(*self.minima.front()?);
        let entries_per_minute = growth / GROWING_MINUTES as u64;
        self.is_active.then_some(GrowingLag { entries: progress.lag(), entries_per_minute })
    }

    fn end_minute(&mut self) {
        let is_recovering = self.minute.last() < self.minute.first();
        let overdue = self.minute.drain(..).min().unwrap_or_default();
        self.minima.push_back(overdue);
        if self.minima.len() > GROWING_MINUTES + 1 {
            self.minima.pop_front();
        }
        let changes = || self.minima.iter().rev().zip(self.minima.iter().rev().skip(1));
        let growing = changes().take_while(|(later, earlier)| later > earlier).count();
        let shrinking = changes().take_while(|(later, earlier)| later < earlier).count();
        self.is_active = match self.is_active {
            true => overdue > 0 && shrinking < SHRINKING_MINUTES,
            false => overdue >= OVERDUE_ENTRIES_MIN && growing >= GROWING_MINUTES && !is_recovering,
        };
    }
}

/// The number of measurements that form the first baseline.
const LEARNING: usize = steps(10);

/// The number of measurements in the sliding window.
const WINDOW: usize = steps(5);

/// A slowdown needs this many slow measurements in the window. A stall or a short burst causes fewer.
const SLOW_MIN: usize = WINDOW * 4 / 5;

/// The minimum number of measurements in which the baseline can double, and in which it can halve.
const DOUBLING: usize = steps(6 * 60);
const HALVING: usize = steps(60);

/// A slowdown ends when the median is below this share of the threshold.
const RECOVERY_SHARE: f64 = 2.0 / 3.0;

/// A latency is rising if each third of the window is slower than the one before by this factor.
const RISE_MIN: f64 = 1.01;

/// When a latency counts as slow.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlowdownRule {
    /// A latency up to this many seconds is never slow.
    pub(super) floor: f64,
    /// A latency up to this multiple of the baseline is never slow.
    pub(super) factor: f64,
    /// The window is discarded after this many steps without a measurement.
    pub(super) idle_steps_max: usize,
}

/// An active slowdown. Times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Slowdown {
    pub(super) recent: f64,
    pub(super) baseline: f64,
    /// The increase per second; `None` if the latency is not rising.
    slope: Option<f64>,
}

impl Slowdown {
    /// The time until the latency reaches `limit`: zero if it has, and `None` if it is not rising.
    pub(super) fn seconds_until(&self, limit: f64) -> Option<f64> {
        if self.recent >= limit { Some(0.0) } else { self.slope.map(|slope| (limit - self.recent) / slope) }
    }
}

/// Detects a slowdown in one latency metric.
///
/// The baseline is the median of the first ten minutes. After that it follows the recent median, but takes at least six
/// hours to double. So a fault or a gradual slowdown does not soon become the new normal, but a permanent change
/// eventually does.
#[derive(Debug, Default)]
pub(super) struct SlowdownDetector {
    step: usize,
    /// Pairs of step number and latency, oldest first.
    window: VecDeque<(usize, f64)>,
    baseline: Option<f64>,
    is_active: bool,
}

impl SlowdownDetector {
    /// The usual latency in seconds; `None` while it is being learned.
    pub(super) fn baseline(&self) -> Option<f64> {
        self.baseline
    }

    /// Takes the latency of one step, if there was a measurement, and returns the slowdown while it lasts.
    pub(super) fn observe(&mut self, rule: &SlowdownRule, seconds: Option<f64>) -> Option<Slowdown> {
        self.step += 1;
        match seconds {
            Some(seconds) => self.measure(rule, seconds),
            None if self.window.back().is_some_and(|(step, _)| self.step - step > rule.idle_steps_max) => {
                self.window.clear();
                self.is_active = false;
            }
            None => {}
        }
        let baseline = self.baseline.filter(|_| self.is_active)?;
        // Report the median of the window's newest third, which stays current while the latency rises.
        Some(Slowdown { recent: self.third(2).1, baseline, slope: self.slope() })
    }

    fn measure(&mut self, rule: &SlowdownRule, seconds: f64) {
        self.window.push_back((self.step, seconds));
        let Some(baseline) = self.baseline else {
            if self.window.len() == LEARNING {
                self.baseline = Some(median(self.window.drain(..).map(|(_, seconds)| seconds)));
            }
            return;
        };
        if self.window.len() > WINDOW {
            self.window.pop_front();
        }
        let values = || self.window.iter().map(|(_, seconds)| *seconds);
        let recent = median(values());
        let threshold = rule.floor.max(baseline * rule.factor);
        self.is_active = match self.is_active {
            true => recent > threshold * RECOVERY_SHARE,
            false => self.window.len() == WINDOW && values().filter(|value| *value > threshold).count() >= SLOW_MIN,
        };
        let lowest = baseline / (1.0 / HALVING as f64).exp2();
        let highest = baseline * (1.0 / DOUBLING as f64).exp2();
        self.baseline = Some(recent.clamp(lowest, highest));
    }

    /// The middle step and the median of a third of the window.
    fn third(&self, number: usize) -> (f64, f64) {
        let part = || self.window.iter().skip(number * WINDOW / 3).take(WINDOW / 3);
        (median(part().map(|(step, _)| *step as f64)), median(part().map(|(_, seconds)| *seconds)))
    }

    fn slope(&self) -> Option<f64> {
        let [(first_step, first), (_, middle), (last_step, last)] = [0, 1, 2].map(|number| self.third(number));
        let is_rising = middle > first * RISE_MIN && last > middle * RISE_MIN;
        is_rising.then(|| (last - first) / ((last_step - first_step) * STEP.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn run(warnings: &mut Warnings, minutes: usize, observation: impl Fn(u64) -> Observation) -> Assessment {
        let results: Vec<_> = (0..steps(minutes) as u64).map(|step| warnings.assess(observation(step))).collect();
        results.into_iter().next_back().unwrap()
    }

    fn warnings() -> Warnings {
        Warnings::new(Timers::default(), "/data".into())
    }

    fn alarms(result: &Assessment) -> Vec<String> {
        result.causes.iter().map(|(subject, cause)| format!("{} {subject}: {}", cause.name, cause.detail)).collect()
    }

    fn fsyncs(ms: u64, bytes_each: u64) -> Observation {
        let fsyncs = Fsyncs { count: 10, time: Duration::from_millis(10 * ms), bytes: 10 * bytes_each };
        Observation { fsyncs, ..Observation::default() }
    }

    fn link(peer_addr: &str, ms: u64) -> Observation {
        let member = Member { name: "n2".into(), peer_addr: peer_addr.into(), ..Member::default() };
        Observation { links: vec![(member, Some(Duration::from_millis(ms)))], ..Observation::default() }
    }

    #[test]
    fn long_fsyncs_are_an_alarm_unless_they_flush_much_data() {
        let mut warnings = warnings();
        assert_eq!(run(&mut warnings, 15, |_| fsyncs(2, 100)).outlook.usual_fsync, Some(0.002));
        assert_eq!(alarms(&run(&mut warnings, 30, |_| fsyncs(100, 4 << 20))), [""; 0]);
        let result = run(&mut warnings, 5, |step| fsyncs(100 + step, 100));
        let expected = "disk_slow log: an fsync of the log takes 125.0 ms, and usually 2.0 ms; at this trend it reaches \
             the election timeout (500.0 ms) in about 6";
        assert!(alarms(&result)[0].starts_with(expected), "{:?}", alarms(&result));
        assert_eq!(result.outlook.fsync_timeout_in.map(f64::round), Some(3_750.0));
    }

    #[test]
    fn a_slow_link_is_an_alarm_until_the_member_has_a_new_address() {
        let mut warnings = warnings();
        run(&mut warnings, 15, |_| link("a:1", 1));
        let result = run(&mut warnings, 5, |_| link("a:1", 160));
        let expected = "member_link_slow n2: a round trip to n2 takes 160.0 ms, and usually 1.0 ms; it has reached the \
             limit of the Raft timers (125.0 ms)";
        assert_eq!(alarms(&result), [expected]);
        assert_eq!(result.outlook.round_trip_timeouts_in["n2"], 0.0);
        let result = run(&mut warnings, 20, |_| link("b:1", 80));
        assert_eq!((result.causes.len(), result.outlook.usual_round_trips["n2"]), (0, 0.08));
    }

    #[test]
    fn growing_lag_raises_an_alarm_that_clears_when_the_members_progress_is_no_longer_sampled() {
        let mut warnings = warnings();
        let stuck = |step| vec![("n3".to_owned(), LogProgress { reached: 0, target: step * 100 })];
        let result = run(&mut warnings, 7, |step| Observation { progress: stuck(step), ..Observation::default() });
        let expected = "member_lag_growing n3: n3 is 4100 log entries behind, and loses 600 more each minute; at this \
             rate it is 10100 entries behind in 10 minutes";
        assert_eq!(alarms(&result), [expected]);
        assert_eq!(result.outlook.expected_lags["n3"], 10_100.0);
        assert_eq!(warnings.assess(Observation::default()).outlook, Outlook::default());
    }

    #[test]
    fn a_new_leader_continues_the_warning_about_a_quota() {
        let filling = |step: u64, is_leader| {
            let tracked = 6 * GIB + step * GIB / steps(60) as u64;
            let usage = Usage { tracked, free: 10 * GIB - tracked, limit: 10 * GIB };
            Observation { is_leader, disk: Some(usage), quotas: vec![("a/".into(), usage)], ..Observation::default() }
        };
        let mut warnings = warnings();
        let result = run(&mut warnings, 60, |step| filling(step, false));
        assert_eq!((result.causes.len(), result.outlook.quotas_full_in.len()), (1, 0));
        let result = warnings.assess(filling(steps(60) as u64, true));
        let [disk, quota] = &alarms(&result)[..] else { panic!("{result:?}") };
        assert!(disk.starts_with("disk_filling /data: the file system of the data directory has 3.0 GiB of"), "{disk}");
        assert!(quota.starts_with("quota_filling a/: the quota has 3.0 GiB of 10.0 GiB free"), "{quota}");
        assert!(quota.ends_with("an hour; at this rate it is full in about 3 hours"), "{quota}");
        assert_eq!(result.outlook.disk_full_in.map(f64::round), Some(10_800.0));
    }

    struct Follower {
        detector: LagDetector,
        progress: LogProgress,
    }

    impl Follower {
        fn behind_by(entries: u64) -> Self {
            Self { detector: LagDetector::default(), progress: LogProgress { reached: 0, target: entries } }
        }

        /// In each sampling step, the leader appends `written` entries and the member replicates `received`.
        fn run(&mut self, minutes: usize, written: u64, received: u64) -> Vec<Option<GrowingLag>> {
            let step = |_| {
                self.progress.target += written;
                self.progress.reached = self.progress.target.min(self.progress.reached + received);
                self.detector.observe(self.progress)
            };
            (0..steps(minutes)).map(step).collect()
        }
    }

    #[test]
    fn a_member_that_falls_behind_is_reported_until_it_catches_up() {
        let mut member = Follower::behind_by(0);
        let falling = member.run(8, 1_000, 600);
        assert!(falling[..steps(5)].iter().all(Option::is_none));
        assert_eq!(falling.last(), Some(&Some(GrowingLag { entries: 19_200, entries_per_minute: 2_400 })));
        assert!(member.run(30, 0, 0).iter().all(Option::is_some), "the writes have stopped, but it is still stuck");
        assert_eq!(member.run(5, 0, 100).last(), Some(&None));
    }

    #[test]
    fn a_growing_number_of_entries_in_flight_is_not_reported_as_lag() {
        let mut detector = LagDetector::default();
        for step in 1..1_000 {
            let target = step * 100_000;
            assert_eq!(detector.observe(LogProgress { reached: target - step * 50, target }), None);
        }
    }

    #[test]
    fn a_write_burst_a_shrinking_lag_and_a_small_lag_raise_no_warning() {
        let mut member = Follower::behind_by(0);
        for _ in 0..10 {
            let burst = [member.run(4, 5_000, 1_000), member.run(20, 10, 1_000)].concat();
            assert!(burst.iter().all(Option::is_none));
        }
        assert!(Follower::behind_by(1_000_000).run(60, 1_000, 1_100).iter().all(Option::is_none));
        assert!(Follower::behind_by(0).run(15, 1, 0).iter().all(Option::is_none));
    }

    const RULE: SlowdownRule = SlowdownRule { floor: 0.05, factor: 4.0, idle_steps_max: steps(60) };

    /// Feeds latencies in milliseconds, by step, and returns the result of each step.
    fn feed(detector: &mut SlowdownDetector, minutes: usize, ms: impl Fn(usize) -> f64) -> Vec<Option<Slowdown>> {
        (0..steps(minutes)).map(|step| detector.observe(&RULE, Some(ms(step) / 1e3))).collect()
    }

    fn usually(ms: f64) -> SlowdownDetector {
        let mut detector = SlowdownDetector::default();
        feed(&mut detector, 15, |_| ms);
        detector
    }

    fn is_quiet(results: &[Option<Slowdown>]) -> bool {
        results.iter().all(Option::is_none)
    }

    #[test]
    fn a_sustained_slowdown_is_reported_within_five_minutes_and_ends_with_the_fault() {
        let mut detector = usually(2.0);
        let during = feed(&mut detector, 5, |_| 120.0);
        assert!(is_quiet(&during[..steps(3)]));
        let slowdown = during.last().unwrap().unwrap();
        assert_eq!((slowdown.recent, (slowdown.baseline * 1e3).round()), (0.12, 2.0));
        assert_eq!((slowdown.seconds_until(0.5), slowdown.seconds_until(0.1)), (None, Some(0.0)));
        assert_eq!(feed(&mut detector, 3, |_| 2.0).last(), Some(&None));
    }

    #[test]
    fn a_busy_machine_a_burst_and_a_disk_that_was_always_slow_are_no_slowdown() {
        assert!(is_quiet(&feed(&mut usually(0.5), 600, |_| 45.0)), "below the floor");
        assert!(is_quiet(&feed(&mut usually(80.0), 600, |step| 80.0 + (step % 7) as f64 * 30.0)), "below the factor");
        assert!(is_quiet(&feed(&mut usually(2.0), 600, |step| if step % 3 == 0 { 900.0 } else { 2.0 })), "stalls");
        let bursts = |step| if step % steps(10) < steps(3) { 400.0 } else { 2.0 };
        assert!(is_quiet(&feed(&mut usually(2.0), 600, bursts)));
    }

    #[test]
    fn no_slowdown_is_reported_before_a_baseline_is_learned() {
        let mut detector = SlowdownDetector::default();
        assert!(is_quiet(&feed(&mut detector, 14, |step| if step < steps(6) { 1.0 } else { 500.0 })));
    }

    #[test]
    fn a_slowdown_stays_reported_while_latency_fluctuates_around_the_threshold() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 55.0);
        let wavering = feed(&mut detector, 120, |step| if (step / steps(10)).is_multiple_of(2) { 40.0 } else { 55.0 });
        assert!(wavering.iter().all(Option::is_some));
    }

    #[test]
    fn high_latency_becomes_the_baseline_only_after_many_hours() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 100.0);
        assert!(feed(&mut detector, 24 * 60, |_| 100.0).iter().all(Option::is_some));
        assert_eq!(feed(&mut detector, 2 * 60, |_| 100.0).last(), Some(&None));
    }

    #[test]
    fn slowly_rising_latency_is_reported_with_the_time_until_it_reaches_a_limit() {
        // One millisecond more each minute, so 500 ms are about 400 minutes away at the end.
        let results = feed(&mut usually(2.0), 98, |step| 2.0 + step as f64 / steps(1) as f64);
        let minutes = results.last().unwrap().unwrap().seconds_until(0.5).unwrap() / 60.0;
        assert!((395.0..=405.0).contains(&minutes), "{minutes}");
    }

    #[test]
    fn a_slowdown_stays_reported_during_a_short_gap_in_samples_and_clears_after_a_long_gap() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 100.0);
        assert!((0..RULE.idle_steps_max).all(|_| detector.observe(&RULE, None).is_some()));
        assert_eq!(detector.observe(&RULE, None), None);
    }
}
