//! Compares the observations of an area with the corpus, or records them.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::path::{Path, PathBuf};

use crate::corpus::{self, Entry};
use crate::corrections::{self, Correction};

/// Whose behaviour is a promise in an area.
#[derive(PartialEq)]
pub(crate) enum Sources {
    Releases,
    /// Also upstream etcd, whose recordings are named `etcd-VERSION`.
    ReleasesAndEtcd,
}

pub(crate) struct Task {
    /// The directory of `etcd`, `etcdctl` and `etcdutl`.
    pub programs: PathBuf,
    pub is_recording: bool,
    /// The entries that must hold; none while recording.
    pub expected: BTreeSet<Entry>,
    /// The entries of each correction, one of which must fail.
    pub corrected: Vec<BTreeSet<Entry>>,
}

#[derive(Default)]
pub(crate) struct Observations {
    pub entries: BTreeSet<Entry>,
    /// Why an entry does not hold, where a program said so.
    pub errors: BTreeMap<Entry, String>,
}

impl Observations {
    pub(crate) fn add(&mut self, subject: &str, value: impl Into<String>) {
        self.entries.insert(Entry::new(subject, value));
    }

    fn instead_of(&self, entry: &Entry) -> String {
        if let Some(error) = self.errors.get(entry) {
            return error.clone();
        }
        let others = self.entries.iter().filter(|it| it.subject == entry.subject);
        let values: Vec<_> = others.map(|it| it.value.as_str()).collect();
        if values.is_empty() {
            "absent".to_owned()
        } else {
            format!("{:.300}", values.join(corpus::SEPARATOR))
        }
    }
}

pub(crate) fn run(area: &str, sources: Sources, observe: fn(&Task) -> Observations) {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let other = variable("COMPAT_PROGRAMS");
    let built = Path::new(env!("CARGO_BIN_EXE_etcd")).parent().unwrap();
    let programs = other.as_deref().map_or(built, Path::new);
    let release = variable("COMPAT_RECORD");
    let task = Task {
        programs: programs.canonicalize().expect("the programs exist"),
        is_recording: release.is_some(),
        expected: BTreeSet::new(),
        corrected: Vec::new(),
    };
    match release {
        None => check(area, task, observe, other.is_none()),
        Some(release) if release.starts_with("etcd-") && sources == Sources::Releases => {}
        Some(release) => {
            let added = corpus::add(&release, area, observe(&task).entries);
            println!("{area}: added {added} entries to {release}");
        }
    }
}

fn check(area: &str, mut task: Task, observe: fn(&Task) -> Observations, is_this_tree: bool) {
    let recorded = corpus::read(area);
    assert!(!recorded.is_empty(), "the corpus has no {area}");
    let corrections = corrections::read(area);
    task.expected = recorded.keys().cloned().collect();
    for Correction { pattern, since } in &corrections {
        let entries = recorded.iter().filter(|(entry, releases)| {
            corrections::matches(pattern, entry)
                && since.as_ref().is_none_or(|it| !releases.contains(it))
        });
        let entries: BTreeSet<_> = entries.map(|(entry, _)| entry.clone()).collect();
        task.expected.retain(|entry| !entries.contains(entry));
        task.corrected.push(entries);
    }
    let observed = observe(&task);

    let mut report = String::new();
    for entry in task.expected.difference(&observed.entries) {
        let releases = Vec::from_iter(recorded[entry].iter().cloned()).join(", ");
        let now = observed.instead_of(entry);
        report += &format!("{area}: {entry}\n    recorded from: {releases}\n    now: {now}\n");
    }
    if !report.is_empty() {
        report += &format!(
            "\nThese entries of the compatibility corpus no longer hold. Restore the behaviour. If \
             it was wrong, copy the lines that start with \"{area}:\" to {}, followed by a line \
             \"reason: ...\".\n",
            corrections::FILE
        );
    }
    // Other programs may predate a correction.
    for (Correction { pattern, .. }, entries) in corrections.iter().zip(&task.corrected) {
        if is_this_tree && entries.is_subset(&observed.entries) {
            report += &format!(
                "The correction \"{area}: {pattern}\" matches no failing entry: remove it from {}.\n",
                corrections::FILE
            );
        }
    }
    assert!(report.is_empty(), "\n{report}");
    println!("{area}: {} entries hold", task.expected.len());
}
