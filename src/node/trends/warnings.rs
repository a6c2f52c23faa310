//! Runs the detectors on each observation, and turns their results into alarms and forecasts.
//!
//! A detector is reset when its member or quota is absent from an observation. Every node tracks quota usage, so that a
//! new leader can continue a warning.

use std::collections::BTreeMap;
use std::time::Duration;

use super::growth::{Growth, GrowthDetector, Usage};
use super::lag::{LagDetector, LogProgress};
use super::slowdown::{Slowdown, SlowdownDetector, SlowdownRule};
use super::steps;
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
}
