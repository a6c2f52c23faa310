//! The standard process metrics, read from `/proc` at each scrape.
//!
//! Names and meanings follow <https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics>. A value
//! that the system does not provide is omitted, never reported as zero.

use std::fmt;
use std::fs;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

/// Linux reports the times in `/proc/<pid>/stat` in hundredths of a second on every architecture (`USER_HZ`, proc(5)).
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads `/proc/self` at each scrape.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stat = read("/proc/self/stat").as_deref().and_then(Stat::parse);
        if let Some(stat) = &stat {
            let cpu = ConstCounter::new(stat.cpu_seconds);
            let help = "CPU time of the process, user and system.";
            cpu.encode(encoder.encode_descriptor("process_cpu", help, Some(&Unit::Seconds), cpu.metric_type())?)?;
        }
        let boot = read("/proc/stat").and_then(|text| line_value(&text, "btime "));
        let start = stat.zip(boot).map(|(stat, boot)| boot + stat.start_seconds_after_boot);
        let status = read("/proc/self/status");
        let status = |name| status.as_deref().and_then(|text| line_value(text, name)).map(|kib| kib * 1024.0);
        let limits = read("/proc/self/limits").and_then(|text| line_value(&text, "Max open files"));
        let count = |value: usize| value as f64;
        for (name, unit, help, value) in [
            ("process_start_time", Some(Unit::Seconds), "When the process started, since the Unix epoch.", start),
            ("process_resident_memory", Some(Unit::Bytes), "Resident memory of the process.", status("VmRSS:")),
            ("process_virtual_memory", Some(Unit::Bytes), "Virtual memory of the process.", status("VmSize:")),
            ("process_open_fds", None, "Open file descriptors.", open_descriptors().map(count)),
            ("process_max_fds", None, "Maximum number of open file descriptors.", limits),
        ] {
            if let Some(value) = value {
                let gauge = ConstGauge::new(value);
                gauge.encode(encoder.encode_descriptor(name, help, unit.as_ref(), gauge.metric_type())?)?;
            }
        }
        Ok(())
    }
}

/// The fields used from `/proc/self/stat`.
#[derive(Debug, PartialEq)]
struct Stat {
    cpu_seconds: f64,
    start_seconds_after_boot: f64,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        // The second field is the program's name in parentheses and may hold anything, parentheses too.
        let mut fields = text[text.rfind(')')? + 1..].split_ascii_whitespace();
        // Field 3 follows the name; utime is 14, stime 15, starttime 22 (proc(5)).
        let user: f64 = fields.nth(14 - 3)?.parse().ok()?;
        let system: f64 = fields.next()?.parse().ok()?;
        let start: f64 = fields.nth(22 - 16)?.parse().ok()?;
        let seconds = |ticks: f64| ticks / TICKS_PER_SECOND;
        Some(Self { cpu_seconds: seconds(user + system), start_seconds_after_boot: seconds(start) })
    }
}

fn read(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// The number after a name at the start of a line.
fn line_value(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace().next()?.parse().ok()
}

/// The number of open file descriptors, without the one that is opened to list them.
fn open_descriptors() -> Option<usize> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_times_are_parsed_whatever_the_program_name() {
        let rest = "S 1 1 1 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 4 0 1234 1000000 500 18446744073709551615";
        for name in ["quorate", "a b", "x) (y", ")"] {
            let stat = Stat::parse(&format!("42 ({name}) {rest}"));
            assert_eq!(stat, Some(Stat { cpu_seconds: 3.0, start_seconds_after_boot: 12.34 }), "{name}");
        }
        assert_eq!(Stat::parse("42 (quorate) S 1"), None);
        assert_eq!(Stat::parse(""), None);
    }

    #[test]
    fn a_non_numeric_limit_is_omitted() {
        let limits = "Max open files            1024                 4096                 files\n";
        assert_eq!(line_value(limits, "Max open files"), Some(1024.0));
        assert_eq!(line_value(&limits.replace("1024", "unlimited"), "Max open files"), None);
    }
}
