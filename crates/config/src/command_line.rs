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

/// Reads the arguments after the program name into `settings`.
///
/// The error is Go's text, to be printed before the usage; the process then exits with status 2.
pub(super) fn read(words: &[String], settings: &mut Settings) -> Result<Words, String> {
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
            return Err(format!("bad flag syntax: {word}"));
        }
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let Some(at) = position_of_flag(name) else {
            if name == "help" || name == "h" {
                return Ok(Words::Help);
            }
            return Err(format!("flag provided but not defined: -{name}"));
        };
        let option = &OPTIONS[at];
        is_in_secret = option.has_secret();
        let text = match value {
            Some(value) => value,
            None if option.kind.is_bool() => "true",
            None => rest
                .next()
                .ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        let so_far = &settings.rows()[at].value;
        let value = option.parse(text, so_far).map_err(|reason| {
            if option.kind.is_bool() {
                format!(
                    "invalid boolean value {} for -{name}: {reason}",
                    quote(text)
                )
            } else {
                format!("invalid value {} for flag -{name}: {reason}", quote(text))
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
