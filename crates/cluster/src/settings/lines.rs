//! The lines that this host lacks, and its record of those that it has written.

use serde::{Deserialize, Serialize};

use super::journal::{Line, Lines, Written};
use crate::host::{Host, Outcome};
use crate::variables;
use etcd_pki::{SettingChanges, Variables};

const JOURNAL: &str = "settings";

#[derive(Serialize, Deserialize)]
pub(crate) enum Progress {
    Done,
    /// Done, except for the archive, which a standby does not take.
    UntilPromoted,
    /// The host cannot apply the changes yet, for this reason.
    Deferred(String),
    /// The trial has been rolled back for this reason, and the host has undone it.
    RolledBack(String),
}

/// Returns the record, and the lines for `etcd.conf` and for `backup.conf`.
pub(super) fn lacking(
    host: &Host,
    changes: &SettingChanges,
    trial: Option<&str>,
    own: &Variables,
) -> Outcome<(Written, [Lines; 2])> {
    let written: Written = host.read_journal(JOURNAL)?.unwrap_or_default();
    let mut lines = written.lacks(changes, trial, own);
    // A trial must not depend on what else the host lacks, such as a share.
    if let Some(tried) = trial.and_then(|id| changes.get(id)) {
        lines.retain(|name, _| tried.values.contains_key(name));
    }
    for (name, line) in lines.iter_mut().filter(|(_, line)| !line.is_undo) {
        line.value = host.localized(name, &line.value)?;
    }
    let is_of_server = |(name, _): &(String, Line)| variables::of_server().any(|it| it.0 == name);
    Ok((
        written,
        <[Lines; 2]>::from(lines.into_iter().partition(is_of_server)),
    ))
}

pub(super) fn save(host: &Host, written: &Written) -> Outcome {
    host.write_journal(JOURNAL, written)
}

pub(super) fn record(
    host: &Host,
    written: &mut Written,
    lines: &Lines,
    is_unfinished: bool,
) -> Outcome {
    written.record(lines, is_unfinished);
    save(host, written)
}

pub(super) fn checked_values(host: &Host, lines: &Lines, own: &Variables) -> Outcome<Variables> {
    let value = |(name, line): (&String, &Line)| (name.clone(), line.value.clone());
    let received = lines.iter().filter(|(_, line)| !line.is_undo);
    host.check_values(&received.map(value).collect(), own)?;
    Ok(lines.iter().map(value).collect())
}
