//! A start that ends because a check has found a problem, as opposed to an operation that fails.

use etcd_config::Config;
use etcd_platform::diagnostic::Diagnostic;

/// A problem that has its setting and its fix already.
#[derive(Debug, thiserror::Error)]
#[error("{}", problem.text)]
pub(crate) struct Refusal {
    pub(crate) problem: Box<Diagnostic>,
    /// Whether a restart cannot help unless something is changed.
    pub(crate) is_final: bool,
    pub(crate) step: StartupStep,
}

/// Where a start has ended, as far as etcd's log lines tell the steps apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartupStep {
    Checks,
    Bootstrap,
    Discovery,
}

impl Refusal {
    /// Only an operator can end the problem.
    pub(crate) fn lasting(problem: Diagnostic) -> Self {
        Self {
            // Even if a running member would only warn about it.
            problem: Box::new(problem.critical_if(true)),
            is_final: true,
            step: StartupStep::Checks,
        }
    }

    /// The problem may end by itself, for example when a disk is mounted or a name resolves.
    pub(crate) fn transient(problem: Diagnostic) -> Self {
        Self {
            is_final: false,
            ..Self::lasting(problem)
        }
    }

    pub(super) fn in_step(self, step: StartupStep) -> Self {
        Self { step, ..self }
    }

    /// Adds where the operator has set the options that are involved.
    pub(super) fn about(mut self, config: &Config, options: &[&'static str]) -> Self {
        *self.problem = self.problem.about(config.settings.subject(options));
        self
    }
}
