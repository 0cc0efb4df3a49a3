//! Which of the cluster's changes a host has written, and which lines follow from that. No I/O.
//!
//! A line is written once for each change, so an operator's later edit stays until the next change
//! of that variable.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use etcd_pki::{ChangeStage, SettingChanges, Variables};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Written {
    variables: BTreeMap<String, Entry>,
    /// Whether the backup timer was enabled before the host began to archive.
    pub(super) had_timer: bool,
    failure: Option<(Vec<Option<String>>, String)>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Entry {
    change: Option<String>,
    /// What a rollback returns to: a committed change, and the host's value at that time.
    earlier: (Option<String>, String),
    /// Whether the line or its service may still lack the change.
    is_unfinished: bool,
}

/// A line to write.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) value: String,
    /// Whether the value is the host's own earlier one, and not the cluster's.
    pub(super) is_undo: bool,
    /// Whether an earlier attempt to write it has not finished.
    pub(super) is_resumed: bool,
    /// Whether the line that it replaces comes from a change that was not committed.
    pub(super) follows_trial: bool,
    entry: Entry,
}

impl Line {
    /// The value that a rollback returns to.
    pub(super) fn earlier(&self) -> &str {
        &self.entry.earlier.1
    }

    pub(super) fn return_to(&mut self, value: String) {
        self.entry.earlier.1 = value;
    }

    /// The ID of the change that it comes from or returns to.
    pub(super) fn change(&self) -> Option<String> {
        self.entry.change.clone()
    }
}

pub(super) type Lines = BTreeMap<String, Line>;

/// The trials that these lines come from.
pub(super) fn trials(changes: &SettingChanges, lines: &Lines) -> Vec<String> {
    let is_trial = |id: &String| {
        changes
            .get(id)
            .is_some_and(|it| it.stage == ChangeStage::Trial)
    };
    Vec::from_iter(sources(lines).into_iter().flatten().filter(is_trial))
}

fn sources(lines: &Lines) -> Vec<Option<String>> {
    Vec::from_iter(lines.values().map(Line::change))
}

impl Written {
    /// Remembers that the member did not start with these lines, so that it does not restart for
    /// them again and again.
    pub(super) fn record_failure(&mut self, lines: &Lines, error: String) {
        self.failure = Some((sources(lines), error));
    }

    pub(super) fn check_untried(&self, lines: &Lines) -> Result<(), String> {
        match &self.failure {
            Some((tried, error)) if *tried == sources(lines) => Err(format!(
                "{error}\nSet the values again once that is corrected"
            )),
            _ => Ok(()),
        }
    }

    /// The lines that the host lacks. `own` has its present value of each variable that this
    /// release knows. The host takes part in `trial`, and in the trials that it has begun.
    pub(super) fn lacks(
        &self,
        changes: &SettingChanges,
        trial: Option<&str>,
        own: &Variables,
    ) -> Lines {
        let mut begun = Vec::from_iter(self.variables.values().flat_map(|it| it.change.as_deref()));
        begun.extend(trial);
        let newest = changes.newest(|id| begun.contains(&id));
        let line = |name: &str, own: &str| {
            let written = self.variables.get(name).cloned().unwrap_or_default();
            let (change, value) = newest.get(name).copied().unzip();
            let is_committed = match written.change.as_deref().map(|id| changes.get(id)) {
                Some(Some(known)) => known.stage == ChangeStage::Committed,
                // After /etc was restored, the line is newer than all known changes but a
                // command's.
                Some(None) if trial.is_none() || change != trial => return None,
                Some(None) | None => true,
            };
            if written.change.as_deref() == change && !written.is_unfinished {
                return None;
            }
            let earlier = if is_committed && !written.is_unfinished {
                (written.change, own.to_owned())
            } else {
                written.earlier
            };
            let value = value.filter(|_| change != earlier.0.as_deref());
            Some(Line {
                is_undo: value.is_none(),
                is_resumed: written.is_unfinished,
                follows_trial: !is_committed,
                value: value.unwrap_or(&earlier.1).to_owned(),
                entry: Entry {
                    change: change.map(str::to_owned),
                    earlier,
                    is_unfinished: false,
                },
            })
        };
        let lines = own.iter();
        (lines.filter_map(|(name, own)| Some((name.clone(), line(name, own)?)))).collect()
    }

    /// Records that lines are about to be written, or else that nothing more is to be done for
    /// them.
    pub(super) fn record(&mut self, lines: &Lines, is_unfinished: bool) {
        for (name, line) in lines {
            let entry = Entry {
                is_unfinished,
                ..line.entry.clone()
            };
            self.variables.insert(name.clone(), entry);
        }
    }
}
