//! Cron schedules, in UTC.
//!
//! Every [`Schedule`] recurs. A pattern that never matches, such as 30 February, is rejected when it is parsed.
//!
//! Schedules are stored and replicated as text. So the accepted patterns and their times are exactly those of croner 4,
//! which members of 0.4.0 use. `translate` gives the equivalent pattern for croner 5; the text is never rewritten.

use std::fmt;
use std::str::FromStr;

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};

use crate::types::WallTime;
use crate::types::units::{from_utc, to_utc};

/// The time from which a new pattern is searched for a match: the epoch.
const SEARCH_START: WallTime = WallTime::ZERO;

const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
const MONTHS: [&str; 12] = ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];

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
    pub(crate) fn next_after(&self, after: WallTime) -> Option<WallTime> {
        from_utc(self.cron.find_next_occurrence(&to_utc(after), false).ok()?)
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
        let cron = translate(text, by_star)
            .and_then(|pattern| parser.parse(&pattern).map_err(|error| error.to_string()))
            .map_err(|why| InvalidSchedule::Malformed { text: text.to_owned(), why })?;
        let schedule = Self { text: text.to_owned(), cron };
        match schedule.next_after(SEARCH_START) {
            Some(_) => Ok(schedule),
            None => Err(InvalidSchedule::Never(text.to_owned())),
        }
    }
}

/// The pattern with which croner 5 fires at the times at which croner 4 fires with `text`. It is an error, here or in
/// croner 5, if croner 4 rejects the text or never fires.
fn translate(text: &str, both_days: bool) -> Result<String, String> {
    let mut pattern = text.trim().to_uppercase();
    if pattern.starts_with('@') {
        return if pattern == "@MIDNIGHT" { Err("write @daily".to_owned()) } else { Ok(pattern) };
    }
    // A name is a number wherever it appears. So `SUN-SUN` is `0-7`, which is every day.
    pattern = pattern.replace("-SUN", "-7");
    for (name, number) in WEEKDAYS.into_iter().zip(0u8..).chain(MONTHS.into_iter().zip(1..)) {
        pattern = pattern.replace(name, &number.to_string());
    }
    let [minute, hour, day, month, weekday] = pattern.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err("it does not have five fields".to_owned());
    };
    let (plus, weekday) = weekday.strip_prefix('+').map_or(("", weekday), |weekday| ("+", weekday));
    let list = |field| entries(field, "").map(|entries| entries.join(","));
    let mut day = translate_days(&day.replace('?', "*"))?;
    let mut weekday = translate_weekdays(&weekday.replace('?', "*"))?;
    // A day field without entries matches no day. If either field may match, the other one decides alone.
    if !both_days && plus.is_empty() {
        match (day.as_str(), weekday.as_str()) {
            ("" | "*", "" | "*") => {}
            ("", _) => day.push('*'),
            (_, "") => weekday.push('*'),
            _ => {}
        }
    }
    let fields = [list(minute)?, list(hour)?, day, list(month)?, format!("{plus}{weekday}")];
    if fields.iter().any(String::is_empty) { Err("a field has no value".to_owned()) } else { Ok(fields.join(" ")) }
}

/// The entries of a field that may also have the characters in `modifiers`. Empty entries are ignored.
fn entries<'a>(field: &'a str, modifiers: &str) -> Result<Vec<&'a str>, String> {
    let is_allowed = |character: char| "0123456789*/,-".contains(character) || modifiers.contains(character);
    if let Some(character) = field.chars().find(|character| !is_allowed(*character)) {
        return Err(format!("'{character}' is not allowed in '{field}'"));
    }
    if field != "*" && field.split(',').any(|entry| entry == "*") {
        return Err(format!("'*' can't be part of the list '{field}'"));
    }
    Ok(field.split(',').filter(|entry| !entry.is_empty()).collect())
}

/// Text after a `W` is ignored, and so is `L` beside `LW`.
fn translate_days(field: &str) -> Result<String, String> {
    let mut days = entries(field, "LW")?;
    for day in days.iter_mut().filter(|day| !day.contains(['/', '-'])) {
        *day = day.split_inclusive('W').next().unwrap_or_default();
    }
    if days.contains(&"LW") {
        days.retain(|day| *day != "L");
    }
    Ok(days.join(","))
}

/// An `L` alone is ignored, and so is text between a weekday and a final `L`.
fn translate_weekdays(field: &str) -> Result<String, String> {
    let translate = |entry: &str| match (entry.split_once('#'), entry.split_once('L')) {
        _ if !entry.ends_with('L') => Ok(entry.to_owned()),
        // Dropping a `/` or `-` would turn an invalid step or range into a valid weekday.
        (Some((days, rest)), _)
            if days.contains('/') || !rest.contains('/') && (days.contains('-') || !rest.contains('-')) =>
        {
            Ok(format!("{days}#L"))
        }
        (None, Some((day, _))) if !entry.contains(['/', '-']) => Ok(format!("{day}#L")),
        _ => Err(format!("'{entry}' is not a last weekday, such as 5L or 1-5#L")),
    };
    let weekdays = entries(field, "#L")?.into_iter().filter(|entry| *entry != "L");
    Ok(weekdays.map(translate).collect::<Result<Vec<_>, _>>()?.join(","))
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
    use crate::types::units::{parse_time, rfc3339};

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
    fn a_stored_schedule_keeps_its_text_and_fires_at_the_times_of_0_4_0() {
        // The first times after the start of 2027, which is a Friday. 31 January and 28 February are Sundays.
        for (text, expected) in [
            ("0 3, * * *", "01-01T03:00 01-02T03:00 01-03T03:00"),
            ("@weekly", "01-03T00:00 01-10T00:00 01-17T00:00"),
            (" @Monthly ", "02-01T00:00 03-01T00:00 04-01T00:00"),
            ("0 0 ? * sat-sun", "01-02T00:00 01-03T00:00 01-09T00:00"),
            ("0 0 * * SUN-SUN", "01-02T00:00 01-03T00:00 01-04T00:00"),
            ("0 0 * * SUN6", "01-02T00:00 01-09T00:00 01-16T00:00"),
            ("0 0 * * jan", "01-04T00:00 01-11T00:00 01-18T00:00"),
            ("0 0 * * */FRI", "01-03T00:00 01-08T00:00 01-10T00:00"),
            ("0 0 * * 5#TUE", "01-08T00:00 02-12T00:00 03-12T00:00"),
            ("mon feb * * *", "01-01T02:01 01-02T02:01 01-03T02:01"),
            ("0 0 * JANFEB *", "12-01T00:00 12-02T00:00 12-03T00:00"),
            ("0 0 * * FRIL", "01-29T00:00 02-26T00:00 03-26T00:00"),
            ("0 0 * * 5LL", "01-29T00:00 02-26T00:00 03-26T00:00"),
            ("0 0 * * 5#2L", "01-29T00:00 02-26T00:00 03-26T00:00"),
            ("0 0 * * 5-6#2L", "01-29T00:00 01-30T00:00 02-26T00:00"),
            ("0 0 * * 7L", "01-31T00:00 02-28T00:00 03-28T00:00"),
            ("0 0 * * 1,L", "01-04T00:00 01-11T00:00 01-18T00:00"),
            ("0 0 1 * L", "02-01T00:00 03-01T00:00 04-01T00:00"),
            ("0 0 1 * ,", "02-01T00:00 03-01T00:00 04-01T00:00"),
            ("0 0 , * 1", "01-04T00:00 01-11T00:00 01-18T00:00"),
            ("0 0 1 * +,MON", "02-01T00:00 03-01T00:00 11-01T00:00"),
            ("0 0 2W5 * *", "02-02T00:00 03-02T00:00 04-02T00:00"),
            ("0 0 L * *", "01-31T00:00 02-28T00:00 03-31T00:00"),
            ("0 0 L,LW * *", "01-29T00:00 02-26T00:00 03-31T00:00"),
            ("0 0 LW5,L * *", "01-29T00:00 02-26T00:00 03-31T00:00"),
        ] {
            let schedule: Schedule = text.parse().unwrap_or_else(|error| panic!("{error}"));
            let mut after = parse_time("2027-01-01T00:00:00Z").unwrap();
            for time in expected.split(' ') {
                after = schedule.next_after(after).unwrap();
                assert_eq!(rfc3339(after), format!("2027-{time}:00.000Z"), "{text}");
            }
            assert_eq!(schedule.to_string(), text);
        }
    }

    #[test]
    fn a_schedule_that_a_member_of_0_4_0_rejects_is_rejected() {
        let only_in_croner_5 = ["@midnight", "*,5 * * * *", "0 0 ?,1 * 1", "0 0 * * 5-6L", "0 0 * * 1-5/2L"];
        let malformed =
            ["*, * * * *", "0 0 15WX * *", "0 0 15W-3 * *", "0 0 1 * ,+1", "0 0 * * 5#-L", "0 0 * * 1-5#/L"];
        let never = [", * * * *", "0 0 * * L", "0 0 ? * L", "0 0 , * ?", "0 0 , * ,", "0 0 */2 * L", "0 0 1 * +"];
        for text in [&only_in_croner_5[..], &malformed[..], &never[..]].concat() {
            assert!(text.parse::<Schedule>().is_err(), "{text}");
        }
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
