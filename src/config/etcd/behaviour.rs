//! Translates etcd's limits, timers and compaction, and selects etcd's behaviour where Quorate's default differs.

use std::time::Duration;

use super::Table;
use super::flags::{Flag, Flags};
use crate::config::values::{ConsoleOrigins, Span};
use crate::config::{ConfigError, ETCD_DURATION_MAX, PROGRESS_INTERVAL_MIN, RTT_MAX};
use crate::service::{EtcdConfig, TIMEOUT_MAX};
use crate::types::limits::{REQUEST_BYTES_CEILING, TXN_OPERATIONS_CEILING};

/// etcd limits connections only by the open file limit, and not per address.
const CONNECTIONS: u64 = 16_384;

// etcd's defaults.
const ELECTION_TIMEOUT_MILLIS: u64 = 1_000;
const TOKEN_TTL: Duration = Duration::from_mins(5);
const PROGRESS_INTERVAL: Duration = Duration::from_mins(10);

/// Returns warnings about values that may not mean what was intended.
pub(super) fn translate(flags: &mut Flags, table: &mut Table) -> Result<Vec<String>, ConfigError> {
    for key in [
        "allow_anonymous",
        "etcd_short_passwords",
        "etcd_shared_leases",
        "etcd_watch_store_revision",
        "etcd_snapshots",
        "etcd_ordering",
        "etcd_member_updates",
        "etcd_member_add",
        "etcd_root_role",
        "etcd_health_checks",
        "etcd_metrics",
        "exit_when_removed",
    ] {
        table.set(key, true);
    }
    table.set("etcd_strict_reconfig_check", flags.take_or("strict-reconfig-check", "true").is_on()?);
    table.set("connections_max", CONNECTIONS);
    table.set("connections_per_ip_max", CONNECTIONS);
    let mut warnings = Vec::new();
    table.set("history", history(flags, &mut warnings)?);
    let level = flags.take("log-level").map(|flag| match flag.value.to_ascii_lowercase().as_str() {
        "dpanic" | "panic" | "fatal" => Flag { value: "error".into(), ..flag },
        "warning" => Flag { value: "warn".into(), ..flag },
        level => Flag { value: level.into(), ..flag },
    });
    table.copy("log_level", level)?;
    let format = flags.take_or("log-format", "json");
    match format.value.as_str() {
        "json" => table.set("log_format", "json"),
        "console" => table.set("log_format", "text"),
        other => return Err(format.error(format!("'{other}' is neither json nor console"))),
    }
    timers(flags, table)?;
    cors(flags, table, &mut warnings);
    let (cost_min, cost_max) = EtcdConfig::BCRYPT_COSTS.into_inner();
    for (name, key, least, most) in [
        ("max-txn-ops", "txn_ops_max", 1, TXN_OPERATIONS_CEILING as u64),
        ("max-request-bytes", "etcd_request_bytes_max", 1, REQUEST_BYTES_CEILING as u64),
        ("quota-backend-bytes", "etcd_quota_bytes", 1, u64::MAX),
        ("bcrypt-cost", "etcd_bcrypt_cost", u64::from(cost_min), u64::from(cost_max)),
    ] {
        let flag = flags.take_or(name, "0");
        let Some(limit) = positive(&flag)?.filter(|limit| *limit >= least) else { continue };
        table.set(key, limit.min(most));
        warnings.extend((limit > most).then(|| format!("{} is {limit}; using the maximum, {most}", flag.source)));
    }
    Ok(warnings)
}

/// Files are not rotated here. So one that relies on etcd's rotation is not written, because it would fill its disk.
pub(super) fn log_outputs(flags: &mut Flags) -> Vec<String> {
    if flags.get("enable-log-rotation").is_some_and(|flag| flag.is_on().unwrap_or(true)) {
        return Vec::new();
    }
    let list = flags.take_or("log-outputs", "").value;
    list.split(',').map(str::trim).filter(|output| !output.is_empty()).map(str::to_owned).collect()
}

/// An origin that is left out is only refused, so the node still starts. With `*`, any web page could write.
fn cors(flags: &mut Flags, table: &mut Table, warnings: &mut Vec<String>) {
    let Some(flag) = flags.take("cors") else { return };
    let mut origins = Vec::new();
    for origin in flag.value.split(',').map(str::trim).filter(|origin| !origin.is_empty()) {
        match origin.parse::<ConsoleOrigins>() {
            Ok(_) => origins.push(origin),
            Err(error) => warnings.push(format!("{}: an origin is ignored: {error}", flag.source)),
        }
    }
    if !origins.is_empty() {
        table.set("etcd_cors_origin", origins.join(","));
    }
}

fn timers(flags: &mut Flags, table: &mut Table) -> Result<(), ConfigError> {
    let mut set = |key: &'static str, duration: Duration| table.set(key, Span(duration).to_string());
    // The election timeout is ten round trips.
    let election = positive(&flags.take_or("election-timeout", "0"))?.unwrap_or(ELECTION_TIMEOUT_MILLIS);
    set("rtt", Duration::from_millis(election.div_ceil(10)).min(RTT_MAX));
    let progress = duration(&flags.take_or("watch-progress-notify-interval", "0"))?.unwrap_or(PROGRESS_INTERVAL);
    set("etcd_progress_interval", progress.clamp(PROGRESS_INTERVAL_MIN, ETCD_DURATION_MAX));
    if let Some(threshold) = duration(&flags.take_or("warning-unary-request-duration", "0"))? {
        set("slow_request_threshold", threshold.min(TIMEOUT_MAX));
    }
    let of_jwt = flags.get("auth-token").and_then(|flag| {
        let ttl = flag.value.split(',').find_map(|option| option.strip_prefix("ttl="))?;
        Some(Flag { value: ttl.to_owned(), source: flag.source.clone() })
    });
    let ttl = match of_jwt {
        Some(flag) => duration(&flag)?,
        None => positive(&flags.take_or("auth-token-ttl", "0"))?.map(Duration::from_secs),
    };
    set("etcd_token_ttl", ttl.unwrap_or(TOKEN_TTL).clamp(Duration::from_secs(1), ETCD_DURATION_MAX));
    Ok(())
}

fn history(flags: &mut Flags, warnings: &mut Vec<String>) -> Result<String, ConfigError> {
    let mode = flags.take_or("auto-compaction-mode", "periodic");
    let retention = flags.take_or("auto-compaction-retention", "0");
    let history = match (mode.value.as_str(), retention.value.parse::<u32>()) {
        (_, Ok(0)) => None,
        ("periodic", Ok(hours)) => Some(format!("{hours}h")),
        ("periodic", Err(_)) => duration(&retention)?.map(|age| format!("{}s", age.as_secs().max(1))),
        // etcd takes the duration's nanoseconds as a number of revisions.
        ("revision", _) if retention.number().is_err() && duration(&retention).is_ok() => {
            warnings
                .push(format!("{} is a duration, but the mode is revision; nothing is compacted", retention.source));
            None
        }
        ("revision", _) => positive(&retention)?.map(|count| count.to_string()),
        (other, _) => return Err(mode.error(format!("'{other}' is neither periodic nor revision"))),
    };
    Ok(history.unwrap_or_else(|| "all".to_owned()))
}

fn positive(flag: &Flag) -> Result<Option<u64>, ConfigError> {
    Ok(u64::try_from(flag.number()?).ok().filter(|number| *number > 0))
}

/// A duration, or `None` for zero.
fn duration(flag: &Flag) -> Result<Option<Duration>, ConfigError> {
    if flag.value == "0" {
        return Ok(None);
    }
    Ok(Some(flag.parse::<Span>(&flag.value)?.0).filter(|duration| !duration.is_zero()))
}
