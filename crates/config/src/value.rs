//! Value types of options: how `--flag=text` and `ETCD_FLAG=text` are parsed.

use std::fmt;

use super::gates::FeatureGates;
use etcd_base::go::{GoDuration, parse_bool, parse_duration, parse_int, parse_uint, quote};
use etcd_platform::net::{Url, url};

/// The type of a value, which determines how its text is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    /// `1 t T TRUE true True` and their opposites; on the command line the bare flag is also
    /// allowed.
    Bool,
    /// Signed 64-bit, Go's `int`.
    Int,
    /// Signed 64-bit, Go's `int64`.
    Int64,
    /// Unsigned 64-bit, Go's `uint`.
    Uint,
    /// Unsigned 32-bit.
    Uint32,
    /// Unsigned 64-bit, Go's `uint64`.
    Uint64,
    /// Go duration text such as `1m30s`; integer nanoseconds in a configuration file.
    Duration,
    /// Comma-separated URLs, sorted and without duplicates.
    UrlSet,
    /// Like [`Kind::UrlSet`], but `*` is also allowed.
    Origins,
    /// Comma-separated strings, sorted and without duplicates.
    TextSet,
    /// Comma-separated strings in the given order.
    TextList,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A selection of these words, accumulated over repeated flags.
    Stages(&'static [&'static str]),
    /// `Gate=true,Gate2=false`.
    Gates,
    /// Accepted and ignored whatever the text, as etcd does with its oldest flags.
    Ignored,
}

/// A parsed value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Bool(bool),
    Int(i64),
    Uint(u64),
    /// Nanoseconds.
    Duration(i64),
    Text(String),
    Urls(Vec<Url>),
    Texts(Vec<String>),
    Gates(FeatureGates),
}

impl Kind {
    /// Whether the flag may be given without a value.
    pub(crate) fn is_bool(self) -> bool {
        matches!(self, Self::Bool | Self::Ignored)
    }

    /// The name of this type in help, docs and the golden list of flags.
    pub fn name(self) -> &'static str {
        match self {
            Self::Text => "string",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Int64 => "int64",
            Self::Uint => "uint",
            Self::Uint32 => "uint32",
            Self::Uint64 => "uint64",
            Self::Duration => "duration",
            Self::UrlSet | Self::Origins => "url-set",
            Self::TextSet => "string-set",
            Self::TextList => "string-list",
            Self::Choice(_) | Self::Stages(_) => "enum",
            Self::Gates => "Name=bool,...",
            Self::Ignored => "ignored (bool)",
        }
    }

    /// Parses `text` on top of the current value: some types add to it, and an empty URL list keeps
    /// it.
    ///
    /// The error is only the reason, as returned by Go's `Value.Set`.
    pub fn parse(self, text: &str, so_far: &Value) -> Result<Value, String> {
        Ok(match self {
            Self::Text => Value::Text(text.to_owned()),
            Self::Bool => Value::Bool(parse_bool(text).map_err(|e| e.flag_text())?),
            Self::Int | Self::Int64 => Value::Int(parse_int(text, 0).map_err(|e| e.flag_text())?),
            Self::Uint | Self::Uint64 => {
                Value::Uint(parse_uint(text, 0).map_err(|e| e.flag_text())?)
            }
            Self::Uint32 => Value::Uint(parse_uint::<u32>(text, 0)?.into()),
            Self::Duration => Value::Duration(parse_duration(text).map_err(|_| "parse error")?),
            Self::UrlSet if text.is_empty() => so_far.clone(),
            Self::UrlSet => Value::Urls(url::parse_unique_list(text)?),
            Self::Origins => origins(text, so_far)?,
            Self::TextSet => Value::Texts(sorted(text.split(',').map(str::to_owned).collect())),
            Self::TextList => Value::Texts(text.split(',').map(str::to_owned).collect()),
            Self::Choice(words) if words.contains(&text) => Value::Text(text.to_owned()),
            Self::Choice(_) => return Err("invalid value".to_owned()),
            Self::Stages(words) => {
                let Value::Texts(mut stages) = so_far.clone() else {
                    return Err(String::new());
                };
                for word in text.split(',') {
                    if !words.contains(&word) {
                        return Err(format!("invalid value {}", quote(word)));
                    }
                    stages.push(word.to_owned());
                }
                stages.sort();
                Value::Texts(stages)
            }
            Self::Gates => Value::Gates(gates_so_far(so_far).with(text)?),
            Self::Ignored => Value::Bool(true),
        })
    }

    /// The initial value: `text` parsed, or empty.
    pub fn initial(self, text: &str) -> Value {
        let empty = match self {
            Self::UrlSet => Value::Urls(Vec::new()),
            Self::Origins | Self::TextSet | Self::TextList | Self::Stages(_) => {
                Value::Texts(Vec::new())
            }
            Self::Gates => Value::Gates(FeatureGates::default()),
            Self::Bool | Self::Ignored => Value::Bool(false),
            Self::Int | Self::Int64 => Value::Int(0),
            Self::Uint | Self::Uint32 | Self::Uint64 => Value::Uint(0),
            Self::Duration => Value::Duration(0),
            Self::Text | Self::Choice(_) => Value::Text(String::new()),
        };
        if text.is_empty() {
            empty
        } else {
            self.parse(text, &empty).unwrap_or(empty)
        }
    }
}

fn gates_so_far(value: &Value) -> FeatureGates {
    match value {
        Value::Gates(gates) => gates.clone(),
        _ => FeatureGates::default(),
    }
}

/// `*` is added to the current origins; a list replaces them.
fn origins(text: &str, so_far: &Value) -> Result<Value, String> {
    if let Value::Texts(origins) = so_far {
        if origins.iter().any(|origin| origin == text) {
            return Ok(so_far.clone());
        }
        if text == "*" {
            let mut origins = origins.clone();
            origins.push(text.to_owned());
            return Ok(Value::Texts(sorted(origins)));
        }
    }
    let urls = url::parse_unique_list(text)?;
    Ok(Value::Texts(urls.iter().map(Url::to_string).collect()))
}

fn sorted(mut texts: Vec<String>) -> Vec<String> {
    texts.sort();
    texts.dedup();
    texts
}

impl fmt::Display for Value {
    /// The flag text that yields this value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(value) => value.fmt(f),
            Self::Int(value) => value.fmt(f),
            Self::Uint(value) => value.fmt(f),
            Self::Duration(nanos) => GoDuration::from_nanos(*nanos).fmt(f),
            Self::Text(value) => value.fmt(f),
            Self::Urls(urls) => f.write_str(&url::join(urls)),
            Self::Texts(texts) => f.write_str(&texts.join(",")),
            Self::Gates(gates) => gates.fmt(f),
        }
    }
}
