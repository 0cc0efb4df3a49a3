//! Command line parsing, with the grammar of Go's `flag` package.
//!
//! `-f v`, `-f=v`, `--f v` and `--f=v` are the same. A bool flag never takes the next argument, the
//! last occurrence of a flag wins, and the first argument that is not a flag ends the flags. clap
//! follows GNU conventions and cannot be configured for this, so it only gets the option table for
//! completions and man pages.

use super::settings::{Origin, Settings};
use super::table::{OPTIONS, position_of_flag};
use etcd_base::go::quote;
use etcd_base::secrets::CONCEALED;

/// The result of parsing the arguments.
#[derive(Debug)]
pub(super) enum Words {
    /// Flags were read into the settings. Contains the first positional argument, if any.
    Flags(Option<String>),
    /// `-h` or `--help` came before any error.
    Help,
}

/// An invalid command line, with Go's texts. The process prints the usage after it, and exits with
/// status 2.
#[derive(Debug, thiserror::Error)]
pub(super) enum UsageError {
    #[error("bad flag syntax: {word}")]
    Syntax { word: String },
    #[error("flag provided but not defined: -{flag}")]
    Undefined { flag: String },
    #[error("flag needs an argument: -{flag}")]
    NoValue { flag: String },
    #[error("invalid boolean value {} for -{flag}: {reason}", quote(value))]
    Bool {
        flag: String,
        value: String,
        reason: String,
    },
    #[error("invalid value {} for flag -{flag}: {reason}", quote(value))]
    Value {
        flag: String,
        value: String,
        reason: String,
    },
}

/// Reads the arguments after the program name into `settings`.
pub(super) fn read(words: &[String], settings: &mut Settings) -> Result<Words, UsageError> {
    let mut rest = words.iter();
    let mut is_in_secret = false;
    while let Some(word) = rest.next() {
        let Some(flag) = flag_of(word) else {
            // A password with a blank in it, without quotes, or with blanks around its =.
            let shown = if is_in_secret { CONCEALED } else { word };
            return Ok(Words::Flags(Some(shown.to_owned())));
        };
        if flag.is_empty() {
            return Ok(Words::Flags(rest.next().cloned()));
        }
        if flag.starts_with(['-', '=']) {
            return Err(UsageError::Syntax { word: word.clone() });
        }
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let Some(at) = position_of_flag(name) else {
            if name == "help" || name == "h" {
                return Ok(Words::Help);
            }
            return Err(UsageError::Undefined {
                flag: name.to_owned(),
            });
        };
        let option = &OPTIONS[at];
        is_in_secret = option.has_secret();
        let text = match value {
            Some(value) => value,
            None if option.kind.is_bool() => "true",
            None => rest.next().ok_or_else(|| UsageError::NoValue {
                flag: name.to_owned(),
            })?,
        };
        let so_far = &settings.rows()[at].value;
        let value = option.parse(text, so_far).map_err(|reason| {
            let flag = name.to_owned();
            let value = text.to_owned();
            if option.kind.is_bool() {
                UsageError::Bool {
                    flag,
                    value,
                    reason,
                }
            } else {
                UsageError::Value {
                    flag,
                    value,
                    reason,
                }
            }
        })?;
        settings.set(at, value, Origin::Flag);
    }
    Ok(Words::Flags(None))
}

/// The argument without its one or two leading dashes; empty for `--`; `None` if it is not a flag.
fn flag_of(word: &str) -> Option<&str> {
    let flag = word.strip_prefix('-')?;
    match flag.strip_prefix('-') {
        Some(flag) => Some(flag),
        None if flag.is_empty() => None,
        None => Some(flag),
    }
}
