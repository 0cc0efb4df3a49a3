//! `restore`: point-in-time recovery of selected keys in a running cluster.
//!
//! ```text
//!   options ──► source (history, snapshot file or archive) ──► plan ──► report, confirmation ──► apply
//! ```
//!
//! A plan is the difference between source and cluster, with the revision of each key as it was
//! seen. Writes are guarded by these revisions, so nothing is overwritten that the user has not
//! been shown. No state is kept: a repeated restore finds what is left to do by comparing again.
//!
//! Deliberately absent: atomicity across transactions, which the server's limits rule out, and
//! reviving leases, whose owners believe that they are gone.

mod apply;
mod cluster;
mod kubernetes;
mod metadata;
mod namespace;
mod options;
mod plan;
mod quotas;
mod report;
mod selection;
mod source;
#[cfg(test)]
mod tests;

use std::io::{IsTerminal, Write};

use crate::global::GlobalFlags;
use crate::print::{Format, emit, eprint};
use crate::{progress, prompt, signals};
use cluster::Connected;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};
use namespace::Namespace;
use options::RestoreOptions;
use plan::RestorePlan;
use source::RestoreSource;

pub(super) static COMMAND: Command = Command {
    name: "restore",
    usage: "--prefix <prefix> (--at <time> | --revision <revision> | --snapshot <file>) [options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Restores keys of a running cluster to an earlier state",
    long: "Restores keys of a running cluster to an earlier state, taken from the cluster's own history, from
an archive (--from) or from a snapshot file. Shows the difference first and writes only when
confirmed. Keys that change in the meantime are reported, not overwritten. An interrupted restore
can be run again.",
    examples: "  etcdctl restore --prefix /app/ --at \"2026-12-23 10:15:30\"
  etcdctl restore --prefix /app/ --revision 4711 --from s3://backups/etcd --yes
  etcdctl restore --kubernetes-namespace team3 --snapshot etcd.db",
    flags: options::FLAGS,
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let options = RestoreOptions::read(&invocation)?;
    let (spec, display) = invocation.spec().await?;
    let is_json = match display.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(display.unsupported()),
    };
    // Requests that exceed the server's limits are expected, and no reason for a log line.
    let client = spec.quiet().connect().await?;
    client.connected().await?;
    let cluster = Connected {
        client,
        timeout: invocation.duration("command-timeout"),
    };
    // So that the scratch database is removed, and the user learns how far it got.
    let interrupted = signals::ended_by_user()?;
    let interruption = || Failure::error("interrupted");

    let planning = async {
        let source = RestoreSource::open(&invocation, &options, &cluster).await?;
        let _shown = progress::spinner("comparing");
        let (Some(name), [registry]) = (&options.namespace, &options.selection[..]) else {
            let plan = plan::compare(&source, &cluster, &options.selection, options.policy).await?;
            return Ok((source.describe(), plan, None));
        };
        let newer = options.policy.deletes_newer.then_some(&cluster);
        let selection = kubernetes::select(&source, newer, registry, name).await?;
        let plan = plan::compare(&source, &cluster, &selection, options.policy).await?;
        kubernetes::protect_claims(&cluster, registry, name, &plan).await?;
        let namespace = Namespace::of(&plan, selection)?;
        Ok((source.describe(), plan, Some(namespace)))
    };
    let planned = interrupted.run_until_cancelled(Box::pin(planning)).await;
    let (origin, mut plan, namespace) = planned.unwrap_or_else(|| Err(interruption()))?;
    for selector in plan.empty.iter().filter(|_| namespace.is_none()) {
        eprint(format_args!("Warning: the source has no {selector}"));
    }
    if namespace.as_ref().is_some_and(|it| it.exists) && plan.writes() > 0 {
        eprint(
            "Warning: the namespace exists, so its controllers may create replacements during the restore: to prevent that, make sure that kube-controller-manager is stopped",
        );
    }
    let difference = report::difference(&origin, &plan);
    let asks = !options.is_confirmed && !options.is_dry_run && plan.writes() > 0;
    if !is_json {
        emit(&difference)?;
    } else if asks && std::io::stdin().is_terminal() {
        eprint(difference.trim_end());
    }

    let writing = async {
        quotas::check(&cluster, &plan).await?;
        if options.is_dry_run {
            return Ok(());
        }
        if asks {
            confirm().await?;
        }
        let shown = progress::spinner("restoring");
        let total = plan.writes();
        let progress = |done| shown.say(|| format!("restoring: {done} of {total} keys"));
        let applied = match &namespace {
            Some(namespace) => namespace.apply(&cluster, &mut plan, progress).await,
            None => apply::apply(&cluster, &mut plan, progress).await,
        };
        applied.map_err(|error| incomplete(&plan, Failure::error(&error), error.advice()))
    };
    let written = interrupted.run_until_cancelled(Box::pin(writing)).await;
    if is_json {
        report::json(&origin, &plan)?
    } else {
        emit(&report::result(&plan))?
    }
    if namespace.is_some() && plan.was_started {
        eprint(
            "Now restart kube-controller-manager on every control plane node. It remembers the restored objects as deleted, and would \
             delete their dependents later, for example when a StatefulSet is scaled down.",
        );
    }
    written.unwrap_or_else(|| Err(incomplete(&plan, interruption(), apply::REPEAT)))?;
    // Success means that every key is as the source has it, except where the user has chosen
    // otherwise.
    match report::shortfall(&plan, options.accepts_skipped) {
        Some(shortfall) if !options.is_dry_run => Err(Failure::error(shortfall)),
        _ => Ok(()),
    }
}

async fn confirm() -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::error(
            "nothing was written: add --yes to confirm without a terminal",
        ));
    }
    write!(std::io::stderr(), "Write these changes? [y/N] ")?;
    let response = tokio::task::spawn_blocking(prompt::read_line).await;
    let response = response.map_err(Failure::error)??;
    match response.trim_ascii().to_ascii_lowercase().as_slice() {
        b"y" | b"yes" => Ok(()),
        _ => Err(Failure::error("not confirmed: nothing was written")),
    }
}

/// Adds advice to a failure, if some keys may have been written.
fn incomplete(plan: &RestorePlan, failure: Failure, advice: &str) -> Failure {
    match &failure.message {
        Some(message) if plan.was_started => {
            Failure::error(format!("{message}; the restore is incomplete: {advice}"))
        }
        _ => failure,
    }
}
