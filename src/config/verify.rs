//! The settings of replica verification, with their defaults and bounds.

use std::str::FromStr;
use std::time::Duration;

use super::error::{ConfigError, invalid};
use super::settings::NodeSettings;
use super::values::{InvalidValue, Rate, Size, Span};
use crate::node::VerifyConfig;

/// The shortest and the longest interval.
const INTERVAL_MIN: Span = Span(Duration::from_millis(100));
const INTERVAL_MAX: Span = Span(Duration::from_hours(30 * 24));

/// The lowest scrub rate limit. At this rate, a scrub's largest step takes about four minutes.
const SCRUB_LIMIT_MIN: Rate = Rate(Size(64 * 1024));

/// A duration, or `off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interval(pub Option<Span>);

impl FromStr for Interval {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if text.trim().eq_ignore_ascii_case("off") { Ok(Self(None)) } else { text.parse().map(|span| Self(Some(span))) }
    }
}

fn interval(flag: &str, given: Option<Interval>, default: Option<Duration>) -> Result<Option<Duration>, ConfigError> {
    match given {
        None => Ok(default),
        Some(Interval(Some(span))) if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&span) => {
            invalid(format!("--{flag} is {span}; it must be {INTERVAL_MIN} to {INTERVAL_MAX}, or 'off'"))
        }
        Some(Interval(span)) => Ok(span.map(|span| span.0)),
    }
}

pub(super) fn resolve(settings: &NodeSettings) -> Result<VerifyConfig, ConfigError> {
    let default = VerifyConfig::default();
    if let Some(limit) = settings.scrub_limit.filter(|limit| *limit < SCRUB_LIMIT_MIN) {
        return invalid(format!(
            "--scrub-limit is {limit}; it must be at least {SCRUB_LIMIT_MIN}; to have no scrubs, use --scrub-interval off"
        ));
    }
    Ok(VerifyConfig {
        compare_interval: interval("verify-interval", settings.verify_interval, default.compare_interval)?,
        scrub_interval: interval("scrub-interval", settings.scrub_interval, default.scrub_interval)?,
        scrub_bytes_per_second: settings.scrub_limit.map_or(default.scrub_bytes_per_second, |limit| limit.0.0),
        repairs: settings.verify_repair.unwrap_or(default.repairs),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn resolved(toml: &str) -> Result<VerifyConfig, String> {
        let settings = NodeSettings::from_toml(toml, Path::new("test.toml")).map_err(|error| error.to_string())?;
        resolve(&settings).map_err(|error| error.to_string())
    }

    #[test]
    fn verification_is_on_by_default_and_each_part_can_be_turned_off() {
        assert_eq!(resolved(""), Ok(VerifyConfig::default()));
        let config = resolved("verify_interval = 'off'\nscrub_interval = '1h'\nverify_repair = false").unwrap();
        assert_eq!((config.compare_interval, config.scrub_interval), (None, Some(Duration::from_hours(1))));
        assert!(!config.repairs);
    }

    #[test]
    fn the_error_for_an_out_of_range_setting_names_its_flag_and_how_to_disable_the_check() {
        let error = resolved("scrub_interval = '0s'").unwrap_err();
        assert!(error.contains("--scrub-interval is 0s") && error.contains("'off'"), "{error}");
        assert!(resolved("scrub_limit = '1KiB/s'").unwrap_err().contains("--scrub-limit is"));
    }
}
