//! The recordings, `corpus/AREA.txt`. A line is a subject and its values, each an entry.
//!
//! Each entry stands once, below a heading that names all releases that had it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, fs};

pub(crate) const SEPARATOR: &str = " | ";
const HEADING: &str = "releases: ";

/// Entries, each with the releases that had it.
type Recording = BTreeMap<Entry, BTreeSet<String>>;

/// One promise, such as the value `default` for the subject `yaml log-output`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    pub subject: String,
    pub value: String,
}

impl Entry {
    pub(crate) fn new(subject: impl Into<String>, value: impl Into<String>) -> Self {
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

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn path(name: &str) -> PathBuf {
    repository().join("tests/compat").join(name)
}

/// The lines of a file, without comments and empty lines.
pub(crate) fn lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let is_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
    text.lines().filter(is_content).map(str::to_owned).collect()
}

pub(crate) fn read(area: &str) -> Recording {
    let mut recording = Recording::new();
    let mut releases = BTreeSet::new();
    for line in lines(&file(area)) {
        if let Some(names) = line.strip_prefix(HEADING) {
            releases = names.split(' ').map(str::to_owned).collect();
            continue;
        }
        let mut parts = line.split(SEPARATOR);
        let subject = parts.next().unwrap();
        recording.extend(parts.map(|value| (Entry::new(subject, value), releases.clone())));
    }
    recording
}

/// Adds to the recording of a release, and returns the number of new entries.
pub(crate) fn add(release: &str, area: &str, observed: BTreeSet<Entry>) -> usize {
    let mut recording = read(area);
    let mut added = 0;
    for entry in observed {
        let releases = recording.entry(entry).or_default();
        added += usize::from(releases.insert(release.to_owned()));
    }
    fs::write(file(area), print(&recording)).unwrap();
    added
}

pub(crate) fn file(area: &str) -> PathBuf {
    path(&format!("corpus/{area}.txt"))
}

fn print(recording: &Recording) -> String {
    let mut groups = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (Entry { subject, value }, releases) in recording {
        assert!(!subject.contains(SEPARATOR) && !value.contains(SEPARATOR));
        let lines = groups.entry(releases).or_default();
        let line = lines.entry(subject).or_insert_with(|| subject.clone());
        line.extend([SEPARATOR, value]);
    }
    let mut text = String::new();
    for (releases, lines) in groups {
        let names = Vec::from_iter(releases.iter().cloned()).join(" ");
        text += &format!("{HEADING}{names}\n");
        text.extend(lines.into_values().map(|line| line + "\n"));
    }
    text
}

/// Otherwise a recording would change or lose the entries of earlier releases.
#[test]
fn a_file_is_written_as_it_was_read() {
    for file in fs::read_dir(path("corpus")).unwrap() {
        let file = file.unwrap().path();
        let area = file.file_stem().unwrap().to_str().unwrap();
        let text = fs::read_to_string(&file).unwrap();
        assert!(print(&read(area)) == text, "{file:?} was edited");
    }
}
