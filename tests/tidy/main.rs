//! The rules of the source tree that neither Cargo nor the compiler checks.

mod cycles;
mod lookups;
mod map;
mod names;
mod visibility;
mod wings;

use std::fs;
use std::path::{Path, PathBuf};

/// What `etcd-core` must not use of the standard library and of `etcd-base`. Its manifest keeps out
/// the rest.
const IMPURE: &[&str] = &[
    "time::Instant",
    "SystemTime",
    "std::thread",
    "std::env",
    "std::sync::Mutex",
    "std::sync::mpsc",
    "std::sync::atomic",
    "async fn",
    "failpoint::",
];

/// Words an otherwise pure file may have, and why.
const EXCUSED: &[(&str, &str, &str)] = &[(
    "crates/core/src/raft/lines.rs",
    "std::sync::Mutex",
    "slog wants a drain that could be shared; it never leaves its thread",
)];

const FILE_LINES_MAX: usize = 900;
/// The width to which rustfmt wraps code. It leaves comments alone.
const COLUMNS_MAX: usize = 100;

/// The console judges the members' reports, and would otherwise lack findings that `doctor` has.
#[test]
fn reports_have_every_metric_that_doctor_reads() {
    let reported = fs::read_to_string("crates/member/src/node/reports.rs").unwrap();
    for path in sources("crates/doctor/src") {
        let source = fs::read_to_string(&path).unwrap();
        let production = source.split("#[cfg(test)]").next().unwrap();
        let words = production.split(|c: char| !c.is_ascii_lowercase() && !"_\"".contains(c));
        for name in
            words.filter(|it| it.starts_with("\"etcd_") && !path.ends_with("rules_tests.rs"))
        {
            assert!(reported.contains(name), "{}: {name}", path.display());
        }
    }
}

/// The source directories of the workspace, except for `raft-proto`, which mirrors another
/// project's crate.
fn roots() -> Vec<PathBuf> {
    let crates = fs::read_dir("crates").unwrap();
    let mut roots: Vec<_> = crates.map(|it| it.unwrap().path().join("src")).collect();
    roots.retain(|root| !root.starts_with("crates/raft-proto"));
    roots.push("src".into());
    roots.sort();
    roots
}

fn all_sources() -> Vec<PathBuf> {
    roots().iter().flat_map(sources).collect()
}

fn sources(root: impl AsRef<Path>) -> Vec<PathBuf> {
    fn walk(directory: &Path, found: &mut Vec<PathBuf>) {
        let Ok(entries) = fs::read_dir(directory) else {
            return;
        };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    let root = root.as_ref();
    walk(root, &mut found);
    found.sort();
    assert!(
        !found.is_empty(),
        "{root:?} has no sources: wrong directory?"
    );
    found
}

/// The source without comments and tests, with whole paths.
fn code(text: &str) -> String {
    let marks = text.match_indices("#[cfg(test)]\n");
    let mut tests = marks.filter(|(at, mark)| {
        let next = text[at + mark.len()..].lines().next();
        next.is_some_and(|line| line.ends_with("mod tests {"))
    });
    let until_tests = tests.next().map_or(text, |(at, _)| &text[..at]);
    let uncommented = until_tests
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    without_groups(&uncommented.collect::<Vec<_>>().join("\n"))
}

fn is_test_file(path: &Path) -> bool {
    let stem = path
        .file_stem()
        .and_then(|stem| stem.to_str())
        .unwrap_or_default();
    let directory = path
        .parent()
        .and_then(Path::file_name)
        .and_then(|name| name.to_str());
    ["tests", "test_support", "fuzz"].contains(&stem)
        || directory == Some("tests")
        || path.ends_with("mvcc/model.rs")
}

/// The source with whole paths in place of groups: `a::{b, c::{d, e}}` becomes
/// `a::b, a::c::d, a::c::e`.
fn without_groups(code: &str) -> String {
    let mut flat = String::new();
    let mut prefixes = Vec::new();
    let mut path = String::new();
    for c in code.chars() {
        if c.is_alphanumeric() || c == '_' || c == ':' {
            path.push(c);
            continue;
        }
        if !path.is_empty() {
            path.insert_str(0, prefixes.last().map_or("", String::as_str));
        }
        if c == '{' && path.ends_with("::") {
            prefixes.push(std::mem::take(&mut path));
            continue;
        }
        match c {
            '{' => prefixes.push(String::new()),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        flat.push_str(&std::mem::take(&mut path));
        flat.push(c);
    }
    flat
}

#[test]
fn groups_become_whole_paths() {
    let code = "use std::time::{Duration, Instant};\nuse crate::{disk::{File, Name}, wal};\nfn f() { g(a::b) }";
    let flat = without_groups(code);
    assert!(flat.contains("std::time::Instant"), "{flat}");
    assert!(flat.contains("crate::disk::Name"), "{flat}");
    assert!(flat.ends_with("fn f() { g(a::b) }"), "{flat}");
}

#[test]
fn the_core_is_deterministic() {
    let mut wrong = Vec::new();
    for path in sources("crates/core/src") {
        if is_test_file(&path) {
            continue;
        }
        let text = code(&fs::read_to_string(&path).unwrap());
        for word in IMPURE {
            let excused = EXCUSED
                .iter()
                .any(|(file, of, _)| Path::new(file) == path && of == word);
            if text.contains(word) && !excused {
                wrong.push(format!("{}: {word}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "impure:\n{}", wrong.join("\n"));
}

#[test]
fn every_failpoint_has_one_place() {
    let mut placed = Vec::new();
    for path in all_sources() {
        let text = code(&fs::read_to_string(&path).unwrap());
        let names = text.split("failpoint::hit(\"").skip(1);
        placed.extend(names.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
    placed.sort();
    assert_eq!(placed, etcd_base::failpoint::NAMES);
}

#[test]
fn every_file_has_a_module_comment() {
    for path in all_sources().into_iter().chain(sources("tests")) {
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("//!"), "{path:?} has no module comment");
    }
}

#[test]
fn files_stay_small() {
    for path in all_sources() {
        let lines = fs::read_to_string(&path).unwrap().lines().count();
        assert!(
            lines <= FILE_LINES_MAX,
            "{path:?} has {lines} lines: split it"
        );
    }
}

/// `wide-comments.txt` counts the lines that are older than this rule.
#[test]
fn comments_are_no_wider_than_code() {
    let is_wide =
        |line: &&str| line.trim_start().starts_with("//") && line.chars().count() > COLUMNS_MAX;
    let mut wrong = Vec::new();
    for path in all_sources().into_iter().chain(sources("tests")) {
        let mut listed = include_str!("wide-comments.txt").lines();
        let allowed = listed.find_map(|it| it.strip_prefix(&format!("{} ", path.display())));
        let text = fs::read_to_string(&path).unwrap();
        let wide = Vec::from_iter(text.lines().filter(is_wide));
        if wide.len() > allowed.map_or(0, |it| it.parse().unwrap()) {
            wrong.push(format!("{}:\n{}", path.display(), wide.join("\n")));
        }
    }
    assert!(
        wrong.is_empty(),
        "wrap at {COLUMNS_MAX} columns:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn no_loose_ends() {
    // Spelled apart so that this file passes its own test.
    let words = [["TO", "DO"], ["FIX", "ME"], ["XX", "X"]].map(|[a, b]| format!("{a}{b}"));
    let calls = [
        ["todo", "!("],
        ["unimplemented", "!("],
        ["dbg", "!("],
        ["#[ig", "nore"],
    ]
    .map(|[a, b]| format!("{a}{b}"));
    for path in all_sources().into_iter().chain(sources("tests")) {
        let text = fs::read_to_string(&path).unwrap();
        for word in words.iter().chain(&calls) {
            assert!(
                !text.contains(word.as_str()),
                "{} has {word}",
                path.display()
            );
        }
    }
}
