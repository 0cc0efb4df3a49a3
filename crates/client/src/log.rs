//! JSON lines on stderr in the format of etcd's clients.
//!
//! The client reports failed attempts even when a later one succeeds. Operators grep for these lines, so messages, keys
//! and their order are etcd's. `ETCD_CLIENT_DEBUG` sets the lowest level printed.

use std::io::Write as _;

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
            let write = || drop(std::io::stderr().write_all(self.text(line).as_bytes()));
            match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
                // A full pipe must not stop the other tasks of this thread, which may renew a lease.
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

#[cfg(test)]
mod tests {
    use super::*;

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
