//! Durations and sizes: the only parsers for flags, variables, the configuration file, JSON, queries and headers.
//!
//! Units are case-insensitive, except `m` and `M` alone, which can mean minutes, months or megabytes. Where such a
//! value has always been accepted, it keeps its meaning and [`Quantity::ambiguity`] gives a warning. Elsewhere it is
//! refused.

use std::time::Duration;

use super::InvalidValue;

/// What a setting measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantity {
    Duration,
    Size,
    /// A size per second.
    Rate,
    /// A duration or a size, as in `--history`.
    Retention,
}

impl Quantity {
    /// The quantity of a key in the configuration file or in the definition of a backup target.
    pub(crate) fn of_setting(key: &str) -> Option<Self> {
        match key {
            "rtt" | "remove_silent_after" | "write_time_target" | "slow_request_threshold" => Some(Self::Duration),
            "verify_interval" | "scrub_interval" | "etcd_progress_interval" | "etcd_token_ttl" => Some(Self::Duration),
            "flush_interval" | "merge_interval" | "window" | "object_lock" | "bootstrap_delay" => Some(Self::Duration),
            "catchup_limit" | "scrub_limit" | "bandwidth" => Some(Self::Rate),
            "history" => Some(Self::Retention),
            "memory" => Some(Self::Size),
            _ => (key.ends_with("_bytes") || key.ends_with("_bytes_max")).then_some(Self::Size),
        }
    }

    /// A warning for an ambiguous value, which says how the value is parsed and how to write it unambiguously.
    pub(crate) fn ambiguity(self, text: &str) -> Option<String> {
        let number = text.trim_end_matches("/s").trim_end_matches(char::is_alphabetic).trim();
        match self {
            Self::Duration | Self::Retention if has_unit(text, "M") => Some(format!(
                "'{text}' is read as {}, because 'M' means months; write 'months', or 'min' for minutes",
                humantime::format_duration(parse_duration(text).ok()?)
            )),
            Self::Retention if has_unit(text, "m") && parse_size(text).is_ok() => Some(format!(
                "'{text}' is read as {number} minutes, not as a size; write {number}min, or {number}MB for megabytes"
            )),
            Self::Size if has_unit(text, "m") && parse_size(text).is_ok() => Some(format!(
                "'{text}' is read as a size of {number} MB, not as minutes; write {number}MB or {number}MiB"
            )),
            Self::Rate if ["Kb", "Mb", "Gb"].iter().any(|unit| has_unit(text, unit)) => {
                Some(format!("'{text}' is read as bytes per second, not bits; write '{}'", text.replace('b', "B")))
            }
            _ => None,
        }
    }
}

fn has_unit(text: &str, unit: &str) -> bool {
    text.split(|character: char| !character.is_alphabetic()).any(|word| word == unit)
}

fn in_months(text: &str) -> InvalidValue {
    InvalidValue::new(format!("'{text}' is in months; minutes are 'm', as in 10m"))
}

/// Parses a duration such as `80ms`, `1m30s` or `7D`. `M` means months.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    match (humantime::parse_duration(text), humantime::parse_duration(&text.to_ascii_lowercase())) {
        (Ok(duration), _) => Ok(duration),
        // In 1H30M, the M is more likely minutes.
        (Err(_), Ok(_)) if has_unit(text, "M") => Err(in_months(text)),
        (Err(_), Ok(duration)) => Ok(duration),
        (Err(_), Err(_)) => {
            Err(InvalidValue::new(format!("'{text}' is not a duration; it must be like 80ms, 2s or 1m30s")))
        }
    }
}

/// As [`parse_duration`], but refuses `M`.
pub(crate) fn parse_unambiguous_duration(text: &str) -> Result<Duration, InvalidValue> {
    let duration = parse_duration(text)?;
    if has_unit(text, "M") { Err(in_months(text)) } else { Ok(duration) }
}

/// Parses a size in bytes: a plain number, or one with a unit such as `MiB` or `Mi` (2^20), `MB` or `M` (10^6).
pub(crate) fn parse_size(text: &str) -> Result<u64, InvalidValue> {
    let size = text.trim().parse::<bytesize::ByteSize>().map(|size| size.as_u64());
    size.map_err(|_| InvalidValue::new(format!("'{text}' is not a size; it must be like 65536, 64KiB or 256MiB")))
}

/// As [`parse_size`], but refuses `m`.
pub(crate) fn parse_unambiguous_size(text: &str) -> Result<u64, InvalidValue> {
    let size = parse_size(text)?;
    if has_unit(text, "m") {
        return Err(InvalidValue::new(format!("'{text}' looks like minutes, but a size is expected; write MB or MiB")));
    }
    Ok(size)
}

/// Formats a size with a binary unit.
pub(crate) fn format_size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_case_insensitive() {
        for (text, seconds) in [("7D", 7 * 86_400), ("24H", 86_400), ("1H 30Min", 5_400), ("2000MS", 2), ("5m", 300)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
            assert_eq!(parse_unambiguous_duration(text), parse_duration(text));
            assert_eq!(Quantity::Duration.ambiguity(text), None);
        }
        for (text, bytes) in [("10G", 10_000_000_000), ("10Gi", 10 << 30), ("64 mib ", 64 << 20), ("5M", 5_000_000)] {
            assert_eq!(parse_unambiguous_size(text), Ok(bytes), "{text}");
            assert_eq!(Quantity::Size.ambiguity(text), None);
        }
    }

    #[test]
    fn an_ambiguous_value_keeps_its_meaning_and_gets_a_warning() {
        assert_eq!(parse_duration("5M"), Ok(Duration::from_secs(5 * 2_630_016)));
        assert_eq!(parse_size("30m"), Ok(30_000_000));
        for (quantity, text, warning) in [
            (Quantity::Duration, "5M", "'5M' is read as 5months"),
            (Quantity::Size, "30m", "'30m' is read as a size of 30 MB"),
            (Quantity::Retention, "30m", "'30m' is read as 30 minutes"),
            (Quantity::Rate, "100Mb/s", "not bits; write '100MB/s'"),
        ] {
            assert!(quantity.ambiguity(text).unwrap().contains(warning), "{text}");
        }
        for clear in ["1h30m", "30min", "30MB", "5months"] {
            assert_eq!(Quantity::Retention.ambiguity(clear), None, "{clear}");
        }
    }

    #[test]
    fn an_ambiguous_m_unit_is_rejected_unless_earlier_releases_accepted_it() {
        assert!(parse_duration("1H30M").unwrap_err().to_string().contains("is in months"));
        assert!(parse_unambiguous_duration("5M").unwrap_err().to_string().starts_with("'5M' is in months"));
        assert!(parse_unambiguous_size("30m").unwrap_err().to_string().contains("looks like minutes"));
    }
}
