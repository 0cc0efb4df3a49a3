//! Configuration errors: etcd's text and, beyond etcd, where the mistake is and how to fix it.

use std::fmt;

use super::command_line::UsageError;
use super::environment::{EnvironmentError, FLAGS};
use super::exit::{Done, EXIT_CONFIG, EXIT_FAILURE};
use super::file::{FileError, LocatedFileError};
use super::provenance::Provenance;
use super::settings::Settings;
use super::sources::{Sources, lookup};
use super::suggestion;
use super::table::OPTIONS;
use super::validate::ConfigError;
use super::value::Kind;
use etcd_base::go::quote;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};
use etcd_platform::logging::{Line, message_id};
use etcd_platform::systemd::exit_status;

/// What went wrong while the configuration was read.
#[derive(Debug)]
pub(super) enum Misconfiguration {
    /// A positional argument.
    Positional(String),
    /// An environment variable.
    Environment(EnvironmentError),
    /// The configuration file.
    File(LocatedFileError),
    /// The configuration as a whole.
    Config(ConfigError),
}

/// The failure etcd would report: the first conflict, or else the last failure.
pub(super) fn reported(failures: Vec<Misconfiguration>) -> Option<Misconfiguration> {
    let at = failures.iter().position(Misconfiguration::is_conflict);
    let at = at.unwrap_or(failures.len().saturating_sub(1));
    failures.into_iter().nth(at)
}

impl Misconfiguration {
    /// Whether both a flag and its variable are set.
    pub(super) fn is_conflict(&self) -> bool {
        matches!(self, Self::Environment(EnvironmentError::Conflict { .. }))
    }

    /// Ends the process: logs the lines so far and the failure, and exits with status 78 unless a
    /// file is unreadable: it may not be mounted yet.
    pub(super) fn into_done(self, mut lines: Vec<Line>, settings: &Settings) -> Done {
        let problem = self.problem(settings);
        let text = problem.text.as_str();
        let line = match &self {
            Self::Environment(EnvironmentError::Conflict { variable }) => {
                Line::fatal(text.to_owned()).with("environment-variable", variable.as_str())
            }
            _ => Line::warn("failed to verify flags").with("error", text),
        };
        let file_error = match &self {
            Self::File(rejection) => Some(&rejection.error),
            _ => None,
        };
        let (exit_code, id) = match file_error {
            Some(FileError::Open { .. }) => (EXIT_FAILURE, message_id::FAILED),
            _ => (EXIT_CONFIG, message_id::CONFIGURATION_WRONG),
        };
        lines.push(problem.add_advice_to(line).exit_reason(id));
        if let Self::Config(error) = &self
            && error.option == "advertise-client-urls"
            && settings.urls(error.option).is_empty()
        {
            let line = Line::warn("advertise client URLs are not set");
            lines.push(line.with("error", text));
        }
        Done {
            lines,
            status: exit_status(&problem, settings.misread_lines()),
            stderr: match file_error {
                Some(FileError::Urls { .. }) => format!("{text}\n"),
                _ => String::new(),
            },
            exit_code,
            ..Done::default()
        }
    }

    /// The mistake, where it is, and how to fix it.
    pub(super) fn problem(&self, settings: &Settings) -> Diagnostic {
        let (set_by, fix) = self.advice(settings);
        Diagnostic {
            subject: set_by.map_or(Subject::ThisMember, Subject::place),
            fix,
            ..Diagnostic::critical(Code::InvalidSetting, self.to_string())
        }
    }

    /// The flag, variable or file at fault, if known, and what to do.
    fn advice(&self, settings: &Settings) -> (Option<String>, Option<Fix>) {
        match self {
            Self::Positional(word) => {
                let fix = match (word.strip_prefix('-'), word.split_once('=')) {
                    _ if word.starts_with(['‐', '–', '—', '−']) => {
                        "replace the typographic dash with --".to_owned()
                    }
                    (Some(_), _) => "remove the - or -- before it".to_owned(),
                    (None, Some((name, _))) => format!("write --{name}=…"),
                    (None, None) => "remove it; a bool flag takes its value after =, as in \
                                     --pre-vote=false"
                        .to_owned(),
                };
                (Some("command line".to_owned()), Some(fix.into()))
            }
            Self::Environment(EnvironmentError::Conflict { variable }) => {
                let fix = "unset the variable or remove the flag".into();
                (Some(settings.provenance.describe(variable)), Some(fix))
            }
            Self::Environment(EnvironmentError::Value {
                variable, value, ..
            }) => {
                let option = OPTIONS.iter().find(|option| option.variable() == *variable);
                let fix = option.map(|option| {
                    let suggested = suggestion::for_invalid_value(option, value, settings);
                    with_example(&expects(option.kind), settings, option.name, suggested)
                });
                (Some(settings.provenance.describe(variable)), fix)
            }
            Self::File(rejection) => {
                let (set_by, fix) = rejection_advice(rejection);
                (set_by, Some(fix.into()))
            }
            Self::Config(error) => {
                let suggested = suggestion::for_rejected_option(error.option, settings);
                let fix = with_example(error.fix, settings, error.option, suggested);
                (settings.set_by(error.option), Some(fix))
            }
        }
    }
}

/// An invalid command line. The packaged units take its flags from variables.
pub(super) fn usage_problem(error: &UsageError, sources: &Sources<'_>) -> Diagnostic {
    let provenance = Provenance::of(sources);
    let given = FLAGS
        .iter()
        .filter(|name| !lookup(&sources.variables, name).is_empty());
    let places = Vec::from_iter(given.map(|name| provenance.describe(name)));
    let set_by = (!places.is_empty()).then(|| places.join(" or "));
    let fix = "correct or remove the flag; `etcd --help` lists all flags";
    Diagnostic::critical(Code::InvalidSetting, error.to_string())
        .about(set_by.map_or(Subject::ThisMember, Subject::place))
        .with_fix(fix)
}

fn with_example(
    fix: &str,
    settings: &Settings,
    option: &'static str,
    value: Option<String>,
) -> Fix {
    match value {
        Some(value) => settings
            .assign(option, &value)
            .explained(format!("{fix}; for example,")),
        None => fix.into(),
    }
}

fn rejection_advice(rejection: &LocatedFileError) -> (Option<String>, String) {
    let path = rejection.path.display();
    let set_by = match rejection.line {
        Some(line) => format!("{path}:{line}"),
        None => path.to_string(),
    };
    let key = rejection.key.as_deref();
    let option = OPTIONS
        .iter()
        .find(|option| key.is_some() && option.file_path() == key);
    let fix = match (&rejection.error, option) {
        (FileError::Open { .. }, _) => {
            "correct the path in --config-file or ETCD_CONFIG_FILE, or make the file readable"
                .to_owned()
        }
        (FileError::Kind { .. }, Some(option)) if option.list_in_file => {
            "write a YAML list: [\"a\", \"b\"]".to_owned()
        }
        (FileError::Kind { .. }, Some(option)) => match option.kind {
            Kind::Duration => "write whole nanoseconds: 5s is 5000000000".to_owned(),
            Kind::Bool => "write true or false, without quotes".to_owned(),
            Kind::Int | Kind::Int64 | Kind::Uint | Kind::Uint32 | Kind::Uint64 => {
                "write a whole number, without quotes".to_owned()
            }
            _ => "write a string in quotes".to_owned(),
        },
        (_, Some(option)) => expects(option.kind),
        (FileError::Encoding(_), None) => "save the file as UTF-8".to_owned(),
        (FileError::Yaml(_), None) => {
            "write YAML: one KEY: VALUE per line, with ASCII spaces".to_owned()
        }
        (_, None) => "add indented KEY: VALUE lines below it, or remove it".to_owned(),
    };
    (Some(set_by), fix)
}

/// The end of a process whose log cannot be opened: etcd's message, where the outputs were set, and
/// what to do.
pub fn log_rejected(settings: &Settings, error: impl fmt::Display) -> Done {
    let option = "log-outputs";
    let set_by = settings.set_by(option);
    let fix = "use a file in an existing directory, or stderr";
    let line = Line::warn("failed to verify flags").with("error", error.to_string());
    let line = match &set_by {
        Some(set_by) => line.with("set-by", set_by.as_str()),
        None => line.with("option", option),
    };
    let problem = Diagnostic::critical(Code::StartFailed, error.to_string())
        .about(Subject::Settings {
            options: vec![option],
            set_by,
        })
        .with_fix(fix);
    Done {
        lines: vec![line.with("fix", fix).exit_reason(message_id::FAILED)],
        status: exit_status(&problem, &[]),
        exit_code: EXIT_FAILURE,
        ..Done::default()
    }
}

/// Describes a valid value of this kind.
fn expects(kind: Kind) -> String {
    match kind {
        Kind::Bool => "write true or false".to_owned(),
        Kind::Int | Kind::Int64 => "write a whole number".to_owned(),
        Kind::Uint | Kind::Uint32 | Kind::Uint64 => {
            "write a whole number that is not negative".to_owned()
        }
        Kind::Duration => "write a duration with its unit, such as 100ms, 5s or 1m30s".to_owned(),
        Kind::UrlSet => "write URLs such as http://10.0.0.1:2379, separated by commas".to_owned(),
        Kind::Origins => "write * or origins such as https://a.example:443".to_owned(),
        Kind::Choice(words) | Kind::Stages(words) => format!("write {}", words.join(" or ")),
        Kind::Gates => "write feature gates listed by --help as Name=true,Name=false".to_owned(),
        Kind::Text | Kind::TextSet | Kind::TextList | Kind::Ignored => "write a string".to_owned(),
    }
}

impl fmt::Display for Misconfiguration {
    /// etcd's text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Positional(word) => write!(f, "{} is not a valid flag", quote(word)),
            Self::Environment(error) => error.fmt(f),
            Self::File(rejection) => rejection.error.fmt(f),
            Self::Config(error) => error.fmt(f),
        }
    }
}
