//! The codes of `etcdctl doctor`, on which scripts and alerts depend.
//!
//! No command lists them, and causing every fault takes minutes (`tests/ctl` does that). So a code
//! counts as present if it is a string literal of the rules and also occurs in the program.

use std::collections::BTreeSet;
use std::fs;

use crate::corpus;
use crate::gate::{Observations, Task};

pub fn observe(task: &Task) -> Observations {
    let mut rules = String::new();
    let files = fs::read_dir(corpus::repository().join("crates/doctor/src")).unwrap();
    let pitfalls = corpus::repository().join("crates/config/src/problem.rs");
    for path in files.map(|file| file.unwrap().path()).chain([pitfalls]) {
        if path.is_file() && !path.to_string_lossy().ends_with("tests.rs") {
            let source = fs::read_to_string(path).unwrap();
            rules += source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        }
    }
    let program = task.programs.join("etcdctl");
    let mut observations = Observations::default();
    for code in codes(&rules) {
        // A search in an unoptimized test would take seconds per code.
        let mut grep = std::process::Command::new("grep");
        grep.env("LC_ALL", "C").args(["-qF", code]).arg(&program);
        if grep.status().unwrap().success() {
            observations.add(code, "code");
        }
    }
    observations
}

/// Literals of several words with hyphens, and single words where a severity takes its code.
fn codes(source: &str) -> BTreeSet<&str> {
    let is_code = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_lowercase())
            && text.chars().all(|c| c.is_ascii_lowercase() || c == '-')
    };
    let follows_severity = |before: &str| {
        let calls = [".critical(", ".warning(", ".notice("];
        calls.iter().any(|call| before.trim_end().ends_with(call))
    };
    let parts: Vec<_> = source.split('"').collect();
    let literals = parts.windows(2).filter(|pair| is_code(pair[1]));
    let codes = literals.filter(|pair| pair[1].contains('-') || follows_severity(pair[0]));
    // Rules also compare the names of options.
    let codes = codes.filter(|pair| !pair[0].ends_with("== "));
    codes.map(|pair| pair[1]).collect()
}
