//! zap's seven log levels.

use std::fmt;
use std::str::FromStr;

/// Log levels in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    /// A bug in the program; logged and ignored.
    DPanic,
    /// A bug in the program that stops it.
    Panic,
    /// The process exits with status 1.
    Fatal,
}

impl Level {
    /// All levels, least severe first.
    pub const ALL: [Self; 7] = [
        Self::Debug,
        Self::Info,
        Self::Warn,
        Self::Error,
        Self::DPanic,
        Self::Panic,
        Self::Fatal,
    ];

    /// The level's name in log lines.
    pub fn word(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::DPanic => "dpanic",
            Self::Panic => "panic",
            Self::Fatal => "fatal",
        }
    }

    /// The syslog priority.
    pub(crate) fn priority(self) -> u8 {
        match self {
            Self::Debug => 7,
            Self::Info => 6,
            Self::Warn => 4,
            Self::Error => 3,
            Self::DPanic | Self::Panic | Self::Fatal => 2,
        }
    }
}

impl From<tracing::Level> for Level {
    fn from(level: tracing::Level) -> Self {
        match level {
            tracing::Level::ERROR => Self::Error,
            tracing::Level::WARN => Self::Warn,
            tracing::Level::INFO => Self::Info,
            _ => Self::Debug,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// A word that names no level. The text is zap's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unrecognized level: {word:?}")]
pub struct UnknownLevel {
    word: String,
}

impl FromStr for Level {
    type Err = UnknownLevel;

    /// Ignores case; an empty string means `info`.
    fn from_str(text: &str) -> Result<Self, UnknownLevel> {
        let lower = text.to_ascii_lowercase();
        match lower.as_str() {
            "" => Ok(Self::Info),
            "warning" => Ok(Self::Warn),
            word => Self::ALL
                .into_iter()
                .find(|level| level.word() == word)
                .ok_or_else(|| UnknownLevel {
                    word: text.to_owned(),
                }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_parsed_as_in_zap() {
        assert_eq!("WARN".parse(), Ok(Level::Warn));
        assert_eq!("warning".parse(), Ok(Level::Warn));
        assert_eq!("".parse(), Ok(Level::Info));
        assert_eq!(
            "x".parse::<Level>().unwrap_err().to_string(),
            "unrecognized level: \"x\""
        );
        assert!(Level::Fatal > Level::Error);
    }
}
