//! Go durations such as `1h2m3.5s`: signed 64-bit nanoseconds.

use std::fmt;
use std::time::Duration;

use super::quote;

const UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000), // U+03BC, not U+00B5
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

const DAY: (&str, u64) = ("d", 24 * 3_600_000_000_000);

/// Why a text is no duration, with the messages of Go's `time`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("time: invalid duration {}", quote(.text))]
    Invalid { text: String },
    #[error("time: missing unit in duration {}", quote(.text))]
    MissingUnit { text: String },
    #[error("time: unknown unit {} in duration {}", quote(.unit), quote(.text))]
    UnknownUnit { text: String, unit: String },
}

/// `time.ParseDuration`: nanoseconds.
pub fn parse_duration(text: &str) -> Result<i64, DurationError> {
    parse(text, None)
}

/// Also accepts `d` for 24 hours. It is for the flags and settings that etcd does not have.
pub fn parse_duration_with_days(text: &str) -> Result<i64, DurationError> {
    parse(text, Some(DAY))
}

fn parse(text: &str, extra_unit: Option<(&str, u64)>) -> Result<i64, DurationError> {
    let invalid = || DurationError::Invalid { text: text.into() };
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: u64 = 0;
    while !rest.is_empty() {
        let (whole, after) = split_at(rest, |c| !c.is_ascii_digit());
        let (fraction, after) = match after.strip_prefix('.') {
            Some(after) => split_at(after, |c| !c.is_ascii_digit()),
            None => ("", after),
        };
        let (unit, after) = split_at(after, |c| c == '.' || c.is_ascii_digit());
        let whole: u64 = match whole {
            "" if fraction.is_empty() => return Err(invalid()),
            "" => 0,
            digits => digits.parse().map_err(|_| invalid())?,
        };
        if unit.is_empty() {
            return Err(DurationError::MissingUnit { text: text.into() });
        }
        let Some((_, nanos)) = UNITS
            .iter()
            .chain(&extra_unit)
            .find(|(name, _)| *name == unit)
        else {
            return Err(DurationError::UnknownUnit {
                text: text.into(),
                unit: unit.into(),
            });
        };
        let part = whole.checked_mul(*nanos);
        let part = part.and_then(|part| part.checked_add(share(fraction, *nanos)));
        total = part
            .and_then(|part| total.checked_add(part))
            .ok_or_else(invalid)?;
        rest = after;
    }
    let signed = if text.starts_with('-') {
        0i64.checked_sub_unsigned(total)
    } else {
        i64::try_from(total).ok()
    };
    signed.ok_or_else(invalid)
}

fn split_at(text: &str, end: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(end).unwrap_or(text.len()))
}

/// `0.fraction × nanos`, truncated to whole nanoseconds.
fn share(fraction: &str, nanos: u64) -> u64 {
    // Further digits have no effect.
    let fraction = &fraction[..fraction.len().min(18)];
    let digits: u128 = fraction.parse().unwrap_or_default();
    (digits * u128::from(nanos) / 10u128.pow(fraction.len() as u32)) as u64
}

/// A duration as Go prints it: `1m0s`, `1.5s`, `100ms`, `0s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GoDuration {
    nanos: i64,
}

impl GoDuration {
    pub const fn from_nanos(nanos: i64) -> Self {
        Self { nanos }
    }
}

impl From<Duration> for GoDuration {
    fn from(duration: Duration) -> Self {
        Self {
            nanos: i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX),
        }
    }
}

impl fmt::Display for GoDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let magnitude = self.nanos.unsigned_abs();
        if self.nanos < 0 {
            f.write_str("-")?;
        }
        match magnitude {
            0 => f.write_str("0s"),
            1..1_000 => write!(f, "{magnitude}ns"),
            1_000..1_000_000 => decimal(f, magnitude, 1_000, "µs"),
            1_000_000..1_000_000_000 => decimal(f, magnitude, 1_000_000, "ms"),
            _ => {
                let minutes = magnitude / 60_000_000_000;
                if minutes >= 60 {
                    write!(f, "{}h", minutes / 60)?;
                }
                if minutes > 0 {
                    write!(f, "{}m", minutes % 60)?;
                }
                decimal(f, magnitude % 60_000_000_000, 1_000_000_000, "s")
            }
        }
    }
}

/// `number / unit` without trailing zeros.
fn decimal(f: &mut fmt::Formatter<'_>, number: u64, unit: u64, name: &str) -> fmt::Result {
    write!(f, "{}", number / unit)?;
    let fraction = number % unit;
    if fraction > 0 {
        let width = unit.ilog10() as usize;
        let digits = format!("{fraction:0width$}");
        write!(f, ".{}", digits.trim_end_matches('0'))?;
    }
    f.write_str(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        for (text, nanos) in [
            ("0s", 0),
            ("15ns", 15),
            ("1.5µs", 1_500),
            ("1.234567ms", 1_234_567),
            ("100ms", 100_000_000),
            ("3.000000001s", 3_000_000_001),
            ("1m0s", 60_000_000_000),
            ("1h0m0.5s", 3_600_500_000_000),
            ("-1.5s", -1_500_000_000),
        ] {
            assert_eq!(GoDuration::from_nanos(nanos).to_string(), text);
            assert_eq!(parse_duration(text), Ok(nanos));
        }
        let shorter = [
            ("0", 0),
            ("-1.5h", -5_400_000_000_000),
            (".5s", 500_000_000),
            ("+5ns", 5),
        ];
        for (text, nanos) in shorter {
            assert_eq!(parse_duration(text), Ok(nanos), "{text}");
        }
        let took = GoDuration::from(Duration::from_micros(1_234_500));
        assert_eq!(took.to_string(), "1.2345s");
    }

    #[test]
    fn invalid_durations_have_descriptive_errors() {
        let error = |text| parse_duration(text).unwrap_err().to_string();
        assert_eq!(error("5"), "time: missing unit in duration \"5\"");
        assert_eq!(error("5y"), "time: unknown unit \"y\" in duration \"5y\"");
        for text in ["", ".", "x", "9999999h"] {
            assert_eq!(error(text), format!("time: invalid duration \"{text}\""));
        }
    }
}
