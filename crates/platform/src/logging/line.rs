//! A log line, independent of its format.

use std::borrow::Cow;
use std::fmt;
use std::panic::Location;
use std::time::SystemTime;

use super::level::Level;
use etcd_base::go::{escape_controls, quote};

/// The value of a field, with its JSON type.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldValue {
    Bool(bool),
    Int(i64),
    Uint(u64),
    Float(f64),
    Text(String),
    List(Vec<String>),
}

/// A log line: a message, its place in the code, and fields in the given order.
///
/// Most code uses `tracing`'s macros, from which the subscriber builds lines. Build one directly if
/// a macro cannot do it: for more than 32 fields, names known only at run time, levels above error,
/// or a line to be written later.
#[derive(Clone, Debug)]
pub struct Line {
    pub level: Level,
    pub(crate) time: SystemTime,
    pub(crate) logger: Option<Cow<'static, str>>,
    pub(crate) file: Cow<'static, str>,
    pub(crate) file_line: u32,
    pub(crate) message: Cow<'static, str>,
    pub fields: Vec<(Cow<'static, str>, FieldValue)>,
    pub(crate) message_id: Option<String>,
    pub(crate) journal_level: Option<Level>,
}

impl Line {
    /// A line with the current time and the caller's location.
    #[track_caller]
    pub fn new(level: Level, message: impl Into<Cow<'static, str>>) -> Self {
        let caller = Location::caller();
        Self {
            level,
            time: SystemTime::now(),
            logger: None,
            file: Cow::Borrowed(caller.file()),
            file_line: caller.line(),
            message: message.into(),
            fields: Vec::new(),
            message_id: None,
            journal_level: None,
        }
    }

    #[track_caller]
    pub fn info(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Level::Info, message)
    }

    #[track_caller]
    pub fn warn(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Level::Warn, message)
    }

    #[track_caller]
    pub fn error(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Level::Error, message)
    }

    /// Emitting it blocks until it is written; the caller has to end the process.
    #[track_caller]
    pub fn fatal(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Level::Fatal, message)
    }

    /// Adds a field.
    pub fn with(
        mut self,
        name: impl Into<Cow<'static, str>>,
        value: impl Into<FieldValue>,
    ) -> Self {
        self.fields.push((name.into(), value.into()));
        self
    }

    /// Adds a field with the `Display` text of `value`.
    pub fn display(self, name: impl Into<Cow<'static, str>>, value: impl fmt::Display) -> Self {
        self.with(name, FieldValue::Text(value.to_string()))
    }

    /// Adds a field with a list of strings.
    pub fn list<T: fmt::Display>(self, name: impl Into<Cow<'static, str>>, values: &[T]) -> Self {
        self.with(
            name,
            FieldValue::List(values.iter().map(T::to_string).collect()),
        )
    }

    /// Sets the name of the logger, for example `raft`.
    pub fn logger(mut self, name: impl Into<Cow<'static, str>>) -> Self {
        self.logger = Some(name.into());
        self
    }

    /// Sets the location in the code.
    pub fn at(mut self, file: impl Into<Cow<'static, str>>, line: u32) -> Self {
        self.file = file.into();
        self.file_line = line;
        self
    }

    /// Sets the `MESSAGE_ID` for the journal's message catalog: 32 hexadecimal digits.
    pub fn message_id(mut self, id: impl Into<String>) -> Self {
        self.message_id = Some(id.into());
        self
    }

    /// Sets the priority in the journal, for a message of etcd whose level misstates its
    /// importance.
    pub fn journal_level(mut self, level: Level) -> Self {
        self.journal_level = Some(level);
        self
    }

    /// Marks the line as the reason why the process exits, so that `journalctl -p err` shows it and
    /// `journalctl -x` explains it with the catalog entry `id`.
    pub fn exit_reason(self, id: &str) -> Self {
        let level = self.level.max(Level::Error);
        self.journal_level(level).message_id(id)
    }

    #[cfg(any(test, feature = "test-support"))]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// `dir/file.rs:12`, with the last two components of the path.
    pub fn caller(&self) -> String {
        let mut cuts = self.file.rmatch_indices('/').map(|(at, _)| at + 1);
        let start = cuts.nth(1).unwrap_or(0);
        format!(
            "{}:{}",
            self.file.get(start..).unwrap_or_default(),
            self.file_line
        )
    }
}

impl fmt::Display for Line {
    /// Message and fields for people: `msg key=value key="two words"`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape_controls(&*self.message))?;
        for (name, value) in &self.fields {
            let value = value.to_string();
            if !value.is_empty() && !value.contains([' ', '"']) && escape_controls(&value) == value
            {
                write!(f, " {name}={value}")?;
            } else {
                write!(f, " {name}={}", quote(value))?;
            }
        }
        Ok(())
    }
}

macro_rules! field_values {
    ($($from:ty => $variant:ident),+ $(,)?) => {
        $(impl From<$from> for FieldValue {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        })+
    };
}
field_values!(
    bool => Bool, i32 => Int, i64 => Int, u8 => Uint, u16 => Uint, u32 => Uint, u64 => Uint,
    f64 => Float, &str => Text, String => Text, Vec<String> => List,
);

impl From<usize> for FieldValue {
    fn from(value: usize) -> Self {
        Self::Uint(value as u64)
    }
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(value) => value.fmt(f),
            Self::Int(value) => value.fmt(f),
            Self::Uint(value) => value.fmt(f),
            Self::Float(value) => value.fmt(f),
            Self::Text(value) => value.fmt(f),
            Self::List(values) => f.write_str(&values.join(",")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_is_the_end_of_the_path() {
        let line = |file| Line::info("").at(file, 7).caller();
        assert_eq!(line("src/raft/core.rs"), "raft/core.rs:7");
        assert_eq!(line("src/types.rs"), "src/types.rs:7");
        assert_eq!(line("types.rs"), "types.rs:7");
        assert!(Line::info("").caller().starts_with("logging/line.rs:"));
    }
}
