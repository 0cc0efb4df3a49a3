//! `doctor`: examines a cluster from the user's machine and reports problems and how to fix them.

pub(super) mod collect;
mod local;
mod silent;

use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Display, Out, Printable, Printed};
use etcd_base::go::escape_controls;
use etcd_cli::counted;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Invocation};
use etcd_doctor::diagnose;
use etcd_platform::diagnostic::{Diagnostic, Fix, Severity};
use serde_json::json;
use std::io::IsTerminal;

pub(super) static COMMAND: Command = Command {
    name: "doctor",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Diagnoses cluster problems and suggests fixes",
    long: "Diagnoses cluster problems and suggests fixes.

Checks the endpoints and every member they list: connections, certificates, clocks, leader and
quorum, alarms, space, disk and network latency, versions, backups. Makes no changes.

The exit code is 1 if action is required, and 0 otherwise. Supported output formats are
simple and json.",
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

struct Report {
    healthy: bool,
    endpoints: Vec<String>,
    /// Most severe first.
    findings: Vec<Diagnostic>,
}

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let (spec, display) = invocation.spec().await?;
    let timeout = invocation.duration("command-timeout");
    let mut facts = collect::collect(&spec, timeout).await?;
    collect::probe_peers(&spec, &mut facts).await?;
    let mut findings = diagnose(&facts);
    silent::explain(&spec, &facts.endpoints, &mut findings).await;
    findings.extend(local::failed_backup().await);
    findings.sort_by_key(|finding| finding.severity);
    let mut severities = findings.iter().map(|finding| finding.severity);
    let report = Report {
        healthy: severities.all(|severity| severity == Severity::Notice),
        endpoints: facts.endpoints.into_iter().map(|it| it.endpoint).collect(),
        findings,
    };
    display.show(&report)?;
    reported(report.healthy)
}

/// Control sequences: bold and normal text. Empty unless the output can have colour.
pub(super) fn bold() -> (&'static str, &'static str) {
    let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if wanted && std::io::stdout().is_terminal() {
        ("\x1b[1m", "\x1b[0m")
    } else {
        ("", "")
    }
}

impl Printable for Report {
    fn is_styled(&self) -> bool {
        true
    }

    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let (bold, end) = bold();
        for finding in &self.findings {
            let colour = match finding.severity {
                Severity::Critical => "\x1b[31m",
                Severity::Warning => "\x1b[33m",
                Severity::Notice => "\x1b[36m",
            };
            let colour = if end.is_empty() { "" } else { colour };
            let (code, severity) = (&finding.code, finding.severity.name());
            let texts = [&finding.subject.to_string(), &finding.text, &fix(finding)];
            let [subject, text, fix] = texts.map(escape_controls);
            writeln!(out, "{colour}{severity}{end} {bold}{subject}{end}: {text}")?;
            writeln!(out, "    fix: {fix} [{code}]")?;
        }
        let verdict = match (self.findings.len(), self.healthy) {
            (0, _) => "nothing to do",
            (_, true) => "nothing urgent",
            _ => "needs attention",
        };
        let count = counted(self.findings.len(), "finding");
        let endpoints = escape_controls(&self.endpoints.join(", ")).into_owned();
        Ok(writeln!(out, "{count}, {verdict} (looked at {endpoints})")?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let findings = self.findings.iter().map(|finding| {
            json!({
                "severity": finding.severity.name(),
                "code": finding.code.name(),
                "subject": finding.subject.to_string(),
                "problem": finding.text,
                "fix": fix(finding),
            })
        });
        let findings = Vec::from_iter(findings);
        let report =
            json!({"healthy": self.healthy, "endpoints": self.endpoints, "findings": findings});
        push_value(out, &report)
    }
}

fn fix(finding: &Diagnostic) -> String {
    finding.fix.as_ref().map(Fix::to_string).unwrap_or_default()
}
