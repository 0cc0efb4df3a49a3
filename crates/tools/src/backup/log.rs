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
use etcd_base::secrets::without_secrets;

const NAME: &str = "etcd-backup";

static USES_JOURNAL: AtomicBool = AtomicBool::new(false);

/// Sends later messages to the journal's socket, if standard error leads to the journal as well.
/// They stay on standard error if a drop-in hides that socket.
pub(crate) fn prefer_journal() {
    if !etcd_platform::logging::journal_reads_stderr() {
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
    USES_JOURNAL.store(is_installed, Ordering::Relaxed);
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
    match level {
        Level::ERROR => tracing::error!("{text}"),
        Level::WARN => tracing::warn!("{text}"),
        _ => tracing::info!("{text}"),
    }
}
