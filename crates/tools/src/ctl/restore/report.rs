//! What a restore prints: bounded lists for people, and everything as JSON. Values may be secrets,
//! so they are printed only on request.

use std::fmt::Write as _;
use std::io::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::super::decode;
use super::options::WriteOptions;
use super::plan::{Difference, Precondition, RestoreAction, RestorePlan, SkipReason, WriteStatus};
use etcd_base::go::quote;
use etcd_base::terminal::TextOutput;
use etcd_cli::counted;
use etcd_cli::exit::Failure;

/// Number of keys in each list for people, unless the values are shown.
const LISTED_MAX: usize = 25;

const PAUSE: &str = "kube-controller-manager will restart, and pause for about 20 seconds plus the time of the writes. Meanwhile, \
Kubernetes does not create, scale or clean up pods, or update endpoints. The pause does not affect running pods, but k3s restarts as a whole.";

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
        "unless they are obsolete, such as expired jobs, find the cause with `etcdctl history`, and repeat the command",
    ),
];

/// The reasons for leaving a key out: its name in JSON, and the heading.
const SKIPS: [(SkipReason, &str, &str); 8] = [
    (
        SkipReason::Controlled,
        "controlled",
        "to leave to the controller of the owner",
    ),
    (
        SkipReason::LeaseGone,
        "lease_gone",
        "to skip, because the lease is gone (see --expired-leases)",
    ),
    (
        SkipReason::ChangedSince,
        "changed_since",
        "to spare, because changed again since",
    ),
    (
        SkipReason::Terminating,
        "terminating",
        "to skip, because already terminating in the source",
    ),
    (
        SkipReason::Orphaned,
        "orphaned",
        "to skip, because the owner, the namespace or the definition is missing or terminating",
    ),
    (
        SkipReason::InUse,
        "in_use",
        "to spare, because other objects still need it",
    ),
    (
        SkipReason::OwnerUnknown,
        "owner_unknown",
        "to leave deleted: encrypted, and deleted at about the same time, but probably for another reason",
    ),
    (
        SkipReason::ControllersLease,
        "controllers_lease",
        "to spare, because kube-controller-manager uses it",
    ),
];

/// Under which sign and heading a key is listed.
fn heading(difference: &Difference) -> Option<(char, &'static str)> {
    let is_leased = difference.seen.as_ref().is_some_and(|it| it.lease != 0);
    let is_presumed = difference.wanted.precondition == Precondition::GoneAlongside;
    Some(match (difference.action, difference.is_lease_gone) {
        (RestoreAction::Create, _) if is_presumed => (
            '+',
            "to create as presumed dependents, because encrypted and deleted at the same time",
        ),
        (RestoreAction::Create, false) => ('+', "to create"),
        (RestoreAction::Create, true) => ('+', "to create as permanent, because the lease is gone"),
        (RestoreAction::Update, false) if difference.lease() == 0 && is_leased => (
            '~',
            "to update as permanent, because the source has no lease",
        ),
        (RestoreAction::Update, false) => ('~', "to update"),
        (RestoreAction::Update, true) => ('~', "to update as permanent, because the lease is gone"),
        (RestoreAction::Delete, _) => ('-', "to delete"),
        (RestoreAction::Keep, _) => (
            '=',
            "to keep although newer than the target (see --delete-newer)",
        ),
        (RestoreAction::Skip(reason), _) => ('!', SKIPS.iter().find(|it| it.0 == reason)?.2),
        (RestoreAction::Unchanged, _) => return None,
    })
}

/// What would be written.
pub(super) fn difference(plan: &RestorePlan, options: &WriteOptions) -> String {
    let mut out = format!("Source: {}\n", plan.origin);
    for note in &plan.notes {
        let _ = writeln!(out, "{note}");
    }
    let listed = plan
        .differences
        .iter()
        .filter_map(|it| Some((heading(it)?, it)));
    let mut listed = Vec::from_iter(listed);
    listed.sort_by_key(|((sign, heading), _)| ("+~-=!".find(*sign), *heading));
    let shows_values = options.policy.shows_values;
    for group in listed.chunk_by(|a, b| a.0 == b.0) {
        let (sign, heading) = group[0].0;
        let entries = group.iter().map(|(_, it)| entry(it, shows_values));
        list(&mut out, (sign, heading), entries, shows_values);
    }
    let collected = (
        '-',
        "that Kubernetes will then delete, because the owner is gone",
    );
    list(
        &mut out,
        collected,
        plan.collected.iter().map(quote),
        shows_values,
    );
    let _ = writeln!(out, "{} unchanged", counted(plan.unchanged(), "key"));
    if plan.kept_statuses > 0 {
        let objects = counted(plan.kept_statuses, "object");
        let _ = writeln!(
            out,
            "That includes {objects} with another status or generation, which a restore does not change"
        );
    }
    for caution in &plan.cautions {
        let _ = writeln!(out, "{caution}");
    }
    if plan.writes() == 0 {
        out.push_str("Nothing to write\n");
    } else if plan.pauses_controllers {
        let _ = writeln!(out, "{PAUSE}");
    }
    out
}

fn entry(difference: &Difference, shows_values: bool) -> String {
    let mut entry = quote(difference.key());
    if difference.lease() != 0 {
        let _ = write!(entry, " (lease {:016x})", difference.lease());
    }
    if shows_values && difference.is_write() {
        let (from, to) = (
            difference.seen.as_ref().map(|it| &it.value[..]),
            difference.value(),
        );
        let to = difference.is_put().then_some(&to[..]);
        for line in decode::difference(from, to).lines() {
            let _ = write!(entry, "\n      {line}");
        }
    }
    entry
}

/// What was written; empty if nothing was attempted.
pub(super) fn result(plan: &RestorePlan) -> String {
    let mut out = String::new();
    if !plan.was_started {
        return out;
    }
    for (status, why, _) in FAILURES {
        let failed = Vec::from_iter(plan.differences.iter().filter(|it| it.status == status));
        let entries = failed.iter().map(|it| entry(it, false));
        list(
            &mut out,
            ('!', &format!("{why}, not restored")),
            entries,
            false,
        );
    }
    let done = plan.count(|it| it.status == WriteStatus::Done);
    let verb = if plan.origin.kind == "file" {
        "Imported"
    } else {
        "Restored"
    };
    let _ = writeln!(out, "{verb} {done} of {}", counted(plan.writes(), "key"));
    out
}

/// Why a command that ran to its end is no success.
pub(super) fn shortfall(plan: &RestorePlan, options: &WriteOptions) -> Option<String> {
    let failed =
        FAILURES.map(|(status, why, advice)| (plan.count(|it| it.status == status), why, advice));
    // Some pod is shutting down at any moment, perhaps with an ephemeral volume.
    let registry = &options.policy.registry;
    let is_routine = |it: &Difference| {
        registry
            .path(it.key())
            .is_some_and(|path| ["pods/", "persistentvolumes/"].contains(&path.resource))
    };
    let has_other = plan.writes() > 0 || plan.unchanged() > 0;
    let doomed = |reason| {
        plan.count(|it| it.action == RestoreAction::Skip(reason) && !(is_routine(it) && has_other))
    };
    let doomed = [
        (
            doomed(SkipReason::Terminating),
            "already terminating in the source",
            "choose an earlier target, or use --undelete",
        ),
        (
            doomed(SkipReason::Orphaned),
            "that Kubernetes would delete again or not serve",
            "select their owners, namespaces and definitions too, at a target before the deletion began",
        ),
    ];
    let leased = (
        plan.count(|it| {
            it.action == RestoreAction::Skip(SkipReason::LeaseGone) && !options.accepts_skipped
        }),
        "whose lease is gone",
        "accept that with --expired-leases=skip, or make such keys permanent with --expired-leases=detach",
    );
    let is_futile = plan.writes() == 0 && doomed.iter().any(|it| it.0 > 0);
    let reasons = failed
        .into_iter()
        .chain(doomed)
        .chain([leased])
        .filter(|it| it.0 > 0);
    let reasons = Vec::from_iter(
        reasons.map(|(keys, why, advice)| format!("{} {why} ({advice})", counted(keys, "key"))),
    );
    let is_failure = !reasons.is_empty() && (is_futile || !options.is_dry_run);
    is_failure.then(|| format!("not restored: {}", reasons.join("; ")))
}

fn list(
    out: &mut String,
    (sign, heading): (char, &str),
    entries: impl ExactSizeIterator<Item = String>,
    is_whole: bool,
) {
    let keys = entries.len();
    if keys == 0 {
        return;
    }
    let _ = writeln!(out, "{} {heading}:", counted(keys, "key"));
    let listed = if is_whole { keys } else { keys.min(LISTED_MAX) };
    for entry in entries.take(listed) {
        let _ = writeln!(out, "  {sign} {entry}");
    }
    if keys > listed {
        let _ = writeln!(
            out,
            "  and {} more; --diff and -w json list all",
            keys - listed
        );
    }
}

/// One object on one line, written key by key. Keys and values are in base64, as in all of
/// etcdctl's JSON.
pub(super) fn json(plan: &RestorePlan, options: &WriteOptions) -> Result<(), Failure> {
    let mut out = TextOutput::lock();
    let empty = Vec::from_iter(plan.empty.iter().map(|it| STANDARD.encode(&it.key)));
    let collected = Vec::from_iter(plan.collected.iter().map(|key| STANDARD.encode(key)));
    write!(
        out,
        r#"{{"source":"{}","revision":{},"unchanged":{},"not_in_source":{},"pauses_controllers":{},"collected":{},"notes":{},"keys":["#,
        plan.origin.kind,
        plan.origin.revision,
        plan.unchanged(),
        json!(empty),
        plan.pauses_controllers,
        json!(collected),
        json!(Vec::from_iter(plan.notes.iter().chain(&plan.cautions))),
    )?;
    let mut separator = "";
    for difference in &plan.differences {
        let action = match difference.action {
            RestoreAction::Create => "create",
            RestoreAction::Update => "update",
            RestoreAction::Delete => "delete",
            RestoreAction::Keep => "keep",
            RestoreAction::Skip(_) => "skip",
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
        let mut entry = json!({
            "key": STANDARD.encode(difference.key()),
            "action": action,
            "mod_revision": difference.seen_revision(),
            "lease": difference.lease(),
            "lease_gone": difference.is_lease_gone,
            "result": result,
        });
        if let Some((_, name, _)) = SKIPS
            .iter()
            .find(|it| difference.action == RestoreAction::Skip(it.0))
        {
            entry["reason"] = json!(name);
        }
        if options.policy.shows_values && difference.is_write() {
            entry["value"] = json!(
                difference
                    .is_put()
                    .then(|| STANDARD.encode(difference.value()))
            );
            entry["current_value"] = json!(
                difference
                    .seen
                    .as_ref()
                    .map(|it| STANDARD.encode(&it.value))
            );
        }
        write!(out, "{}{entry}", std::mem::replace(&mut separator, ","))?;
    }
    writeln!(out, "]}}")?;
    Ok(out.flush()?)
}
