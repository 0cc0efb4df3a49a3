//! The results of `etcd config check` and `etcd config show`, as text and JSON.

use std::fmt::Write as _;

use serde_json::json;

use super::exit::{EXIT_CONFIG, EXIT_USAGE};
use super::options::Opt;
use etcd_base::go::escape_controls;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};

/// The result of examining a configuration.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) values: Vec<Shown>,
    pub(super) problems: Vec<Diagnostic>,
    /// The command line itself is invalid.
    pub(super) is_usage: bool,
    /// The files and other sources of the settings.
    pub(super) read: Vec<String>,
    /// Replaces the verdict on the member, if its settings were not what was checked.
    pub(super) verdict: Option<&'static str>,
}

/// The effective value of one option.
#[derive(Debug)]
pub(super) struct Shown {
    pub(super) option: &'static Opt,
    pub(super) value: String,
    pub(super) origin: String,
    pub(super) is_changed: bool,
}

impl Report {
    pub(super) fn into_errors(mut self) -> Vec<Diagnostic> {
        self.problems.retain(Diagnostic::is_critical);
        self.problems
    }

    pub(super) fn exit_code(&self) -> u8 {
        let failed = self.problems.iter().any(Diagnostic::is_critical);
        match (self.is_usage, failed) {
            (true, _) => EXIT_USAGE,
            (_, true) => EXIT_CONFIG,
            _ => 0,
        }
    }

    pub(super) fn problems_text(&self) -> String {
        let mut text = String::new();
        for problem in &self.problems {
            let _ = writeln!(
                text,
                "{}: {}",
                level(problem),
                escape_controls(&problem.text)
            );
            if let Some(set_by) = problem.subject.set_by() {
                let _ = writeln!(text, "  set by: {}", escape_controls(set_by));
            }
            if let Some(fix) = &problem.fix {
                let _ = writeln!(text, "  fix: {}", escape_controls(&fix.to_string()));
            }
        }
        let errors = self
            .problems
            .iter()
            .filter(|problem| problem.is_critical())
            .count();
        let warnings = self.problems.len() - errors;
        let has_only = |code| {
            self.problems
                .iter()
                .all(|it| !it.is_critical() || it.code == code)
        };
        let verdict = if errors == 0 {
            "a member would start with it"
        } else if has_only(Code::AbandonedData) {
            "a member would not have its keys after a restart"
        } else if has_only(Code::PeerRejected) {
            "a member would not work with all of its peers"
        } else {
            "a member would not start with it"
        };
        let verdict = self.verdict.unwrap_or(verdict);
        if !self.read.is_empty() {
            let _ = writeln!(text, "read: {}", self.read.join(", "));
        }
        let _ = writeln!(text, "{verdict} (errors: {errors}, warnings: {warnings})");
        text
    }

    pub(super) fn problems_json(&self) -> serde_json::Value {
        let problems = self.problems.iter().map(|problem| {
            let fix = problem.fix.as_ref();
            json!({
                "level": level(problem),
                "text": problem.text,
                "set-by": problem.subject.set_by(),
                "fix": fix.map(Fix::to_string),
                "condition": fix.and_then(Fix::condition),
                "steps": fix.map(Fix::steps_json).unwrap_or_default(),
            })
        });
        let starts = !self.problems.iter().any(Diagnostic::is_critical);
        json!({"starts": starts, "problems": problems.collect::<Vec<_>>(), "read": self.read})
    }

    pub(super) fn values_text(&self, values: &[&Shown], origin: bool) -> String {
        let mut text = String::new();
        for shown in values {
            let value = format!("{} = {:?}", shown.option.name, shown.value);
            let _ = if origin {
                writeln!(text, "{value:<60} # {}", shown.origin)
            } else {
                writeln!(text, "{value}")
            };
        }
        if self.problems.iter().any(Diagnostic::is_critical) {
            text.push('\n');
            text.push_str(&self.problems_text());
        }
        text
    }

    pub(super) fn values_json(&self, shown: &[&Shown], origin: bool) -> serde_json::Value {
        let mut values = serde_json::Map::new();
        for shown in shown {
            let value = if origin {
                json!({"value": shown.value, "origin": shown.origin})
            } else {
                json!(shown.value)
            };
            values.insert(shown.option.name.to_owned(), value);
        }
        json!({"values": values, "problems": self.problems_json()["problems"]})
    }
}

fn level(problem: &Diagnostic) -> &'static str {
    if problem.is_critical() {
        "error"
    } else {
        "warning"
    }
}
