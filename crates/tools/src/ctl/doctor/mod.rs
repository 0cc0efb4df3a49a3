//! `doctor`: examines a cluster from the user's machine and reports problems and how to fix them.

pub(super) mod collect;
mod local;
mod silent;

use crate::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Display, Out, Printable, Printed};
use etcd_cli::counted;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Invocation};
use etcd_doctor::{Finding, Severity, diagnose};
use serde::Serialize;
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

#[derive(Serialize)]
struct Report {
    healthy: bool,
    endpoints: Vec<String>,
    /// Most severe first.
    findings: Vec<Finding>,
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
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let (bold, end) = bold();
        for finding in &self.findings {
            let (severity, colour) = match finding.severity {
                Severity::Critical => ("critical", "\x1b[31m"),
                Severity::Warning => ("warning", "\x1b[33m"),
                Severity::Notice => ("notice", "\x1b[36m"),
            };
            let colour = if end.is_empty() { "" } else { colour };
            let Finding {
                subject,
                problem,
                fix,
                code,
                ..
            } = finding;
            writeln!(
                out,
                "{colour}{severity}{end} {bold}{subject}{end}: {problem}"
            )?;
            writeln!(out, "    fix: {fix} [{code}]")?;
        }
        let verdict = match (self.findings.len(), self.healthy) {
            (0, _) => "nothing to do",
            (_, true) => "nothing urgent",
            _ => "needs attention",
        };
        let count = counted(self.findings.len(), "finding");
        let endpoints = self.endpoints.join(", ");
        Ok(writeln!(out, "{count}, {verdict} (looked at {endpoints})")?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        push_value(out, self)
    }
}
