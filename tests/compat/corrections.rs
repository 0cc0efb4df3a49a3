//! `corrections.txt`: the entries of the corpus that no longer hold on purpose, with the reasons.

use crate::corpus::{self, Entry};

pub(crate) const FILE: &str = "tests/compat/corrections.txt";

pub(crate) struct Correction {
    pub pattern: String,
    /// The release that made the correction. Its own entries must still hold, even if they match.
    pub since: Option<String>,
}

/// The corrections of an area.
pub(crate) fn read(area: &str) -> Vec<Correction> {
    let mut corrections = Vec::new();
    let (mut unexplained, mut since) = (None, None);
    for line in corpus::lines(&corpus::repository().join(FILE)) {
        if let Some(reason) = line.strip_prefix("reason: ") {
            let has_entries = unexplained.take().is_some();
            assert!(has_entries, "{FILE}: no entry before {line:?}");
            assert!(!reason.trim().is_empty(), "{FILE}: a reason is empty");
            since = None;
            continue;
        }
        if let Some(release) = line.strip_prefix("since: ") {
            assert!(
                corpus::read("settings")
                    .values()
                    .any(|it| it.contains(release)),
                "{FILE}: {line:?} names no release"
            );
            since = Some(release.to_owned());
            continue;
        }
        let (of, pattern) = line.split_once(": ").unwrap_or_default();
        let is_area = corpus::file(of).exists();
        assert!(is_area, "{FILE}: {line:?} does not start with an area");
        if of == area {
            corrections.push(Correction {
                pattern: pattern.to_owned(),
                since: since.clone(),
            });
        }
        unexplained = Some(line);
    }
    assert_eq!(unexplained, None, "{FILE}: an entry has no reason");
    corrections
}

pub(crate) fn matches(pattern: &str, entry: &Entry) -> bool {
    glob(pattern, &entry.to_string())
}

fn glob(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(rest) = text.strip_prefix(head) else {
        return false;
    };
    (0..=rest.len()).any(|at| rest.get(at..).is_some_and(|rest| glob(tail, rest)))
}

#[test]
fn a_pattern_matches_the_whole_entry() {
    let entry = Entry::new("yaml proxy", "\"on\"");
    assert!(matches("yaml proxy | \"on\"", &entry));
    assert!(matches("* proxy | *", &entry));
    assert!(!matches("yaml proxy", &entry));
    assert!(!matches("yaml proxy-* | *", &entry));
}
