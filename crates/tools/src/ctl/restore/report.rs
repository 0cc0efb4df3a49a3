//! What a restore prints: bounded lists for people, and everything as JSON. Values are never
//! printed: they may be secrets.

use std::fmt::Write as _;
use std::io::{BufWriter, Write as _};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::plan::{Difference, RestoreAction, RestorePlan, WriteStatus};
use super::source::{RestoredFrom, local};
use etcd_base::go::quote;
use etcd_cli::counted;
use etcd_cli::exit::Failure;

/// Number of keys in each list for people.
const LISTED_MAX: usize = 25;

/// The ways in which a write fails: heading and advice.
const FAILURES: [(WriteStatus, &str, &str); 4] = [
    (
        WriteStatus::Conflict,
        "changed by another client in the meantime",
        "repeat the command to see the new difference",
    ),
    (
        WriteStatus::LeaseExpired,
        "whose lease expired in the meantime",
        "repeat the command with --expired-leases=skip or =detach",
    ),
    (
        WriteStatus::TooLarge,
        "too large for a guarded transaction",
        "raise --max-request-bytes of the server or of etcdctl",
    ),
    (
        WriteStatus::Lost,
        "deleted again by Kubernetes",
        "unless they are obsolete, such as expired jobs, stop kube-controller-manager, repeat the command, and start it again",
    ),
];

/// What would be written.
pub(super) fn difference(origin: &RestoredFrom, plan: &RestorePlan) -> String {
    let mut out = match origin.kind {
        "history" => "Source: the cluster's history".to_owned(),
        kind => format!("Source: the {kind}"),
    };
    if let Some(time) = origin.time {
        let _ = write!(out, " at {}", local(time));
    }
    let _ = writeln!(out, ", revision {}", origin.revision);
    for (action, is_lease_gone, sign, heading) in [
        (RestoreAction::Create, false, '+', "to create"),
        (
            RestoreAction::Create,
            true,
            '+',
            "to create as permanent, because the lease is gone",
        ),
        (RestoreAction::Update, false, '~', "to update"),
        (
            RestoreAction::Update,
            true,
            '~',
            "to update as permanent, because the lease is gone",
        ),
        (RestoreAction::Delete, false, '-', "to delete"),
        (
            RestoreAction::Keep,
            false,
            '=',
            "to keep although newer than the target (see --delete-newer)",
        ),
        (
            RestoreAction::Skip,
            true,
            '!',
            "to skip, because the lease is gone (see --expired-leases)",
        ),
    ] {
        list(&mut out, plan, sign, heading, |it| {
            it.action == action && it.is_lease_gone == is_lease_gone
        });
    }
    let _ = writeln!(out, "{} unchanged", counted(plan.unchanged, "key"));
    if plan.writes() == 0 {
        out.push_str("Nothing to write\n");
    }
    out
}

/// What was written; empty if nothing was attempted.
pub(super) fn result(plan: &RestorePlan) -> String {
    let mut out = String::new();
    if !plan.was_started {
        return out;
    }
    for (status, why, _) in FAILURES {
        list(&mut out, plan, '!', &format!("{why}, not restored"), |it| {
            it.status == status
        });
    }
    let done = count(plan, |it| it.status == WriteStatus::Done);
    let _ = writeln!(out, "Restored {done} of {}", counted(plan.writes(), "key"));
    out
}

/// Why a restore that ran to its end is no success.
pub(super) fn shortfall(plan: &RestorePlan, accepts_skipped: bool) -> Option<String> {
    let failed =
        FAILURES.map(|(status, why, advice)| (count(plan, |it| it.status == status), why, advice));
    let skipped = (
        count(plan, |it| {
            it.action == RestoreAction::Skip && !accepts_skipped
        }),
        "whose lease is gone",
        "accept that with --expired-leases=skip, or make such keys permanent with --expired-leases=detach",
    );
    let reasons = failed.into_iter().chain([skipped]).filter(|it| it.0 > 0);
    let reasons: Vec<_> = reasons
        .map(|(keys, why, advice)| format!("{} {why} ({advice})", counted(keys, "key")))
        .collect();
    (!reasons.is_empty()).then(|| format!("not restored: {}", reasons.join("; ")))
}

fn count(plan: &RestorePlan, is_meant: impl Fn(&Difference) -> bool) -> usize {
    plan.differences.iter().filter(|it| is_meant(it)).count()
}

fn list(
    out: &mut String,
    plan: &RestorePlan,
    sign: char,
    heading: &str,
    is_meant: impl Fn(&Difference) -> bool,
) {
    let keys = count(plan, &is_meant);
    if keys == 0 {
        return;
    }
    let _ = writeln!(out, "{} {heading}:", counted(keys, "key"));
    let meant = plan.differences.iter().filter(|it| is_meant(it));
    for difference in meant.take(LISTED_MAX) {
        let _ = write!(out, "  {sign} {}", quote(&difference.key));
        if difference.lease != 0 {
            let _ = write!(out, " (lease {:016x})", difference.lease);
        }
        out.push('\n');
    }
    if keys > LISTED_MAX {
        let _ = writeln!(out, "  and {} more; -w json lists all", keys - LISTED_MAX);
    }
}

/// One object on one line, written key by key. Keys are in base64, as in all of etcdctl's JSON.
pub(super) fn json(origin: &RestoredFrom, plan: &RestorePlan) -> Result<(), Failure> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let empty = plan.empty.iter().map(|it| STANDARD.encode(&it.key));
    write!(
        out,
        r#"{{"source":"{}","revision":{},"unchanged":{},"not_in_source":{},"keys":["#,
        origin.kind,
        origin.revision,
        plan.unchanged,
        json!(empty.collect::<Vec<_>>()),
    )?;
    let mut separator = "";
    for difference in &plan.differences {
        let action = match difference.action {
            RestoreAction::Create => "create",
            RestoreAction::Update => "update",
            RestoreAction::Delete => "delete",
            RestoreAction::Keep => "keep",
            RestoreAction::Skip => "skip",
            RestoreAction::Unchanged => continue,
        };
        let result = match difference.status {
            _ if !difference.is_write() => "none",
            WriteStatus::Pending => "pending",
            WriteStatus::Done => "done",
            WriteStatus::Conflict => "conflict",
            WriteStatus::LeaseExpired => "lease_expired",
            WriteStatus::TooLarge => "too_large",
            WriteStatus::Lost => "lost",
        };
        write!(
            out,
            r#"{}{{"key":"{}","action":"{action}","mod_revision":{},"lease":{},"lease_gone":{},"result":"{result}"}}"#,
            std::mem::replace(&mut separator, ","),
            STANDARD.encode(&difference.key),
            difference.seen_revision,
            difference.lease,
            difference.is_lease_gone,
        )?;
    }
    writeln!(out, "]}}")?;
    Ok(out.flush()?)
}
