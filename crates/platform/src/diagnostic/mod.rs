//! A problem with its fix: the one type that `etcd config check`, `etcdctl doctor`,
//! `etcd cluster status`, the status line and the console show (ADR 62).
//!
//! Decisions depend on the [`Code`], the [`Severity`] and the [`Subject`]. The text is only for
//! people.

mod code;
mod fix;
mod shell;

use std::fmt;

use crate::logging::Line;
use etcd_base::go::escape_controls;

pub use code::{Code, Urgency};
pub use fix::{Fix, FixStep};
pub use shell::{shell_command, shell_operands, shell_path, shell_word};

/// A mistake, a failure or a risk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    pub code: Code,
    pub severity: Severity,
    pub subject: Subject,
    /// It names options as flags, as etcd does, because operators and scripts search for it.
    pub text: String,
    pub fix: Option<Fix>,
}

/// The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is broken. `etcd config check` calls this an error.
    Critical,
    /// Something is about to break, or works badly.
    Warning,
    /// No action is required.
    Notice,
}

/// What has a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The member that is checked, or that reports the problem.
    ThisMember,
    /// Settings of that member.
    Settings {
        /// Empty for a line that sets no option.
        options: Vec<&'static str>,
        /// The flags, variables or lines; `None` if the options have their defaults.
        set_by: Option<String>,
    },
    Cluster,
    /// An endpoint, another member, a backup or a file.
    Named(String),
}

impl Diagnostic {
    /// A problem of [`Subject::ThisMember`], without a fix.
    pub fn new(severity: Severity, code: Code, text: impl Into<String>) -> Self {
        Self {
            code,
            severity,
            subject: Subject::ThisMember,
            text: text.into(),
            fix: None,
        }
    }

    pub fn critical(code: Code, text: impl Into<String>) -> Self {
        Self::new(Severity::Critical, code, text)
    }

    pub fn warning(code: Code, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, code, text)
    }

    pub fn notice(code: Code, text: impl Into<String>) -> Self {
        Self::new(Severity::Notice, code, text)
    }

    /// The warning in a log line, whose fields `set-by` and `fix` become the subject and the fix.
    pub fn of_line(code: Code, line: &Line) -> Self {
        let mut line = line.clone();
        let mut take = |name| {
            let at = line.fields.iter().position(|field| field.0 == name)?;
            Some(line.fields.remove(at).1.to_string())
        };
        Self {
            subject: take("set-by").map_or(Subject::ThisMember, Subject::place),
            fix: take("fix").map(Fix::from),
            ..Self::warning(code, line.to_string())
        }
    }

    /// Makes the problem critical, or else a warning.
    #[must_use]
    pub fn critical_if(self, is_critical: bool) -> Self {
        let severity = if is_critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        Self { severity, ..self }
    }

    #[must_use]
    pub fn about(self, subject: Subject) -> Self {
        Self { subject, ..self }
    }

    #[must_use]
    pub fn with_fix(self, fix: impl Into<Fix>) -> Self {
        Self {
            fix: Some(fix.into()),
            ..self
        }
    }

    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }

    /// A sort key for the problems of one member. It puts causes before their consequences, and
    /// those before lasting risks.
    pub fn rank(&self) -> impl Ord + use<> {
        match &self.code {
            // The peers reject a member because of its certificate.
            Code::CertificateRejected => 2,
            Code::PeerRejected => 3,
            _ if self.is_critical() => 0,
            Code::WrongCluster | Code::ForceNewCluster => 1,
            Code::PeerPortOpen | Code::PeerPortUnauthenticated | Code::SharedClientUrl => 5,
            code if code.is_pitfall() || code.is_contradiction() => 3,
            _ => 4,
        }
    }

    /// Adds the fields `set-by` and `fix` to a log line, as far as they are known.
    pub fn add_advice_to(&self, mut line: Line) -> Line {
        if let Some(set_by) = self.subject.set_by() {
            line = line.with("set-by", set_by);
        }
        match &self.fix {
            Some(fix) => line.display("fix", fix),
            None => line,
        }
    }
}

impl fmt::Display for Diagnostic {
    /// One line, with the subject and the fix.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = match self.subject {
            Subject::Cluster | Subject::Named(_) => format!("{}: {}", self.subject, self.text),
            _ => self.text.clone(),
        };
        line.extend(self.subject.set_by().map(|it| format!("; set by {it}")));
        line.extend(self.fix.iter().map(|fix| format!("; {fix}")));
        f.write_str(&escape_controls(&line))
    }
}

impl Severity {
    /// The word in `doctor`'s output and in the console.
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

impl Subject {
    /// A flag, a variable or a line of the settings.
    pub fn place(set_by: impl Into<String>) -> Self {
        Self::Settings {
            options: Vec::new(),
            set_by: Some(set_by.into()),
        }
    }

    pub fn named(name: impl Into<String>) -> Self {
        Self::Named(name.into())
    }

    pub fn options(&self) -> &[&'static str] {
        match self {
            Self::Settings { options, .. } => options,
            _ => &[],
        }
    }

    /// Where the operator has made the settings.
    pub fn set_by(&self) -> Option<&str> {
        match self {
            Self::Settings { set_by, .. } => set_by.as_deref(),
            _ => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ThisMember => "this member",
            Self::Settings { set_by, .. } => set_by.as_deref().unwrap_or("the settings"),
            Self::Cluster => "the cluster",
            Self::Named(name) => name,
        })
    }
}
