//! A problem with its fix, as the checks find it and before it is put into words.

use std::fmt;

use etcd_platform::systemd::{STATUS_WORDS_MAX, Urgency, word_count};

use crate::fix::Fix;
use crate::problem::{Pitfall, Problem, ProblemKind};
use crate::settings::Settings;

/// The next step of a status line that has no room for the fix.
pub const IN_THE_JOURNAL: &str = "the journal has the details";

/// A mistake, or a setting without effect. [`Problem`] is the same as text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnostic {
    pub kind: ProblemKind,
    pub is_error: bool,
    /// It names options as flags, as etcd does, because operators and scripts search for it.
    pub text: String,
    pub set_by: Option<String>,
    pub fix: Option<Fix>,
}

impl Diagnostic {
    pub fn warning(text: impl Into<String>) -> Self {
        Problem::warning(text.into()).into()
    }

    pub fn error(text: impl Into<String>) -> Self {
        Self::warning(text).error_if(true)
    }

    /// A warning.
    pub fn of_kind(kind: ProblemKind, text: String, fix: impl Into<Fix>) -> Self {
        Self {
            kind,
            ..Self::warning(text).with_fix(fix)
        }
    }

    #[must_use]
    pub fn error_if(self, is_error: bool) -> Self {
        Self { is_error, ..self }
    }

    #[must_use]
    pub fn with_fix(self, fix: impl Into<Fix>) -> Self {
        Self {
            fix: Some(fix.into()),
            ..self
        }
    }

    /// Adds where the operator has set the options that are involved.
    #[must_use]
    pub fn about(self, settings: &Settings, options: &[&'static str]) -> Self {
        let explicit = options.iter().filter(|option| settings.is_explicit(option));
        let places = Vec::from_iter(explicit.filter_map(|option| settings.set_by(option)));
        Self {
            set_by: (!places.is_empty()).then(|| places.join(", ")),
            ..self
        }
    }

    /// A sort key that puts causes before their consequences, and those before lasting risks.
    pub fn rank(&self) -> impl Ord + use<> {
        match self.kind {
            // The peers reject a member because of its certificate.
            ProblemKind::Pitfall(Pitfall::CertificateRejected) => 2,
            ProblemKind::Pitfall(Pitfall::PeerRejected) => 3,
            _ if self.is_error => 0,
            ProblemKind::Contradiction {
                urgency: Urgency::Misdirected,
                ..
            } => 1,
            ProblemKind::Pitfall(
                Pitfall::PeerPortOpen | Pitfall::PeerPortUnauthenticated | Pitfall::SharedClientUrl,
            ) => 5,
            ProblemKind::Pitfall(_) | ProblemKind::Contradiction { .. } => 3,
            ProblemKind::Setting | ProblemKind::AbandonedData => 4,
        }
    }

    pub fn to_problem(&self) -> Problem {
        Problem {
            kind: self.kind,
            is_error: self.is_error,
            text: self.text.clone(),
            set_by: self.set_by.clone(),
            fix: self.fix.as_ref().map(Fix::to_string),
        }
    }

    /// The cause and the next step for a status line. A fix is never cut: if it does not fit,
    /// `referral` says where to read it.
    pub fn summary(&self, words_max: usize, referral: &str) -> String {
        let brief = Self {
            fix: self.fix.as_ref().map(Fix::brief),
            ..self.clone()
        };
        let placeless = Self {
            set_by: None,
            ..brief.clone()
        };
        let fitting = [self, &brief, &placeless].map(Self::to_string);
        let fitting = fitting.into_iter().find(|it| word_count(it) <= words_max);
        fitting.unwrap_or_else(|| {
            let room = words_max.saturating_sub(word_count(referral));
            format!("{}; {referral}", first_clauses(&self.text, room))
        })
    }

    /// The status line for a failed start. An open quote comes first, because any user can read
    /// the line, and its consequences may quote the rest of the file.
    pub fn status_of_exit(&self, misread_lines: &[Problem]) -> String {
        let quote = misread_lines.iter().find(|line| line.is_open_quote());
        let cause = match (quote, misread_lines.first()) {
            (Some(quote), _) => quote.clone().into(),
            (None, Some(line)) if self.set_by.is_none() && self.fix.is_none() => Self {
                text: format!("{}. This may be the cause: {}", self.text, line.text),
                ..line.clone().into()
            },
            _ => self.clone(),
        };
        cause.summary(STATUS_WORDS_MAX, IN_THE_JOURNAL)
    }
}

/// As many whole clauses as fit, because an error of another layer may end with advice.
fn first_clauses(text: &str, words_max: usize) -> String {
    let words = Vec::from_iter(text.split_whitespace());
    if words.len() <= words_max {
        return text.to_owned();
    }
    let ends_clause = |word: &&str| word.ends_with([';', ':', '.']);
    match words[..words_max].iter().rposition(ends_clause) {
        Some(last) => {
            let clauses = words[..=last].join(" ");
            clauses[..clauses.len() - 1].to_owned()
        }
        None => words[..words_max].join(" ") + "…",
    }
}

impl From<Problem> for Diagnostic {
    fn from(problem: Problem) -> Self {
        Self {
            kind: problem.kind,
            is_error: problem.is_error,
            text: problem.text,
            set_by: problem.set_by,
            fix: problem.fix.map(Fix::from),
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_problem().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_drops_whole_parts_and_keeps_the_condition() {
        let fix = Fix::run(&["rm", "a", "b"]).only("if unused");
        let diagnostic = Diagnostic {
            set_by: Some("here".to_owned()),
            ..Diagnostic::error("it fails: no room")
                .with_fix(fix.explained("files take room;").remarking("or wait"))
        };
        for (words_max, expected) in [
            (
                18,
                "it fails: no room; set by here; files take room; if unused, run `rm a b`; or wait",
            ),
            (
                17,
                "it fails: no room; set by here; if unused, run `rm a b`",
            ),
            (12, "it fails: no room; if unused, run `rm a b`"),
            (9, "it fails: no room; see there"),
            (5, "it fails; see there"),
            (3, "it…; see there"),
        ] {
            assert_eq!(diagnostic.summary(words_max, "see there"), expected);
        }
    }
}
