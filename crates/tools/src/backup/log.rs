//! The messages of backups: lines on standard error or, in a unit, entries of the journal with a
//! priority (ADR 15).

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::Level;
use tracing_journald::{Priority, PriorityMappings};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt;

use crate::print::eprint;
use etcd_base::go::escape_lines;
use etcd_base::secrets::without_secrets;

const NAME: &str = "etcd-backup";

static USES_JOURNAL: AtomicBool = AtomicBool::new(false);
static USES_SOCKET: AtomicBool = AtomicBool::new(false);

/// Gives later messages a priority, if standard error leads to the journal.
pub(crate) fn prefer_journal() {
    let is_journal = etcd_platform::logging::journal_reads_stderr();
    USES_JOURNAL.store(is_journal, Ordering::Relaxed);
}

/// Sends later messages to the journal's socket, unless a drop-in hides it.
///
/// Only for a process that keeps running: journald finds the unit of a datagram through its sender,
/// so `journalctl -u` would lack what a process says just before it ends.
pub(super) fn use_socket() {
    if !uses_journal() {
        return;
    }
    let Ok(journal) = tracing_journald::layer() else {
        return;
    };
    let journal = journal
        .with_syslog_identifier(NAME.to_owned())
        .with_priority_mappings(PriorityMappings {
            info: Priority::Informational,
            ..PriorityMappings::new()
        })
        // The events of libraries may contain credentials.
        .with_filter(filter_fn(|event| event.target() == module_path!()));
    let subscriber = tracing_subscriber::registry().with(journal);
    let is_installed = tracing::subscriber::set_global_default(subscriber).is_ok();
    USES_SOCKET.store(is_installed, Ordering::Relaxed);
}

pub(super) fn uses_journal() -> bool {
    USES_JOURNAL.load(Ordering::Relaxed)
}

pub(super) fn info(message: impl Display) {
    line(Level::INFO, format_args!("{NAME}: {message}"));
}

pub(super) fn warn(message: impl Display) {
    line(Level::WARN, format_args!("{NAME}: {message}"));
}

pub(super) fn error(message: impl Display) {
    line(Level::ERROR, format_args!("{NAME}: {message}"));
}

/// Logs a line without the service's name in front.
pub(super) fn line(level: Level, text: impl Display) {
    if !uses_journal() {
        return eprint(text);
    }
    let text = text.to_string();
    let text = without_secrets(&text);
    let text = escape_lines(&*text);
    let is_direct = USES_SOCKET.load(Ordering::Relaxed);
    // The prefixes of sd-daemon(3).
    let priority = match level {
        // An error may be the last message.
        Level::ERROR => 3,
        Level::WARN if is_direct => return tracing::warn!("{text}"),
        Level::WARN => 4,
        _ if is_direct => return tracing::info!("{text}"),
        _ => 6,
    };
    for line in text.lines() {
        eprint(format_args!("<{priority}>{line}"));
    }
}
