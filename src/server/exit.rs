//! The exit status of a member, and what it reports to the log and the service manager.
//!
//! Status 78 prevents a restart by the service manager. It is used for errors that persist until an
//! operator intervenes.

use std::path::PathBuf;
use std::process::ExitCode;

use nix::errno::Errno;

use super::downgrade::ConversionError;
use crate::diagnosis::joining;
use crate::startup::{StartupError, StartupStep, remedy};
use etcd_config::{Config, EXIT_CONFIG, EXIT_FAILURE};
use etcd_member::node::{Failure, FileFailure};
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::logging::{self, Line, message_id};
use etcd_platform::systemd::{Notifier, exit_status};

const NOT_STARTED: &str = "the server cannot start";
const FAILED: &str = "the server has failed";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Why a member stopped or did not start.
#[derive(Debug)]
pub(super) enum Stop {
    NotStarted(StartupError),
    /// A running member has failed.
    Ended(Failure),
    /// A thread has ended without a reason.
    ThreadExited,
    /// The others have removed this member. Its data is here.
    Removed(PathBuf),
    /// The data is not ready for the older etcd of a downgrade.
    NotConverted(ConversionError),
}

impl From<StartupError> for Stop {
    fn from(error: StartupError) -> Self {
        Self::NotStarted(error)
    }
}

/// What is reported when a member exits.
#[derive(Debug)]
struct ExitReport {
    /// etcd's last line.
    heading: &'static str,
    problem: Diagnostic,
    /// Whether a restart cannot help unless something is changed.
    is_final: bool,
    errno: Option<Errno>,
}

impl Stop {
    pub(super) fn ended(failure: Option<Failure>) -> Self {
        failure.map_or(Self::ThreadExited, Self::Ended)
    }

    /// Reports to log and service manager why the member stopped or did not start. Returns the exit
    /// status.
    pub(super) fn report(self, config: &Config) -> ExitCode {
        if let Self::NotStarted(StartupError::Refused(refusal)) = &self
            && refusal.step != StartupStep::Checks
        {
            logging::emit(Line::error("bootstrap failed").display("error", refusal));
        }
        let report = ExitReport::of(self, config);
        let problem = &report.problem;
        let status = exit_status(problem, config.settings.misread_lines());
        Notifier::default().failed(report.errno.map_or(0, |errno| errno as i32), &status);
        let (id, exit_code) = if report.is_final {
            (message_id::CONFIGURATION_WRONG, EXIT_CONFIG)
        } else {
            (message_id::FAILED, EXIT_FAILURE)
        };
        let line = Line::fatal(report.heading).with("error", problem.text.as_str());
        logging::emit(problem.add_advice_to(line).exit_reason(id));
        ExitCode::from(exit_code)
    }
}

impl ExitReport {
    fn of(stop: Stop, config: &Config) -> Self {
        let of_error = |heading, error: &StartupError| Self {
            heading,
            problem: remedy::explain(config, error),
            is_final: error.is_final(),
            errno: error.file().errno,
        };
        match stop {
            Stop::NotStarted(error) => match &error {
                StartupError::Refused(refusal) if refusal.step == StartupStep::Discovery => {
                    of_error("discovery failed", &error)
                }
                _ => of_error(NOT_STARTED, &error),
            },
            // The next start would meet the same failure, so the remedies are those of a start.
            Stop::Ended(failure) => {
                let error = StartupError::Member(failure.into());
                of_error(
                    if error.is_final() {
                        NOT_STARTED
                    } else {
                        FAILED
                    },
                    &error,
                )
            }
            Stop::ThreadExited => Self {
                heading: FAILED,
                problem: Diagnostic::critical(Code::MemberFailed, "a thread exited"),
                is_final: false,
                errno: None,
            },
            Stop::NotConverted(error) => Self {
                heading: FAILED,
                problem: Diagnostic::critical(Code::MemberFailed, error.to_string()),
                is_final: false,
                errno: FileFailure::behind(&error).errno,
            },
            Stop::Removed(member_dir) => {
                let (heading, fix) = if config.is_enrolled() {
                    (NOT_STARTED, joining::rejoin_enrolled())
                } else {
                    (
                        "the server has stopped permanently",
                        joining::rejoin(&member_dir),
                    )
                };
                Self {
                    heading,
                    problem: Diagnostic::critical(Code::MemberRemoved, REMOVED).with_fix(fix),
                    is_final: true,
                    errno: None,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::bootstrap::tests::config;
    use crate::startup::sockets::ListenError;
    use crate::startup::{DataDirError, Refusal};
    use etcd_base::types::MemberId;
    use etcd_http::listener::BindError;
    use etcd_member::node::{Exclusion, StartError, UnusableData};
    use etcd_platform::net::Address;
    use etcd_storage::store::StoreError;

    fn not_started(error: impl Into<StartupError>) -> Stop {
        Stop::NotStarted(error.into())
    }

    fn unwritable(errno: Errno) -> Stop {
        not_started(DataDirError::Unwritable {
            path: "/d".into(),
            error: errno.into(),
        })
    }

    /// Each way in which a member can end other than on request: whether the next start may go
    /// better, and what the status text of the unit has to name.
    #[test]
    fn only_transient_failures_allow_a_restart() {
        let problem = || {
            Diagnostic::critical(Code::StartFailed, "already bootstrapped").with_fix("replace it")
        };
        let unlisted = StartError::from(UnusableData::UnlistedVoter(MemberId(1)));
        let inconsistent = || Failure::Inconsistent(MemberId(1));
        for (stop, is_final, named) in [
            // The settings, or data that this program must not start with.
            (
                not_started(StartupError::setting("unknown cipher")),
                true,
                "unknown cipher",
            ),
            (not_started(unlisted), true, "is a voter"),
            // The cluster rejects the member: permanently, or until its other members run.
            (
                not_started(Refusal::lasting(problem())),
                true,
                "bootstrapped; replace it",
            ),
            (
                not_started(Refusal::transient(problem())),
                false,
                "bootstrapped; replace it",
            ),
            // Removed while it ran, or while it was off.
            (
                Stop::Removed("/d/member".into()),
                true,
                "move /d/member away",
            ),
            (
                not_started(StartError::from(Exclusion::Removed(MemberId(1)))),
                true,
                "removed from the cluster",
            ),
            // What a thread found out about this member and its cluster, at its start or later.
            (
                not_started(StartError::from(inconsistent())),
                true,
                "inconsistency",
            ),
            (Stop::Ended(inconsistent()), true, "inconsistency"),
            (
                Stop::Ended(Failure::new("wal", "I/O error")),
                false,
                "wal: I/O error",
            ),
            (Stop::ended(None), false, "a thread exited"),
            // A disk that may be mounted or freed later.
            (unwritable(Errno::ENOSPC), false, "no space left"),
            (unwritable(Errno::EACCES), false, "permission denied"),
        ] {
            let report = ExitReport::of(stop, &config(&[]));
            assert_eq!(report.is_final, is_final, "{report:?}");
            assert!(report.problem.to_string().contains(named), "{report:?}");
        }
    }

    #[test]
    fn the_service_manager_gets_the_errno_of_the_failed_operation() {
        let source = BindError {
            address: Address::Tcp("localhost".to_owned(), 2380),
            step: "bind",
            source: Errno::EADDRINUSE.into(),
        };
        let in_use = ListenError::Bind {
            option: "listen-peer-urls",
            source,
        };
        let full = Failure::new("checkpoint", StoreError::NoSpace("/d".into()));
        let locked = StartError::from(StoreError::InUse("/permission denied".into()));
        for (stop, errno) in [
            (unwritable(Errno::EROFS), Some(Errno::EROFS)),
            (not_started(in_use), Some(Errno::EADDRINUSE)),
            (Stop::Ended(full), Some(Errno::ENOSPC)),
            (
                Stop::Ended(Failure::DiskFull("/d".into())),
                Some(Errno::ENOSPC),
            ),
            (not_started(locked), None),
        ] {
            let report = ExitReport::of(stop, &config(&[]));
            assert_eq!(report.errno, errno, "{report:?}");
        }
    }
}
