//! Mistakes in a command line, with the texts of cobra and pflag.

use etcd_base::go::{DurationError, NumberError, UnbalancedQuote, quote};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsageError {
    #[error("unknown command {} for {}{}", quote(.word), quote(.program), suggestions(.similar))]
    UnknownCommand {
        word: String,
        program: &'static str,
        similar: Vec<&'static str>,
    },
    #[error("bad flag syntax: {}", String::from_utf8_lossy(.0))]
    FlagSyntax(Vec<u8>),
    #[error("unknown flag: --{0}")]
    UnknownFlag(String),
    /// `letters` begin with the unknown one.
    #[error("unknown shorthand flag: {letter:?} in -{letters}")]
    UnknownShorthand { letter: char, letters: String },
    #[error("flag needs an argument: --{0}")]
    MissingValue(String),
    #[error("flag needs an argument: {0:?} in -{0}")]
    MissingShorthandValue(char),
    #[error("invalid argument {} for {} flag: {source}", quote(.value), spelled(.flag, *.short))]
    InvalidValue {
        flag: &'static str,
        short: Option<char>,
        value: Vec<u8>,
        source: ValueError,
    },
    /// The command takes one of some words, and has got this many.
    #[error("accepts 1 arg(s), received {0}")]
    ChoiceCount(usize),
    #[error("invalid argument {} for {}", quote(.choice), quote(.command))]
    UnknownChoice { choice: Vec<u8>, command: String },
}

/// Why a value is not of its flag's type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error(transparent)]
    Number(#[from] NumberError),
    #[error(transparent)]
    Duration(#[from] DurationError),
    #[error(transparent)]
    List(#[from] UnbalancedQuote),
}

fn suggestions(commands: &[&str]) -> String {
    match commands {
        [] => String::new(),
        _ => format!("\n\nDid you mean this?\n\t{}\n", commands.join("\n\t")),
    }
}

fn spelled(flag: &str, short: Option<char>) -> String {
    quote(match short {
        Some(letter) => format!("-{letter}, --{flag}"),
        None => format!("--{flag}"),
    })
}
