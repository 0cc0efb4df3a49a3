//! JSON lines on stderr in the format of etcd's clients.
//!
//! The client reports failed attempts even when a later one succeeds. Operators grep for these
//! lines, so messages, keys and their order are etcd's. `ETCD_CLIENT_DEBUG` sets the lowest level
//! printed.

use std::io::IsTerminal;
use std::io::Write as _;

use etcd_base::secrets::without_secrets;
use etcd_platform::logging::{Level, Line, json_line};
use tokio::runtime::{Handle, RuntimeFlavor};

#[derive(Clone, Copy, Debug)]
pub struct Logger {
    name: Option<&'static str>,
    lowest: Level,
}

impl Logger {
    /// A named logger with the level from `ETCD_CLIENT_DEBUG`.
    pub fn client(name: &'static str) -> Self {
        let lowest = std::env::var("ETCD_CLIENT_DEBUG").unwrap_or_default();
        Self {
            name: Some(name),
            lowest: lowest.parse().unwrap_or(Level::Info),
        }
    }

    /// The unnamed logger of a command.
    pub const fn plain() -> Self {
        Self {
            name: None,
            lowest: Level::Info,
        }
    }

    /// A logger that only prints fatal lines.
    pub const fn silent() -> Self {
        Self {
            name: None,
            lowest: Level::Fatal,
        }
    }

    pub fn log(&self, line: Line) {
        if line.level >= self.lowest {
            // If stderr is closed, there is nowhere left to report it.
            let text = if std::io::stderr().is_terminal() {
                plain_line(&line)
            } else {
                self.text(line)
            };
            let write = || drop(std::io::stderr().write_all(text.as_bytes()));
            match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
                // A full pipe must not stop the other tasks of this thread, which may renew a
                // lease.
                Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(write),
                _ => write(),
            }
        }
    }

    fn text(&self, mut line: Line) -> String {
        if let Some(name) = self.name {
            line = line.logger(name);
        }
        if line.level >= Level::Error {
            let caller = line.caller();
            line = line.with("stacktrace", caller);
        }
        json_line(&line)
    }
}

/// Formats a line for people, without the time and the source location. Ends in a line feed.
pub fn plain_line(line: &Line) -> String {
    let text = without_secrets(&line.to_string()).replace(char::is_control, "\u{fffd}");
    format!("{}: {text}\n", line.level.word())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_line_has_no_location_and_no_control_characters() {
        let line = Line::warn("it\x1b failed").with("attempt", 0);
        assert_eq!(plain_line(&line), "warn: it\u{fffd} failed attempt=0\n");
    }

    #[test]
    fn log_keys_and_their_order_match_upstream() {
        let logger = Logger {
            name: Some("etcd-client"),
            lowest: Level::Info,
        };
        let line = Line::error("it failed")
            .with("attempt", 0)
            .with("error", "a \"b\"");
        let parsed: serde_json::Map<String, serde_json::Value> =
            serde_json::from_str(&logger.text(line)).unwrap();
        let keys: Vec<_> = parsed.keys().map(String::as_str).collect();
        assert_eq!(
            keys,
            [
                "level",
                "ts",
                "logger",
                "caller",
                "msg",
                "attempt",
                "error",
                "stacktrace"
            ]
        );
        assert_eq!(parsed["error"], "a \"b\"");
        assert_eq!(parsed["attempt"], 0);
    }
}
