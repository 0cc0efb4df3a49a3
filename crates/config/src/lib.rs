//! Configuration: one [option table](table), three sources, one typed [`Config`]. Also implements
//! `etcd config` and parses `etcd discovery`.
//!
//! ```text
//! command_line ┐
//! environment  ├─> gather ─> settings (value + origin of every option) ─> resolve (with validate) ─> Config
//! file (yaml)  ┘
//! ```
//!
//! Precedence is etcd's. Without a file: flag, then `ETCD_*`, then default, which `ETCD_DEFAULT_*`
//! can replace; a flag and its variable together are fatal. With `--config-file` or
//! `ETCD_CONFIG_FILE`: the file alone, except for the two `--raft-*-timeout` flags, which have no
//! key in it. `legacy` maps the options of etcd 3.4 to 3.6 to their replacements.
//!
//! `inspect` checks and shows a configuration without starting a member. It can also read a systemd
//! unit with its drop-ins (`unit`) and environment files (`environment_file`). [`diagnostics`]
//! finds likely mistakes.
//!
//! Exit status: 0 for help and version, 2 for an invalid command line, [`EXIT_CONFIG`] (78) for any
//! other configuration error, where etcd uses 1. It tells systemd that restarting will not help. A
//! file that cannot be read gives 1.
//!
//! Deliberately absent: includes, and variable expansion in values. Changes take effect at the next
//! start; only the contents of certificate files are reloaded at run time.

use etcd_platform::diagnostic::Diagnostic;
use etcd_platform::logging::{self, Format, Line};
use etcd_platform::systemd::exit_status;
use failure::Misconfiguration;
use gather::gather;

mod advice;
mod announce;
mod audit;
mod command_line;
mod commands;
pub mod diagnostics;
mod edit;
mod environment;
mod environment_file;
mod exit;
mod failure;
mod file;
mod file_duplicates;
pub mod gates;
mod gather;
mod help;
mod initial_cluster;
mod inspect;
mod legacy;
mod model;
pub mod options;
mod peer_client;
mod process;
mod provenance;
pub mod replacement;
mod report;
mod resolve;
mod sample;
mod saved;
mod scope;
mod secrets;
mod service;
mod settings;
mod sources;
mod suggestion;
mod support;
pub mod table;
#[cfg(test)]
mod tests;
mod unit;
mod validate;
mod value;
mod yaml;
mod yaml_events;

pub use advice::member_command;
pub use edit::edit;
pub use environment_file::{EnvironmentFileError, credential_variables, variables};
pub use exit::{Done, EXIT_CONFIG, EXIT_FAILURE, EXIT_USAGE};
pub use failure::log_rejected;
pub(crate) use help::version_text;
pub use help::{COMPATIBLE_VERSION, COMPILER, RELEASE, release_text};
pub use initial_cluster::{InitialCluster, InitialClusterError, Mismatch, same_addresses};
pub use inspect::Check;
use inspect::Inspected;
pub use legacy::unusable_predecessor;
pub use model::{Config, DiscoveryService, DiscoveryUrl, Tls};
pub use peer_client::{bootstrap_http_options, peer_http_options};
pub use process::{host_root, own_unit, unread_files_of_this_process};
pub use sample::Description;
pub use saved::{SavedSettings, UnknownChanges};
pub use scope::cluster_options;
pub use secrets::{command_line, secret, without_password};
pub use service::{ServiceConfig, ServiceError};
pub use settings::Settings;
pub use sources::{SETTINGS_FILE, Sources};
pub use unit::{Unit, UnitError};

/// What the process is to do.
#[derive(Debug)]
pub enum Start {
    Run(Box<Run>),
    /// Report whether a member could start with a configuration, and exit.
    Check(Box<Check>),
    /// Print these warnings, show the members that discovery returns, and exit.
    CheckDiscovery(Box<Config>, String),
    /// Describe all commands of the program, and exit.
    Describe(Description),
    /// Print this and exit.
    Done(Done),
}

/// A member to run.
#[derive(Debug)]
pub struct Run {
    pub config: Config,
    /// Log lines from reading the configuration, to be logged first, in this order.
    pub notes: Vec<Line>,
}

/// Reads the configuration of this process. An explicit log format applies to the journal from then
/// on, and so also to an error in the other settings.
pub fn of_this_process() -> Start {
    let sources = process::sources();
    read(&sources, &|settings| {
        settings.provenance.unit = unit::of_this_member(&sources).map(|unit| unit.stem);
        if settings.is_set("log-format") {
            logging::set_journal_format(match settings.text("log-format") {
                "console" => Format::Console,
                _ => Format::Json,
            });
        }
    })
}

/// Reads a configuration from the given sources.
pub fn start(sources: &Sources<'_>) -> Start {
    read(sources, &|_| {})
}

/// `before_validation` gets the settings of a member that is to run.
fn read(sources: &Sources<'_>, before_validation: &dyn Fn(&mut Settings)) -> Start {
    match sources.words.get(1).map(String::as_str) {
        Some("config") => match inspect::run(sources) {
            Inspected::Check(check) => Start::Check(check),
            Inspected::Describe(description) => Start::Describe(description),
            Inspected::Done(done) => Start::Done(done),
        },
        Some("discovery") => match inspect::discovery(sources) {
            Ok((given, warnings)) => match start_member(&given, &|_| {}) {
                Start::Run(run) => Start::CheckDiscovery(Box::new(run.config), warnings),
                Start::Done(mut done) => {
                    done.stderr.insert_str(0, &warnings);
                    Start::Done(done)
                }
                start => start,
            },
            Err(done) => Start::Done(done),
        },
        _ => start_member(sources, before_validation),
    }
}

fn start_member(sources: &Sources<'_>, before_validation: &dyn Fn(&mut Settings)) -> Start {
    let mut flags = Settings::defaults();
    let words = sources.words.get(1..).unwrap_or_default();
    let positional = match command_line::read(words, &mut flags) {
        Ok(command_line::Words::Flags(positional)) => positional,
        Ok(command_line::Words::Help) => {
            return Start::Done(Done {
                stdout: help::flags(),
                stderr: format!("{}\n", help::USAGE),
                ..Done::default()
            });
        }
        Err(reason) => {
            return Start::Done(Done {
                status: exit_status(&failure::usage_problem(&reason, sources), &[]),
                ..Done::failed(EXIT_USAGE, format!("{reason}\n{}", help::USAGE))
            });
        }
    };
    let mut notes = Vec::new();
    if let Some(word) = positional {
        notes.push(resolve::running(&sources.words));
        return Start::Done(Misconfiguration::Positional(word).into_done(notes, &flags));
    }
    if flags.bool("version") {
        return Start::Done(Done::printed(version_text()));
    }
    let mut raw = gather(sources, flags, &mut notes);
    let as_line = |it: &Diagnostic| it.add_advice_to(Line::warn(it.text.clone()));
    notes.extend(raw.unintended.iter().map(as_line));
    before_validation(&mut raw.settings);
    match raw.resolve(sources, &mut notes) {
        Ok(config) => Start::Run(Box::new(Run { config, notes })),
        Err(rejected) => {
            let (failure, settings) = *rejected;
            Start::Done(failure.into_done(notes, &settings))
        }
    }
}
