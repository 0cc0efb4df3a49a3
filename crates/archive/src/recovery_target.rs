//! Parses recovery target times as people type them, and as `date`, journalctl and systemctl print
//! them.
//!
//! Nothing is guessed: zone abbreviations are ambiguous, so only those of UTC and of the local zone
//! are accepted.

use jiff::civil::{Date, Time};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Span, Timestamp, ZonedDateTime};

/// Example times for error messages.
const FORMS: &str = "use a format such as \"2026-12-23 10:15:30\", 2026-12-23T10:15:30Z, @1798020930 or \"10 minutes ago\"";
const ADD_OFFSET: &str = "add the offset from UTC, such as +01:00";

const WEEKDAYS: &str = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday";
const MONTHS: &str =
    "January February March April May June July August September October November December";
/// Abbreviations that are also names in the time zone database, where some of them observe daylight
/// saving time.
const ABBREVIATED_ZONES: [&str; 7] = ["CET", "EET", "EST", "HST", "MET", "MST", "WET"];
/// The longest gap between two leap years.
const LEAP_YEARS_APART_MAX: i16 = 8;

/// Why a text is no recovery target.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text:?} {defect}")]
pub struct InvalidTime {
    text: String,
    defect: TimeDefect,
}

#[derive(Clone, Debug, thiserror::Error)]
enum TimeDefect {
    #[error("is not a valid time: {FORMS}")]
    Malformed,
    #[error("is in the future")]
    Future,
    #[error("names the wrong weekday: {0} is a {weekday}", weekday = .0.strftime("%A"))]
    WrongWeekday(Date),
    #[error(
        "names the zone {0}, which is neither UTC nor the local zone at that time: instead, {ADD_OFFSET}"
    )]
    ForeignZone(String),
    #[error(
        "does not exist or is ambiguous because of a daylight saving time change: {ADD_OFFSET}"
    )]
    ClockChange,
}

/// Reads a time, as of `now`, in whose time zone it is unless it names one. Future times are
/// rejected.
pub fn parse(text: &str, now: &ZonedDateTime) -> Result<Timestamp, InvalidTime> {
    let text = text.trim();
    let invalid = |defect| InvalidTime {
        text: text.to_owned(),
        defect,
    };
    let time = match epoch(text).or_else(|| relative(text, now)) {
        Some(time) => time,
        None => absolute(text, now).map_err(invalid)?,
    };
    if time > now.timestamp() {
        Err(invalid(TimeDefect::Future))
    } else {
        Ok(time)
    }
}

fn epoch(text: &str) -> Option<Timestamp> {
    let number = text.strip_prefix('@')?;
    let (seconds, fraction) = number.split_once(['.', ',']).unwrap_or((number, "0"));
    if !is_number(seconds) || !is_number(fraction) {
        return None;
    }
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok()?;
    Timestamp::new(seconds.parse().ok()?, nanoseconds).ok()
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn relative(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    if text.eq_ignore_ascii_case("now") {
        return Some(now.timestamp());
    }
    // The parser also reads spans without "ago", which are no times.
    if !text.ends_with("ago") {
        return None;
    }
    let span: Span = text.parse().ok()?;
    Some(now.checked_add(span).ok()?.timestamp())
}

fn absolute(text: &str, now: &ZonedDateTime) -> Result<Timestamp, TimeDefect> {
    // systemctl appends the age, rounded.
    let text = match text.split_once(';') {
        Some((time, age)) if age.ends_with(" ago") => time,
        _ => text,
    };
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(time);
    }
    let fields = TimeFields::read(text).ok_or(TimeDefect::Malformed)?;
    let (zone, abbreviation) = match fields.zone {
        None => (now.time_zone().clone(), None),
        Some(name) => match named_zone(name) {
            Some(zone) => (zone, None),
            None if name.bytes().all(|byte| byte.is_ascii_alphabetic()) => {
                (now.time_zone().clone(), Some(name))
            }
            None => return Err(TimeDefect::Malformed),
        },
    };
    let today = now.with_time_zone(zone.clone()).date();
    let (date, time) = fields
        .date(today)
        .zip(fields.time())
        .ok_or(TimeDefect::Malformed)?;
    let weekday = date.weekday().to_monday_one_offset();
    if fields.weekday.is_some_and(|named| named != weekday) {
        return Err(TimeDefect::WrongWeekday(date));
    }
    let civil = date.to_datetime(time);
    let offsets = match zone.to_ambiguous_timestamp(civil).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => Vec::new(),
    };
    let times = offsets.iter().map(|offset| offset.to_timestamp(civil));
    let mut times: Vec<_> = times
        .collect::<Result<_, _>>()
        .map_err(|_| TimeDefect::Malformed)?;
    if let Some(name) = abbreviation {
        times.retain(|time| name.eq_ignore_ascii_case(zone.to_offset_info(*time).abbreviation()));
        if times.is_empty() {
            return Err(TimeDefect::ForeignZone(name.to_owned()));
        }
    }
    match times[..] {
        [time] => Ok(time),
        _ => Err(TimeDefect::ClockChange),
    }
}

/// UTC, an offset, or a name in the time zone database that is not an abbreviation.
fn named_zone(name: &str) -> Option<TimeZone> {
    let is_among = |names: &[&str]| names.iter().any(|it| it.eq_ignore_ascii_case(name));
    if is_among(&["UTC", "GMT", "Z"]) {
        return Some(TimeZone::UTC);
    }
    if name.starts_with(['+', '-']) {
        return DateTimeParser::new().parse_time_zone(name).ok();
    }
    TimeZone::get(name)
        .ok()
        .filter(|_| !is_among(&ABBREVIATED_ZONES))
}

/// The parts of a time. Locales differ in their order, but each is recognisable by its form.
#[derive(Default)]
struct TimeFields<'a> {
    /// 1: Monday.
    weekday: Option<i8>,
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    time: Option<Time>,
    is_pm: Option<bool>,
    zone: Option<&'a str>,
}

impl<'a> TimeFields<'a> {
    /// `None`: a word is not understood, or a part occurs twice.
    fn read(text: &'a str) -> Option<Self> {
        // jiff would ignore a zone in brackets.
        if text.contains('[') {
            return None;
        }
        let mut fields = Self::default();
        let mut follows_date = false;
        for word in text.split_whitespace() {
            let word = word.strip_suffix(',').unwrap_or(word);
            let is_time = std::mem::take(&mut follows_date) || word.contains(':');
            if !word.starts_with(|c: char| c.is_ascii_digit()) {
                fields.read_name(word)?;
            } else if let Some((date, time)) = word.split_once(['T', 't']) {
                fields.read_date(date)?;
                fields.read_time(time)?;
            } else if is_time {
                fields.read_time(word)?;
            } else if word.len() <= 2 {
                set(&mut fields.day, word.parse().ok()?)?;
            } else if word.len() == 4 {
                set(&mut fields.year, word.parse().ok()?)?;
            } else {
                fields.read_date(word)?;
                follows_date = true;
            }
        }
        Some(fields)
    }

    fn read_name(&mut self, word: &'a str) -> Option<()> {
        let lower = word.to_ascii_lowercase();
        let among = |names: &str| {
            let is_meant = |name: &str| lower.len() >= 3 && name.to_lowercase().starts_with(&lower);
            let mut numbered = (1..).zip(names.split(' '));
            numbered.find_map(|(number, name)| is_meant(name).then_some(number))
        };
        match (among(WEEKDAYS), among(MONTHS), lower.as_str()) {
            (Some(weekday), _, _) => set(&mut self.weekday, weekday),
            (_, Some(month), _) => set(&mut self.month, month),
            (_, _, "am" | "pm") => set(&mut self.is_pm, lower == "pm"),
            // A zone follows what it applies to.
            _ if self.time.is_none() && self.day.is_none() => None,
            _ => set(&mut self.zone, word),
        }
    }

    fn read_date(&mut self, word: &str) -> Option<()> {
        let date: Date = word.parse().ok()?;
        set(&mut self.year, date.year())?;
        set(&mut self.month, date.month())?;
        set(&mut self.day, date.day())
    }

    fn read_time(&mut self, word: &'a str) -> Option<()> {
        let (time, zone) = word.split_at(word.find(['+', '-', 'Z', 'z']).unwrap_or(word.len()));
        if !zone.is_empty() {
            set(&mut self.zone, zone)?;
        }
        set(&mut self.time, time.parse().ok()?)
    }

    /// Without a year, the most recent such date.
    fn date(&self, today: Date) -> Option<Date> {
        match (self.year, self.month, self.day) {
            (None, None, None) => self.time.map(|_| today),
            (Some(year), Some(month), Some(day)) => Date::new(year, month, day).ok(),
            (None, Some(month), Some(day)) => (0..=LEAP_YEARS_APART_MAX)
                .filter_map(|back| Date::new(today.year() - back, month, day).ok())
                .find(|date| *date <= today),
            _ => None,
        }
    }

    fn time(&self) -> Option<Time> {
        let time = self.time.unwrap_or_default();
        match (self.is_pm, time.hour()) {
            (None, _) | (Some(false), 1..=11) | (Some(true), 12) => Some(time),
            (Some(false), 12) | (Some(true), 1..=11) => {
                Some(time.wrapping_add(SignedDuration::from_hours(12)))
            }
            _ => None,
        }
    }
}

/// `None` if it was set before.
fn set<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        let now: ZonedDateTime = "2026-12-23T10:15:30+01:00[Europe/Berlin]".parse().unwrap();
        let utc = |text: &str| match parse(text, &now) {
            Ok(time) => time.to_string(),
            Err(error) => error.to_string(),
        };
        for (text, expected) in [
            ("2026-12-23 10:15:30", "2026-12-23T09:15:30Z"),
            (" 2026-12-23 10:15 ", "2026-12-23T09:15:00Z"),
            ("2026-12-23T10:15:29.5", "2026-12-23T09:15:29.5Z"),
            ("2026-07-01", "2026-06-30T22:00:00Z"),
            ("10:00", "2026-12-23T09:00:00Z"),
            ("10:00:05", "2026-12-23T09:00:05Z"),
            ("2026-12-23T09:15:30Z", "2026-12-23T09:15:30Z"),
            ("2026-12-23 04:15:30 -05:00", "2026-12-23T09:15:30Z"),
            ("2026-12-23 04:15:30-05:00", "2026-12-23T09:15:30Z"),
            ("2026-12-23 09:00 UTC", "2026-12-23T09:00:00Z"),
            ("2026-12-23 04:00 America/New_York", "2026-12-23T09:00:00Z"),
            ("10 minutes ago", "2026-12-23T09:05:30Z"),
            ("1h 30m ago", "2026-12-23T07:45:30Z"),
            ("2 days ago", "2026-12-21T09:15:30Z"),
            ("now", "2026-12-23T09:15:30Z"),
        ] {
            assert_eq!(utc(text), expected, "{text}");
        }
        for text in ["2026-12-23 10:15:31", "2027-01-01", "11:00"] {
            assert_eq!(utc(text), format!("{text:?} is in the future"));
        }
        for text in [
            "",
            "yesterday",
            "10 minutes",
            "2026-13-01",
            "2026-02-30 10:00",
            "25:00",
        ] {
            assert!(
                utc(text).contains("is not a valid time: use a format"),
                "{text}"
            );
        }
        for text in ["2026-03-29 02:30", "2026-10-25 02:30"] {
            assert!(utc(text).contains("add the offset from UTC"), "{text}");
        }
    }

    fn in_berlin(text: &str) -> String {
        let now: ZonedDateTime = "2026-12-25T20:00:00+01:00[Europe/Berlin]".parse().unwrap();
        parse(text, &now).map_or_else(|error| error.to_string(), |time| time.to_string())
    }

    #[test]
    fn times_are_read_as_programs_print_them() {
        for text in [
            "Fri Dec 25 18:17:04 UTC 2026",
            "Fri Dec 25 19:17:04 CET 2026",
            "Fri Dec 25 07:17:04 PM CET 2026",
            "Fri 25 Dec 2026 06:17:04 PM UTC",
            "Fri 25 Dec 18:17:04 GMT 2026",
            "Fri Dec 25 21:17:04 +03 2026",
            "Sat Dec 26 12:02:04 AM +0545 2026",
            "Fri Dec 25 12:17:04 PM -06 2026",
            "Fri, 25 Dec 2026 13:17:04 -0500",
            "2026-12-25T19:17:04+01:00",
            "2026-12-25T19:17:04+0100",
            "2026-12-25 19:17:04+01:00",
            "Dec 25 19:17:04",
            "Fri 2026-12-25 18:17:04 UTC",
            "Fri 2026-12-25 19:17:04 CET; 1h 5min ago",
            "20:17:04+02:00",
            "@1798222624",
        ] {
            assert_eq!(in_berlin(text), "2026-12-25T18:17:04Z", "{text}");
        }
        for text in [
            "2026-12-25T19:17:04,012345000+01:00",
            "2026-12-25 19:17:04.012345000+01:00",
            "2026-12-25T19:17:04.012345+0100",
            "Dec 25 19:17:04.012345",
            "@1798222624.012345",
            "@1798222624.0123450009",
        ] {
            assert_eq!(in_berlin(text), "2026-12-25T18:17:04.012345Z", "{text}");
        }
        for (text, expected) in [
            ("Sat Dec  5 01:00:00 CET 2026", "2026-12-05T00:00:00Z"),
            ("Dec 05 01:00:00", "2026-12-05T00:00:00Z"),
            ("Dec 31 01:00:00", "2025-12-31T00:00:00Z"),
            ("Feb 29 01:00:00", "2024-02-29T00:00:00Z"),
            ("Wed Jul  1 12:00:00 CEST 2026", "2026-07-01T10:00:00Z"),
            ("Sun 2026-10-25 02:30:00 CEST", "2026-10-25T00:30:00Z"),
            ("Sun 2026-10-25 02:30:00 CET", "2026-10-25T01:30:00Z"),
        ] {
            assert_eq!(in_berlin(text), expected, "{text}");
        }
    }

    #[test]
    fn ambiguous_and_invalid_times_are_rejected() {
        for (text, expected) in [
            ("2026-07-01 12:00 CET", "add the offset"),
            ("2026-12-01 12:00 CEST", "add the offset"),
            ("Wed Jul  1 12:00:00 EST 2026", "add the offset"),
            ("2026-07-01 12:00 IST", "add the offset"),
            ("Oct 25 02:30:00", "add the offset"),
            ("Thu Dec 25 18:17:04 UTC 2026", "2026-12-25 is a Friday"),
            ("Dec 25 23:00:00", "is in the future"),
            ("@99999999999", "is in the future"),
        ] {
            assert!(in_berlin(text).contains(expected), "{}", in_berlin(text));
        }
        for text in [
            " ",
            "@",
            "@1.",
            "@-1",
            "@99999999999999999999",
            "1798222624",
            "1798222624.012345",
            "Fri",
            "Dec 2026",
            "Dec 25 13:00 PM",
            "Dec 25 10:00 11:00",
            "Dec 25 10:00+01:00 UTC",
            "2026-12-25T10:00[Asia/Tokyo]",
            "2026-12-25 10:00 Mars/Olympus",
            "; 5min ago",
        ] {
            assert!(in_berlin(text).contains("is not a valid time"), "{text}");
        }
    }
}
