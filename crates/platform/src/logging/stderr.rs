//! The log of clients and tools: lines on standard error, written at once and never dropped.
//!
//! Scripts parse these lines, so their formats are those of etcd's tools. A terminal gets only the
//! level, the message and the fields.

use std::io::{self, IsTerminal, Write};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::encode::Encoder;
use super::level::Level;
use super::line::Line;
use super::options::Format;
use etcd_base::secrets::without_secrets;

static DEFAULT: Mutex<Logger> = Mutex::new(Logger::new(Style::Console));

/// Logs a line of a command that works on files, by default in the format of etcd's `etcdutl`.
pub fn log(line: Line) {
    let logger = *DEFAULT.lock();
    logger.log(line);
}

/// Replaces the logger behind [`log`].
pub fn set_logger(logger: Logger) {
    *DEFAULT.lock() = logger;
}

#[derive(Clone, Copy, Debug)]
pub struct Logger {
    name: Option<&'static str>,
    lowest: Level,
    style: Style,
}

#[derive(Clone, Copy, Debug)]
enum Style {
    /// As etcd's client and `etcdctl`.
    Json,
    /// As `etcdutl`: zap's console format, with times in whole seconds.
    Console,
    /// Without the time and the source location.
    Brief,
}

impl Logger {
    const fn new(style: Style) -> Self {
        Self {
            name: None,
            lowest: Level::Info,
            style,
        }
    }

    /// The logger of a client, with the level from `ETCD_CLIENT_DEBUG`.
    pub fn client(name: &'static str) -> Self {
        let lowest = std::env::var("ETCD_CLIENT_DEBUG").unwrap_or_default();
        Self {
            name: Some(name),
            lowest: lowest.parse().unwrap_or(Level::Info),
            style: Style::Json,
        }
    }

    /// The unnamed logger of `etcdctl`.
    pub const fn json() -> Self {
        Self::new(Style::Json)
    }

    /// Uses the format of a terminal everywhere, for programs that etcd does not have.
    pub const fn brief() -> Self {
        Self::new(Style::Brief)
    }

    /// Prints only fatal lines.
    pub const fn silent() -> Self {
        Self {
            lowest: Level::Fatal,
            ..Self::json()
        }
    }

    pub fn log(&self, line: Line) {
        if line.level < self.lowest {
            return;
        }
        let text = self.text(line, io::stderr().is_terminal());
        // If stderr is closed, there is nowhere left to report it.
        let write = || drop(io::stderr().write_all(text.as_bytes()));
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            // A full pipe must not stop the other tasks of this thread, which may renew a lease.
            Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(write),
            _ => write(),
        }
    }

    fn text(&self, mut line: Line, is_terminal: bool) -> String {
        line.logger = self.name.map(Into::into).or(line.logger);
        let encoder = match self.style {
            Style::Json if !is_terminal => {
                if line.level >= Level::Error {
                    let caller = line.caller();
                    line = line.with("stacktrace", caller);
                }
                Encoder::new(Format::Json)
            }
            Style::Console if !is_terminal => Encoder::to_the_second(),
            _ => {
                return format!("{}: {}\n", line.level, without_secrets(&line.to_string()));
            }
        };
        let mut text = String::new();
        encoder.encode(&line, &mut text);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_no_location_and_no_control_characters() {
        let line = || Line::error("it\x1b failed").with("attempt", 0);
        let expected = "error: it\\x1b failed attempt=0\n";
        for style in [Style::Json, Style::Console, Style::Brief] {
            assert_eq!(Logger::new(style).text(line(), true), expected);
        }
        assert_eq!(Logger::brief().text(line(), false), expected);
    }

    #[test]
    fn lines_for_scripts_match_upstream() {
        let line = || Line::error("it failed").at("a/b.rs", 7).with("attempt", 0);
        let json = Logger::client("etcd-client").text(line(), false);
        let (start, rest) = json.split_once(r#"","logger":"#).unwrap();
        assert!(start.starts_with(r#"{"level":"error","ts":"2"#), "{json}");
        assert_eq!(
            rest.trim_end(),
            r#""etcd-client","caller":"a/b.rs:7","msg":"it failed","attempt":0,"stacktrace":"a/b.rs:7"}"#
        );
        let console = DEFAULT.lock().text(line(), false);
        let (time, rest) = console.split_once('\t').unwrap();
        assert!(!time.contains('.'), "{console}");
        assert_eq!(rest, "error\ta/b.rs:7\tit failed\t{\"attempt\": 0}\n");
    }
}
