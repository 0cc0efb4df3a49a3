//! The exit status of a member, and what it reports to the log and the service manager.
//!
//! Status 78 prevents a restart by the service manager. It is used for errors that persist until an
//! operator intervenes. Data corruption is not one of them, because the cause may be transient,
//! such as a loose cable.

use std::path::PathBuf;
use std::process::ExitCode;

use crate::diagnosis::joining;
use crate::startup::bootstrap::StartRejection;
use crate::startup::remedy;
use etcd_api::rpc::TokenOptionError;
use etcd_config::{Config, Diagnostic, EXIT_CONFIG, EXIT_FAILURE, Fix};
use etcd_member::node::{Exclusion, Failure, StartError};
use etcd_platform::logging::{self, Line, message_id};
use etcd_platform::systemd::Notifier;
use etcd_platform::tls::TlsError;

const NOT_STARTED: &str = "the server cannot start";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Why a member stopped or did not start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// A restart cannot help unless something is changed: exits with status 78, on which service
    /// managers do not retry.
    Configuration(String),
    /// A restart may help, for example once a disk has space or a name resolves: exits with
    /// status 1.
    Failure(String),
    /// A running member failed: exits with status 1, like [`Stop::Failure`].
    Ended(String),
    /// A check has found a problem with its fix. With the exit status.
    Found(Box<Diagnostic>, u8),
    /// The member does not match its cluster.
    Rejected(StartRejection),
    /// Its data cannot take part in the cluster any more; like [`Stop::Configuration`].
    Excluded(Exclusion),
    /// The others have removed this member. Its data is here.
    Removed(PathBuf),
}

impl From<StartRejection> for Stop {
    fn from(rejection: StartRejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        match failure.exclusion {
            Some(exclusion) => Self::Excluded(exclusion),
            None if failure.is_final => Self::Configuration(failure.to_string()),
            None => Self::Failure(failure.to_string()),
        }
    }
}

impl From<StartError> for Stop {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Rejected(text) => Self::Configuration(text),
            StartError::Excluded(exclusion) => Self::Excluded(exclusion),
            StartError::Corrupt(_) => Self::Failure(error.to_string()),
            StartError::Failed(failure) => failure.into(),
        }
    }
}

impl From<TokenOptionError> for Stop {
    fn from(error: TokenOptionError) -> Self {
        match error {
            TokenOptionError::Invalid(text) => Self::Configuration(text),
            TokenOptionError::KeyFile(text) => Self::Failure(text),
        }
    }
}

impl From<TlsError> for Stop {
    fn from(error: TlsError) -> Self {
        Self::Failure(error.to_string())
    }
}

/// What is reported when a member exits.
#[derive(Debug, PartialEq, Eq)]
struct ExitReport {
    /// etcd's last line.
    heading: &'static str,
    error: String,
    /// What to do, unless the error says it.
    fix: Option<Fix>,
    /// The options that are involved, if they are known.
    options: &'static [&'static str],
    /// Where they are set, if the check has said that itself.
    set_by: Option<String>,
    exit_code: u8,
}

impl Stop {
    /// Why a running member ended on its own; none: a thread has ended without a reason.
    pub(crate) fn ended(failure: Option<Failure>) -> Self {
        match failure.map(Self::from) {
            Some(Self::Failure(text)) => Self::Ended(text),
            Some(stop) => stop,
            None => Self::Ended("a thread exited".to_owned()),
        }
    }

    /// On an enrolled host, replaces advice to use `etcdctl member`, which would leave the PKI
    /// behind.
    fn for_host(self, config: &Config) -> Self {
        if config.is_enrolled() {
            self.for_enrolled_host()
        } else {
            self
        }
    }

    fn for_enrolled_host(self) -> Self {
        match self {
            Self::Removed(_) | Self::Excluded(Exclusion::Removed(_)) => {
                let fix = joining::rejoin_enrolled();
                Self::Found(
                    Box::new(Diagnostic::error(REMOVED).with_fix(fix)),
                    EXIT_CONFIG,
                )
            }
            Self::Excluded(Exclusion::Diverged { cause, .. }) => {
                let problem = Diagnostic::error(
                    cause
                        .trim_end_matches("Otherwise, ")
                        .trim_end_matches([';', ':', '.', ' ']),
                );
                Self::Found(Box::new(problem.with_fix(replacement())), EXIT_CONFIG)
            }
            Self::Rejected(rejection) if rejection.changes_members => StartRejection {
                fix: Box::new(replacement()),
                ..rejection
            }
            .into(),
            other => other,
        }
    }

    fn account(self) -> ExitReport {
        let account = |heading, error, exit_code| ExitReport {
            heading,
            error,
            fix: None,
            options: &[],
            set_by: None,
            exit_code,
        };
        match self {
            Self::Configuration(error) => account(NOT_STARTED, error, EXIT_CONFIG),
            Self::Excluded(exclusion) => account(NOT_STARTED, exclusion.to_string(), EXIT_CONFIG),
            Self::Failure(error) => account(NOT_STARTED, error, EXIT_FAILURE),
            Self::Ended(error) => account("the server has failed", error, EXIT_FAILURE),
            Self::Found(problem, exit_code) => ExitReport {
                fix: problem.fix,
                set_by: problem.set_by,
                ..account(NOT_STARTED, problem.text, exit_code)
            },
            Self::Rejected(rejection) => {
                let heading = if rejection.is_from_discovery {
                    "discovery failed"
                } else {
                    NOT_STARTED
                };
                ExitReport {
                    fix: Some(*rejection.fix),
                    options: rejection.options,
                    ..account(heading, rejection.text, rejection.exit_code)
                }
            }
            Self::Removed(member_dir) => ExitReport {
                fix: Some(joining::rejoin(&member_dir)),
                ..account(
                    "the server has stopped permanently",
                    REMOVED.to_owned(),
                    EXIT_CONFIG,
                )
            },
        }
    }

    /// The error with its setting and its fix, as a start would report it.
    pub(crate) fn into_problem(self, config: &Config) -> Diagnostic {
        self.for_host(config).account().explained(config)
    }

    /// Reports to log and service manager why the member stopped or did not start. Returns the exit
    /// status.
    pub(crate) fn report(self, config: &Config) -> ExitCode {
        if let Self::Rejected(rejection) = &self {
            logging::emit(Line::error("bootstrap failed").with("error", rejection.text.as_str()));
        }
        let account = self.for_host(config).account();
        let problem = account.explained(config);
        let status = problem.status_of_exit(config.settings.misread_lines());
        Notifier::default().failed(errno(&account.error), &status);
        let id = match account.exit_code {
            EXIT_CONFIG => message_id::CONFIGURATION_WRONG,
            _ => message_id::FAILED,
        };
        let line = Line::fatal(account.heading).with("error", account.error);
        logging::emit(problem.to_problem().add_advice_to(line).exit_reason(id));
        ExitCode::from(account.exit_code)
    }
}

impl ExitReport {
    fn explained(&self, config: &Config) -> Diagnostic {
        let mut problem = self.problem().about(&config.settings, self.options);
        problem.set_by = self.set_by.clone().or(problem.set_by);
        remedy::explain(config, problem)
    }

    fn problem(&self) -> Diagnostic {
        let mut problem = Diagnostic::error(&*self.error);
        problem.fix.clone_from(&self.fix);
        problem
    }
}

/// The remedies for an enrolled host whose data does not fit its cluster. They are alternatives, of
/// which some discard data, so a person has to choose.
fn replacement() -> Fix {
    "if this member's data is lost or has diverged, run `etcd cluster repair --replace`; to finish a join, repeat \
     `etcd cluster join`; if the members with data are too few for a quorum, run `etcd cluster recover` on one \
     of them; if the cluster was recovered without this member, run `etcd cluster leave --force`; to roll \
     back the whole cluster, run `etcd cluster restore`"
        .into()
}

/// The errno to report to the service manager.
fn errno(text: &str) -> i32 {
    remedy::errno(text).map_or(0, |errno| errno as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::types::MemberId;

    /// Each way in which a member can end other than on request: whether the next start may go
    /// better, and what the status text of the unit has to name.
    #[test]
    fn only_transient_failures_allow_a_restart() {
        let text = str::to_owned;
        let rejection = |exit_code| StartRejection {
            text: text("member 1 has already been bootstrapped"),
            fix: Box::new("replace it".into()),
            options: &[],
            is_from_discovery: false,
            changes_members: false,
            exit_code,
        };
        for (stop, exit_code, named) in [
            // The settings, or data that this program must not start with.
            (
                Stop::Configuration(text("unknown cipher")),
                78,
                "unknown cipher",
            ),
            (
                StartError::Rejected(text("another etcd")).into(),
                78,
                "another etcd",
            ),
            // The cluster rejects the member: permanently, or until its other members run.
            (
                rejection(EXIT_CONFIG).into(),
                78,
                "bootstrapped; replace it",
            ),
            (
                rejection(EXIT_FAILURE).into(),
                1,
                "bootstrapped; replace it",
            ),
            // Removed while it ran, or while it was off.
            (
                Stop::Removed("/d/member".into()),
                78,
                "removed from the cluster",
            ),
            (Stop::Removed("/d/member".into()), 78, "move /d/member away"),
            // What a thread found out about this member and its cluster, at its start or later.
            (Failure::rejected(text("lost data")).into(), 78, "lost data"),
            (
                Stop::ended(Some(Failure::rejected(text("lost data")))),
                78,
                "lost data",
            ),
            (
                Stop::ended(Some(Failure::new("wal", "I/O error"))),
                1,
                "wal: I/O error",
            ),
            (Stop::ended(None), 1, "a thread exited"),
            // A disk, an address, a name.
            (Stop::Failure(text("no space left")), 1, "no space left"),
        ] {
            let account = stop.account();
            assert_eq!(account.exit_code, exit_code, "{account:?}");
            assert!(account.problem().to_string().contains(named), "{account:?}");
        }
    }

    #[test]
    fn an_enrolled_host_is_never_advised_to_change_members_by_hand() {
        let rejection = StartRejection {
            text: "member 1 has already been bootstrapped".to_owned(),
            fix: Box::new("run etcdctl member replace".into()),
            options: &[],
            is_from_discovery: false,
            changes_members: true,
            exit_code: EXIT_CONFIG,
        };
        let diverged = Exclusion::Diverged {
            cause: "this member has lost data; ".to_owned(),
            remedy: "replace it with etcdctl member replace".to_owned(),
        };
        let stops = [
            StartError::from(Exclusion::Removed(MemberId(1))).into(),
            Failure::from(diverged).into(),
        ]
        .into_iter();
        for stop in stops.chain([Stop::Removed("/d".into()), rejection.into()]) {
            let account = stop.for_enrolled_host().account();
            let text = account.problem().to_string();
            assert!(
                text.contains("etcd cluster") && !text.contains("etcdctl"),
                "{text}"
            );
            assert_eq!(account.exit_code, EXIT_CONFIG);
        }
    }

    #[test]
    fn errno_is_derived_from_the_error_text() {
        for (text, number) in [
            (
                "mkdir /data/etcd: read-only file system; add a drop-in",
                libc::EROFS,
            ),
            (
                "open /d/state.redb: Permission denied (os error 13)",
                libc::EACCES,
            ),
            (
                "listen tcp 127.0.0.1:2379: bind: address already in use",
                libc::EADDRINUSE,
            ),
            ("No space left on device (os error 28)", libc::ENOSPC),
            ("the log has a gap", 0),
        ] {
            assert_eq!(errno(text), number, "{text}");
        }
    }
}
