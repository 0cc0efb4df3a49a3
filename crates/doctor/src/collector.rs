//! The list of findings to which the rules about endpoints and members add.

use super::facts::Facts;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// Collects findings about one subject after the other.
pub(super) struct FindingCollector {
    pub(super) subject: Subject,
    pub(super) findings: Vec<Diagnostic>,
}

impl FindingCollector {
    pub(super) fn critical(&mut self, code: Code, problem: impl Into<String>, fix: impl Into<Fix>) {
        self.found(Diagnostic::critical(code, problem).with_fix(fix));
    }

    pub(super) fn warning(&mut self, code: Code, problem: impl Into<String>, fix: impl Into<Fix>) {
        self.found(Diagnostic::warning(code, problem).with_fix(fix));
    }

    pub(super) fn notice(&mut self, code: Code, problem: impl Into<String>, fix: impl Into<Fix>) {
        self.found(Diagnostic::notice(code, problem).with_fix(fix));
    }

    pub(super) fn found(&mut self, finding: Diagnostic) {
        self.findings.push(finding.about(self.subject.clone()));
    }
}

pub(super) fn member_name(facts: &Facts, id: u64) -> String {
    match facts.members.iter().find(|member| member.id == id) {
        Some(member) if !member.name.is_empty() => format!("member {} ({id:x})", member.name),
        _ => format!("member {id:x}"),
    }
}
