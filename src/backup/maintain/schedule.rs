//! Cron schedules, in UTC.
//!
//! Every [`Schedule`] recurs. A pattern that never matches, such as 30 February, is rejected when it is parsed.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};

use crate::types::WallTime;

/// The time from which a new pattern is searched for a match: the epoch.
const SEARCH_START: WallTime = WallTime::ZERO;

/// A pattern of five fields: minute, hour, day of the month, month, day of the week.
#[derive(Clone)]
pub struct Schedule {
    text: String,
    cron: Cron,
}

/// Why a pattern is not a valid schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSchedule {
    /// The text is not a cron pattern.
    #[error(
        "'{text}' is not a valid schedule ({why}); use five cron fields, such as \"0 3 * * *\" for three o'clock \
         each night, in UTC"
    )]
    Malformed {
        /// The rejected text.
        text: String,
        /// What is wrong with it.
        why: String,
    },
    /// No date matches the pattern.
    #[error("the schedule '{0}' never runs: no date matches it; use a schedule such as \"0 3 * * *\"")]
    Never(String),
}

impl Schedule {
    /// The first scheduled time after `after`. `None` only at the end of the supported calendar.
    #[must_use]
    pub fn next_after(&self, after: WallTime) -> Option<WallTime> {
        let from = DateTime::<Utc>::from_timestamp_millis(i64::try_from(after.get()).ok()?)?;
        let next = self.cron.find_next_occurrence(&from, false).ok()?;
        u64::try_from(next.timestamp_millis()).ok().map(WallTime::new)
    }
}

impl FromStr for Schedule {
    type Err = InvalidSchedule;

    fn from_str(text: &str) -> Result<Self, InvalidSchedule> {
        // As in cron: a date must match both day fields if one of them starts with a star, and either field otherwise.
        let by_star =
            [2, 4].iter().any(|field| text.split_whitespace().nth(*field).is_some_and(|it| it.starts_with('*')));
        let parser =
            CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).dom_and_dow(by_star).build();
        let cron = parser
            .parse(text)
            .map_err(|error| InvalidSchedule::Malformed { text: text.to_owned(), why: error.to_string() })?;
        let schedule = Self { text: text.to_owned(), cron };
        match schedule.next_after(SEARCH_START) {
            Some(_) => Ok(schedule),
            None => Err(InvalidSchedule::Never(text.to_owned())),
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Schedule({})", self.text)
    }
}

impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Schedule {}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn next(text: &str, after: u64) -> u64 {
        text.parse::<Schedule>().unwrap().next_after(WallTime::new(after)).unwrap().get()
    }

    #[test]
    fn a_pattern_matches_its_times_in_utc() {
        assert_eq!(next("0 3 * * *", 0), 3 * HOUR);
        assert_eq!(next("0 3 * * *", 3 * HOUR), 27 * HOUR, "strictly after");
        assert_eq!(next("*/5 * * * *", 1), HOUR / 12);
        // The epoch was a Thursday.
        assert_eq!(next("0 0 * * 0", 0), 72 * HOUR);
    }

    #[test]
    fn an_empty_entry_of_a_list_is_ignored() {
        assert_eq!(next("0, ,3,,5, * * *", 3 * HOUR), 5 * HOUR);
        assert!("0 , 3 * * *".parse::<Schedule>().is_err(), "a field of commas still counts");
    }

    /// A stored target whose schedule does not parse archives nothing.
    #[test]
    fn irregular_patterns_that_releases_accept_keep_their_meaning() {
        // The epoch was a Thursday.
        assert_eq!(next("0 0 * * SUN6", 0), 48 * HOUR);
        assert_eq!(next("0 0 * * 5LL", 0), next("0 0 * * 5L", 0));
    }

    #[test]
    fn a_date_must_match_both_day_fields_if_one_has_a_star_and_either_otherwise() {
        // The epoch was a Thursday, the 1st.
        const DAY: u64 = 24 * HOUR;
        assert_eq!(next("0 0 */2 * 1", 0), 4 * DAY, "the first Monday is the 5th, which is odd");
        assert_eq!(next("0 0 */2 * 1", 4 * DAY), 18 * DAY, "the 12th is even");
        assert_eq!(next("0 0 3 * */2", 2 * DAY), 33 * DAY, "the next 3rd on an even day of the week is in February");
        assert_eq!(next("0 0 3 * 0", 0), 2 * DAY);
        assert_eq!(next("0 0 3 * 0", 2 * DAY), 3 * DAY, "the 3rd or a Sunday");
    }

    #[test]
    fn malformed_and_never_matching_patterns_are_rejected() {
        assert_eq!("0 3 30 2 *".parse::<Schedule>(), Err(InvalidSchedule::Never("0 3 30 2 *".into())));
        for bad in ["", "daily", "0 3 * *", "61 * * * *", "0 25 * * *", "0 0 3 * * *", "* * * * * *"] {
            let error = bad.parse::<Schedule>().unwrap_err();
            assert!(
                error.to_string().contains("five cron fields") || error.to_string().contains("never"),
                "{bad}: {error}"
            );
        }
    }
}
