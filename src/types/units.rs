//! Durations, times and sizes: the only parsers and printers for flags, variables, the configuration file, JSON,
//! queries and headers.
//!
//! Units are case-insensitive, except `m` and `M` alone, which can mean minutes, months or megabytes. Where such a
//! value has always been accepted, it keeps its meaning and [`Quantity::ambiguity`] gives a warning. Elsewhere it is
//! refused.

use std::time::Duration;

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::fmt::temporal::Pieces;

use super::{InvalidValue, WallTime};

const SECOND_NS: u64 = 1_000_000_000;
const HOUR_NS: u64 = 3_600 * SECOND_NS;
const WEEK_NS: u64 = 7 * 24 * HOUR_NS;

/// The units of a duration, in nanoseconds. The first name of each is printed. A year has 365.25 days, a month 30.44.
const UNITS: [(u64, &[&str]); 10] = [
    (31_557_600 * SECOND_NS, &["year", "years", "y", "yr", "yrs"]),
    (2_630_016 * SECOND_NS, &["month", "months", "M"]),
    (WEEK_NS, &["week", "weeks", "w", "wk", "wks"]),
    (24 * HOUR_NS, &["day", "days", "d"]),
    (HOUR_NS, &["h", "hr", "hrs", "hour", "hours"]),
    (60 * SECOND_NS, &["m", "min", "mins", "minute", "minutes"]),
    (SECOND_NS, &["s", "sec", "secs", "second", "seconds"]),
    (1_000_000, &["ms", "msec", "millis"]),
    (1_000, &["us", "µs", "usec"]),
    (1, &["ns", "nsec", "nanos"]),
];

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// The last millisecond of the year 9999, which is the latest time that RFC 3339 can express.
pub(crate) const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// What a setting measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantity {
    Duration,
    Size,
    /// A size per second.
    Rate,
    /// A duration or a size, as in `--history`.
    Retention,
    /// A time, or a duration before now.
    Time,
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
            Self::Duration | Self::Retention | Self::Time if has_unit(text, "M") => Some(format!(
                "'{text}' is read as {}, because 'M' means months; write 'months', or 'min' for minutes",
                format_duration(parse_duration(text).ok()?)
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
    if let Some(duration) = parse_case_sensitive_duration(text) {
        return Ok(duration);
    }
    match parse_case_sensitive_duration(&text.to_ascii_lowercase()) {
        // In 1H30M, the M is more likely minutes.
        Some(_) if has_unit(text, "M") => Err(in_months(text)),
        Some(duration) => Ok(duration),
        None => Err(InvalidValue::new(format!("'{text}' is not a duration; it must be like 80ms, 2s or 1m30s"))),
    }
}

/// Parses a sum of numbers with [`UNITS`], in any order, or `0`.
///
/// Backup targets are replicated as text, so every member must accept the same durations. jiff's parser would refuse
/// stored ones, such as `1.5d`, `6M` and `30m 1h`, and accept ones that 0.4.0 refuses, such as `1mo` and `1:30:00`.
pub(crate) fn parse_case_sensitive_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    if rest.is_empty() || text == "0" {
        return (text == "0").then_some(Duration::ZERO);
    }
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
        let (name, tail) = tail.split_at(tail.find(|character: char| !character.is_alphabetic()).unwrap_or(tail.len()));
        let (unit_ns, _) = UNITS.iter().find(|(_, names)| names.contains(&name))?;
        sum = sum.checked_add(multiply(number, *unit_ns)?)?;
        rest = tail;
    }
    Some(sum)
}

/// A decimal number of units. A fraction must give whole nanoseconds, and whole seconds for hours and longer units.
fn multiply(number: &str, unit_ns: u64) -> Option<Duration> {
    let times = |count: u64, divisor: u64, in_seconds: bool| {
        let product = count.checked_mul(if in_seconds { unit_ns / SECOND_NS } else { unit_ns })?;
        let duration = if in_seconds { Duration::from_secs } else { Duration::from_nanos };
        product.is_multiple_of(divisor).then(|| duration(product / divisor))
    };
    let (whole, fraction) = number.split_once('.').map_or((number, None), |(whole, fraction)| (whole, Some(fraction)));
    let whole = times(digits(whole)?.0, 1, unit_ns >= SECOND_NS)?;
    let Some(fraction) = fraction else { return Some(whole) };
    let (numerator, places) = digits(fraction).filter(|_| unit_ns > 1)?;
    whole.checked_add(times(numerator, 10u64.checked_pow(places)?, unit_ns >= HOUR_NS)?)
}

/// The value and the count of one or more digits. Spaces are ignored, as in `1 500 ms`.
fn digits(text: &str) -> Option<(u64, u32)> {
    let mut value = 0u64;
    let mut count = 0;
    for character in text.chars().filter(|character| !character.is_whitespace()) {
        value = value.checked_mul(10)?.checked_add(character.to_digit(10)?.into())?;
        count += 1;
    }
    (count > 0).then_some((value, count))
}

/// As [`parse_duration`], but refuses `M`.
pub(crate) fn parse_unambiguous_duration(text: &str) -> Result<Duration, InvalidValue> {
    let duration = parse_duration(text)?;
    if has_unit(text, "M") { Err(in_months(text)) } else { Ok(duration) }
}

/// Formats a duration exactly, such as `7days` or `1m 30s`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let mut rest = duration.as_nanos();
    let mut parts = Vec::new();
    for (unit_ns, names) in UNITS.into_iter().filter(|(unit_ns, _)| *unit_ns != WEEK_NS) {
        let count = rest / u128::from(unit_ns);
        rest %= u128::from(unit_ns);
        if count > 0 {
            parts.push(format!("{count}{}", names[usize::from(count > 1 && unit_ns > HOUR_NS)]));
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

/// Parses a time as logs and databases print it: a date, a time of day, and `Z`, `UTC` or an offset. The digits after
/// the milliseconds are dropped. A time without a zone may be local, so it is an error.
pub(crate) fn parse_time(text: &str) -> Result<WallTime, InvalidValue> {
    let parse = || {
        let text = text.trim();
        let before_utc = text.strip_suffix("UTC").map(str::trim_end);
        let compact = before_utc.unwrap_or(text).replace(" +", "+").replace(" -", "-");
        let pieces = Pieces::parse(&compact).ok()?;
        let offset_seconds = match (pieces.to_numeric_offset().map(|offset| offset.seconds()), before_utc) {
            (Some(seconds), None) => seconds,
            (Some(0) | None, Some(_)) => 0,
            _ => return None,
        };
        let local = pieces.date().to_datetime(pieces.time()?);
        from_utc(local.checked_sub(SignedDuration::from_secs(offset_seconds.into())).ok()?)
    };
    parse().ok_or_else(|| {
        InvalidValue::new(
            "it must be a time since 1970 with Z, UTC or an offset, like 2026-11-20T09:30:00Z or 2026-11-20 10:30:00+01",
        )
    })
}

/// The date and time in UTC. A wrong clock can exceed the year 9999, and gives the end of that year.
pub(crate) fn to_utc(time: WallTime) -> DateTime {
    EPOCH.saturating_add(Duration::from_millis(time.get().min(TIME_MS_MAX)))
}

/// The inverse of [`to_utc`]; `None` before 1970.
pub(crate) fn from_utc(time: DateTime) -> Option<WallTime> {
    let since_epoch = Duration::try_from(time.duration_since(EPOCH)).ok()?;
    u64::try_from(since_epoch.as_millis()).ok().map(WallTime::new)
}

/// Formats a time as RFC 3339 in UTC, with milliseconds. Such strings sort by time.
#[must_use]
pub fn rfc3339(time: WallTime) -> String {
    format!("{:.3}Z", to_utc(time))
}

/// Formats seconds since the epoch as RFC 3339 in UTC.
pub(crate) fn rfc3339_seconds(unix_seconds: u64) -> String {
    format!("{:.0}Z", to_utc(WallTime::new(unix_seconds.saturating_mul(1_000))))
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

    const DAY: u64 = 86_400;

    #[test]
    fn every_unit_of_a_stored_duration_keeps_its_length() {
        for (names, expected) in [
            ("nanos nsec ns", Duration::from_nanos(2)),
            ("usec us µs", Duration::from_micros(2)),
            ("millis msec ms", Duration::from_millis(2)),
            ("seconds second secs sec s", Duration::from_secs(2)),
            ("minutes minute mins min m", Duration::from_secs(120)),
            ("hours hour hrs hr h", Duration::from_secs(7_200)),
            ("days day d", Duration::from_secs(2 * DAY)),
            ("weeks week wks wk w", Duration::from_secs(14 * DAY)),
            ("months month M", Duration::from_secs(5_260_032)),
            ("years year yrs yr y", Duration::from_secs(63_115_200)),
        ] {
            for name in names.split(' ') {
                assert_eq!(parse_duration(&format!("2{name}")), Ok(expected), "{name}");
            }
        }
    }

    #[test]
    fn a_duration_is_a_sum_of_decimal_numbers_in_any_order() {
        for (text, millis) in [
            ("0", 0),
            ("1h30m", 5_400_000),
            (" 30 m\t1 h ", 5_400_000),
            ("1s 1s", 2_000),
            ("1.5d", 36 * 3_600_000),
            ("0.5w 1.05s", 84 * 3_600_000 + 1_050),
            ("0.001m", 60),
            ("1 500 ms", 1_500),
            ("600ms400ms", 1_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(parse_duration("18446744073709551615s"), Ok(Duration::from_secs(u64::MAX)));
    }

    #[test]
    fn a_duration_that_a_member_of_0_4_0_refuses_is_refused() {
        let malformed = ["", " ", "5", "00", "s", "1s5", "1h m", ".5s", "1.s", "1.2.3s", "1,5s", "-1s", "+1s", "1e3s"];
        let foreign = ["1mo", "1msecs", "1:30:00", "PT1H", "1h, 30m", "1h ago"];
        let inexact = ["1.0ns", "0.0001us", "0.001h"];
        let too_long = ["18446744073709551616s", "18446744073709551615s 1s", "20000000000000ms", "600000000000y"];
        for text in [&malformed[..], &foreign[..], &inexact[..], &too_long[..]].concat() {
            assert!(parse_duration(text).unwrap_err().to_string().contains("is not a duration"), "{text}");
        }
        assert_eq!(parse_case_sensitive_duration("30S"), None);
    }

    #[test]
    fn a_duration_reads_back_as_it_prints() {
        for (duration, text) in [
            (Duration::ZERO, "0s"),
            (Duration::from_secs(DAY), "1day"),
            (Duration::from_secs(14 * DAY + 7_200), "14days 2h"),
            (Duration::from_secs(31 * DAY), "1month 13h 26m 24s"),
            (Duration::from_secs(2 * 31_557_600 + 90), "2years 1m 30s"),
            (Duration::new(1, 2_003_004), "1s 2ms 3us 4ns"),
        ] {
            assert_eq!((format_duration(duration).as_str(), parse_duration(text)), (text, Ok(duration)));
        }
        assert_eq!(parse_duration(&format_duration(Duration::MAX)), Ok(Duration::MAX));
    }

    /// 2027-01-08T14:05:09Z.
    const TIME_MS: u64 = 1_799_417_109_000;

    #[test]
    fn a_time_is_read_as_people_paste_it() {
        for (text, millis) in [
            ("2027-01-08 14:05:09.120 UTC", 120),
            ("2027-01-08 14:05:09.120441+00", 120),
            ("2027-01-08T14:05:09+0000", 0),
            ("2027-01-08T15:05:09+01:00", 0),
            ("2027-01-08T14:05:09.999999999Z", 999),
            ("2027-01-08 08:35:09 -0530", 0),
            ("2027-01-08 14:05:09.12 +0000 UTC", 120),
            (" 2027-01-08t14:05:09z\r\n", 0),
        ] {
            assert_eq!(parse_time(text), Ok(WallTime::new(TIME_MS + millis)), "{text}");
            assert_eq!(Quantity::Time.ambiguity(text), None, "{text}");
        }
        for text in [
            "",
            "yesterday",
            "2027-01-08",
            "2027-01-08 UTC",
            "2027-01-08 14:05",
            "2027-01-08 14:05:09",
            "2027-01-08T14:05:09.120",
            "2027-01-08 14:05:09,120",
            "2027-01-08 14:05:09.120 01",
            "2027-01-08 14:05:09 CET",
            "2027-01-08 14:05:09 +0100 UTC",
            "2027-01-08T14:05:09[Europe/Paris]",
            "2027-02-30T14:05:09Z",
            "1969-12-31T23:59:59.9999Z",
            "1970-01-01T00:30:00+01:00",
        ] {
            assert!(parse_time(text).unwrap_err().to_string().contains("with Z, UTC or an offset"), "{text}");
        }
    }

    #[test]
    fn a_time_prints_with_a_fixed_width_up_to_the_year_9999() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (TIME_MS + 120, "2027-01-08T14:05:09.120Z"),
            (TIME_MS_MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            let time = WallTime::new(millis);
            assert_eq!((rfc3339(time).as_str(), parse_time(text)), (text, Ok(time)));
        }
        assert_eq!(rfc3339(WallTime::new(u64::MAX)), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339_seconds(TIME_MS / 1_000), "2027-01-08T14:05:09Z");
        assert_eq!(rfc3339_seconds(u64::MAX), "9999-12-31T23:59:59Z");
    }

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
