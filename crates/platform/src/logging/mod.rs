//! Logging: etcd's JSON or console format on streams and files, structured fields in the journal.
//!
//! Code logs with `tracing`, using etcd's messages, field names and field order:
//!
//! ```ignore
//! use etcd_platform::logging::{GoDuration, HumanBytes, List};
//!
//! tracing::info!(
//!     "local-member-id" = %id,                          // Display: a text, hexadecimal for ids
//!     "listen-peer-urls" = %List(&urls),                // an array of texts
//!     "quota-size-bytes" = bytes,                       // integers stay numbers
//!     "quota-size" = %HumanBytes(bytes),                // "2.1 GB"
//!     took = %GoDuration::from(elapsed),                // "1m0.5s"
//!     "enabled backend quota"
//! );
//! tracing::warn!(error = %error, message_id = SLOW_FSYNC, "slow fdatasync");
//! tracing::info!(target: "raft", "{text}");             // from the logger `raft`
//! ```
//!
//! `message_id` is not a field of the line but refers to the journal's catalog. Use [`Line`] for
//! what `tracing` does not support: more than 32 fields, names known only at run time, `fatal`, or
//! lines created before [`init`].
//!
//! Keys are in zap's order: level, ts, logger, caller, msg, fields. `caller` is
//! `module/file.rs:line`. Error lines have no `stacktrace`: capturing one takes milliseconds,
//! inlining makes it unreliable in release builds, and nothing reads etcd's.
//!
//! **Invariant: a server's logging never blocks.** A line is either queued or dropped and counted
//! ([`dropped`]); a single thread writes. Only lines above level error block, for up to two
//! seconds, because the process ends after them. Clients and tools use a [`Logger`] instead.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use tracing_subscriber::layer::SubscriberExt;

mod audit;
mod encode;
mod error;
mod fields;
mod journal;
#[cfg(test)]
mod journal_reference;
mod level;
mod line;
pub mod message_id;
mod options;
mod rate_limit;
mod rotate;
mod sample;
mod stderr;
mod subscriber;
#[cfg(test)]
mod tests;
mod writer;

pub use audit::{AuditError, AuditOutput, AuditSink};
pub use error::LogError;
pub use etcd_base::go::{GoDuration, HumanBytes};
pub use fields::List;
pub use journal::{NoJournal, journal_reads_stderr, set_journal_format};
pub use level::{Level, UnknownLevel};
pub use line::{FieldValue, Line};
pub use options::{Format, Options, OptionsError, Output, OutputsError, Rotation, RotationError};
pub use rate_limit::RateLimit;
pub use stderr::{Logger, log, set_logger};

use encode::Encoder;
use etcd_base::disk::open_or_create;
use journal::Journal;
use rotate::RotatingFile;
use writer::{Sink, Writer};

static WRITER: OnceLock<Arc<Writer>> = OnceLock::new();

/// Opens the outputs, starts the log thread and installs it as the global `tracing` subscriber.
///
/// From then on panics are logged too.
pub fn init(options: &Options) -> Result<(), LogError> {
    let mut sinks = open_sinks(options)?;
    if journal_reads_stderr() && !sinks.iter().any(|sink| matches!(sink, Sink::Journal(_))) {
        set_journal_format(options.format);
        sinks.extend(Journal::connect().map(Sink::ExitReasons));
    }
    let writer = Writer::start(options.level, sinks)?;
    let events = subscriber::Events {
        writer: Arc::clone(&writer),
    };
    let subscriber = tracing_subscriber::registry().with(events);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogError::Twice)?;
    WRITER.set(writer).map_err(|_| LogError::Twice)?;
    std::panic::set_hook(Box::new(|panic| {
        if let Some(error) = etcd_base::threads::failed_start(panic) {
            let line = Line::fatal("cannot continue").with("error", error.to_string());
            emit(line.exit_reason(message_id::FAILED));
            std::process::exit(1);
        }
        let payload = panic.payload();
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text
            .or_else(|| payload.downcast_ref::<&str>().copied())
            .unwrap_or("panic");
        let mut line = Line::new(Level::Panic, text.to_owned()).message_id(message_id::FAILED);
        if let Some(place) = panic.location() {
            line = line.at(place.file().to_owned(), place.line());
        }
        let thread = std::thread::current();
        emit(line.with("thread", thread.name().unwrap_or("unnamed")));
    }));
    Ok(())
}

/// Whether the outputs can be opened. Creates missing files.
pub fn probe(options: &Options) -> Result<(), LogError> {
    open_sinks(options).map(drop)
}

/// Logs a line. Before [`init`] it is written immediately in the default format.
pub fn emit(line: Line) {
    match WRITER.get() {
        Some(writer) => writer.emit(line),
        None => {
            let sinks = open_sinks(&Options::default());
            writer::write_directly(&mut sinks.unwrap_or_default(), &line);
        }
    }
}

/// Logs a line only if standard error is connected to the journal. This is for an error that is
/// printed as plain text, to which the journal gives the priority `info`.
pub fn emit_to_journal(line: Line) {
    if journal_reads_stderr() {
        emit(line);
    }
}

/// Waits up to two seconds until all lines are written. Call this before the process exits.
pub fn flush() {
    if let Some(writer) = WRITER.get() {
        writer.flush();
    }
}

/// Opens the log files again, because logrotate may have renamed them. May block for two seconds.
pub fn reopen() {
    if let Some(writer) = WRITER.get() {
        writer.reopen();
    }
}

/// Number of lines lost so far because an output was too slow or failed.
pub fn dropped() -> u64 {
    WRITER.get().map_or(0, |writer| writer.dropped())
}

fn open_sinks(options: &Options) -> Result<Vec<Sink>, LogError> {
    let mut sinks = Vec::new();
    let text = |out: Box<dyn io::Write + Send>| Sink::Text(Encoder::new(options.format), out);
    for output in &options.outputs {
        sinks.push(match output {
            Output::Stderr => text(Box::new(io::stderr())),
            Output::Stdout => text(Box::new(io::stdout())),
            Output::Journal => Sink::Journal(Journal::connect()?),
            Output::Default if journal_reads_stderr() => match Journal::connect() {
                Ok(journal) => Sink::Journal(journal),
                Err(_) => text(Box::new(io::stderr())),
            },
            Output::Default => text(Box::new(io::stderr())),
            Output::File(path) => {
                let path = path.clone();
                let rotation = options.rotation.clone();
                let open = move || open_file(&path, rotation.as_ref());
                Sink::File(Encoder::new(options.format), open()?, Box::new(open))
            }
        });
    }
    Ok(sinks)
}

fn open_file(
    path: &str,
    rotation: Option<&Rotation>,
) -> Result<Box<dyn io::Write + Send>, LogError> {
    let opened: io::Result<Box<dyn io::Write + Send>> = match rotation {
        Some(rotation) => RotatingFile::open(Path::new(path), rotation.clone())
            .map(|file| Box::new(file) as Box<dyn io::Write + Send>),
        None => open_or_create(Path::new(path), OpenOptions::new().append(true).mode(0o644))
            .map(|file| Box::new(file) as Box<dyn io::Write + Send>),
    };
    opened.map_err(|source| LogError::Open {
        path: path.into(),
        source,
    })
}
