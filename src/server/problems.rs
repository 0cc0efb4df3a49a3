//! The current problems of a running member, for its status line and its log.

use std::collections::BTreeMap;

use tokio::sync::watch;

use etcd_config::Settings;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::logging::{self, Line, message_id};

/// What has found a problem. Each source replaces only its own problems.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProblemSource {
    Pitfalls,
    Cluster,
    Reload,
}

#[derive(Clone, Default)]
pub(super) struct Problems(watch::Sender<BTreeMap<ProblemSource, Vec<Diagnostic>>>);

impl Problems {
    /// Logs the problems that are new.
    pub(super) fn replace(&self, source: ProblemSource, found: Vec<Diagnostic>) {
        self.0.send_modify(|all| {
            let known = all.entry(source).or_default();
            // A text may contain the time or a local port.
            let is_new = |new: &&Diagnostic| {
                !known.iter().any(|old| {
                    old.code == new.code
                        && old.subject.options() == new.subject.options()
                        && old.fix == new.fix
                })
            };
            for problem in found
                .iter()
                .filter(|new| source == ProblemSource::Reload || is_new(new))
            {
                let text = problem.text.clone();
                let line = match source {
                    ProblemSource::Reload => {
                        Line::warn(text).message_id(message_id::RESTART_NEEDED)
                    }
                    ProblemSource::Cluster => {
                        Line::warn(text).message_id(message_id::PROBLEM_FOUND)
                    }
                    ProblemSource::Pitfalls => Line::warn("found a configuration problem")
                        .with("problem", text)
                        .message_id(message_id::PROBLEM_FOUND),
                };
                logging::emit(problem.add_advice_to(line));
            }
            *known = found;
        });
    }

    /// The problems in the order of `etcd config check`, without risks that an operator may have
    /// accepted.
    pub(super) fn current(&self) -> Vec<Diagnostic> {
        let mut problems = Vec::from_iter(self.0.borrow().values().flatten().cloned());
        let risks = [Code::PeerPortOpen, Code::PeerPortUnauthenticated];
        problems.retain(|problem| !risks.contains(&problem.code));
        problems.sort_by_key(Diagnostic::rank);
        problems
    }

    /// Those that can keep the member from reaching a quorum.
    pub(super) fn obstacles(&self) -> Vec<Diagnostic> {
        let mut problems = self.current();
        problems.retain(|problem| match &problem.code {
            Code::CertificateRejected
            | Code::PeerRejected
            | Code::PeerScheme
            | Code::SettingsNotRead => true,
            code => !code.is_pitfall(),
        });
        problems
    }

    /// Resolves after the next call of [`Self::replace`].
    pub(super) fn replaced(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.0.subscribe();
        async move { changes.changed().await.unwrap_or_default() }
    }
}

/// Makes a check part of the fix, because a restart with corrected settings may fail, leave the
/// keys behind, or cost the quorum.
pub(super) fn with_check(problem: Diagnostic, settings: &Settings) -> Diagnostic {
    let check = settings.check_instruction();
    let fix = match &problem.fix {
        Some(fix) => format!("{fix}; then {check}"),
        None => check,
    };
    problem.with_fix(fix)
}
