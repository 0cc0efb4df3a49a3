//! The recordings, `corpus/RELEASE/AREA.txt`. A line is a subject and its values, each an entry.
//!
//! Every release has its own files, so recording one cannot change what another had.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, fs};

pub const SEPARATOR: &str = " | ";

/// One promise, such as the value `default` for the subject `yaml log-output`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub subject: String,
    pub value: String,
}

impl Entry {
    pub fn new(subject: impl Into<String>, value: impl Into<String>) -> Self {
        Self {
            subject: subject.into(),
            value: value.into(),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{SEPARATOR}{}", self.subject, self.value)
    }
}

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub fn path(name: &str) -> PathBuf {
    repository().join("tests/compat").join(name)
}

/// The lines of a file, without comments and empty lines.
pub fn lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let is_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
    text.lines().filter(is_content).map(str::to_owned).collect()
}

/// The entries of an area, each with the releases that had it.
pub fn read(area: &str) -> BTreeMap<Entry, BTreeSet<String>> {
    let mut entries = BTreeMap::<_, BTreeSet<_>>::new();
    for release in fs::read_dir(path("corpus")).unwrap() {
        let release = release.unwrap().file_name().into_string().unwrap();
        for entry in read_release(&release, area) {
            entries.entry(entry).or_default().insert(release.clone());
        }
    }
    entries
}

/// Adds to the recording of a release, and returns the number of new entries.
pub fn add(release: &str, area: &str, observed: BTreeSet<Entry>) -> usize {
    let mut entries = read_release(release, area);
    let before = entries.len();
    entries.extend(observed);
    let mut lines = BTreeMap::new();
    for Entry { subject, value } in &entries {
        assert!(!subject.contains(SEPARATOR) && !value.contains(SEPARATOR));
        let line = lines.entry(subject).or_insert_with(|| subject.clone());
        line.extend([SEPARATOR, value]);
    }
    let text: String = lines.into_values().map(|line| line + "\n").collect();
    let file = file(release, area);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, text).unwrap();
    entries.len() - before
}

fn file(release: &str, area: &str) -> PathBuf {
    path(&format!("corpus/{release}/{area}.txt"))
}

fn read_release(release: &str, area: &str) -> BTreeSet<Entry> {
    let file = file(release, area);
    let mut entries = BTreeSet::new();
    if file.exists() {
        for line in lines(&file) {
            let mut parts = line.split(SEPARATOR);
            let subject = parts.next().unwrap();
            entries.extend(parts.map(|value| Entry::new(subject, value)));
        }
    }
    entries
}
