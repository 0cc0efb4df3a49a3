//! An item is `pub` only if another crate uses it, so that the compiler can find dead code.
//!
//! The lint `unreachable_pub` finds the items that no other crate can reach. This test finds those
//! that none names. It compares names only, so it misses an item that shares its name with another.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::{all_sources, roots, sources};

const TYPES: &[&str] = &["struct", "enum", "trait", "type"];
const OTHER_ITEMS: &[&str] = &["fn", "const", "static", "mod"];

fn words(line: &str) -> impl Iterator<Item = &str> {
    let code = line.trim_start();
    let code = if code.starts_with("//") { "" } else { code };
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// The keyword and the name of the item that a line defines as `pub`.
fn public_item(line: &str) -> Option<(&str, &str)> {
    let rest = line.trim_start().strip_prefix("pub ")?;
    // A field has its colon after the first word.
    let head = rest.split([':', '(', '<', '=', '{', ';']).next()?;
    // In a macro, the name is a parameter.
    if head.contains('$') {
        return None;
    }
    match words(head).collect::<Vec<_>>()[..] {
        [.., keyword, name] if TYPES.contains(&keyword) || OTHER_ITEMS.contains(&keyword) => {
            Some((keyword, name))
        }
        _ => None,
    }
}

/// The words of public signatures, fields and variants. Other crates use those types unnamed.
fn interface(text: &str) -> Vec<&str> {
    // This macro makes public fields of the types that it is given.
    if text.contains("macro_rules! families") {
        return text.lines().flat_map(words).collect();
    }
    let mut found = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let code = line.trim_start();
        // A bound of a public implementation must be public too.
        if let Some((bounds, _)) = code.strip_prefix("impl<").and_then(|it| it.split_once('>')) {
            found.extend(words(bounds));
        }
        if !code.starts_with("pub ") && !code.starts_with("type ") || code.starts_with("pub use ") {
            continue;
        }
        let (keyword, name) = public_item(line).unwrap_or_default();
        found.extend(words(line).filter(|word| *word != name));
        let closing = format!("{}}}", &line[..line.len() - code.len()]);
        let is_last = |line: &str| match keyword {
            "enum" | "trait" => line == closing || line.ends_with("{}"),
            "" => true,
            _ => line.ends_with(['{', '}', ';']),
        };
        let mut last = line;
        while !is_last(last) {
            let Some(next) = lines.next() else { break };
            found.extend(words(next));
            last = next;
        }
    }
    found
}

/// The `pub` items of `libraries` that no file outside them needs, as `path:line: name`.
fn needlessly_public(libraries: &[PathBuf], files: &[(PathBuf, String)]) -> Vec<String> {
    let library_of = |path: &Path| libraries.iter().position(|it| path.starts_with(it));
    let mut users: HashMap<&str, HashSet<Option<usize>>> = HashMap::new();
    let mut exposed = HashSet::new();
    for (path, text) in files {
        let library = library_of(path);
        for word in HashSet::<&str>::from_iter(text.lines().flat_map(words)) {
            users.entry(word).or_default().insert(library);
        }
        exposed.extend(interface(text).into_iter().map(|word| (library, word)));
    }
    let mut wrong = Vec::new();
    for (path, text) in files.iter().filter(|it| library_of(&it.0).is_some()) {
        for (number, line) in (1..).zip(text.lines()) {
            let Some((keyword, name)) = public_item(line) else {
                continue;
            };
            let is_exposed =
                TYPES.contains(&keyword) && exposed.contains(&(library_of(path), name));
            if users[name].len() == 1 && !is_exposed {
                wrong.push(format!("{}:{number}: {name}", path.display()));
            }
        }
    }
    wrong
}

#[test]
fn another_crate_uses_every_public_item() {
    let mut paths = all_sources();
    let tests = roots().into_iter().map(|it| it.with_file_name("tests"));
    let callers = tests.chain(["benches".into(), "fuzz/fuzz_targets".into()]);
    paths.extend(callers.filter(|it| it.exists()).flat_map(sources));
    let read = |path: PathBuf| (path.clone(), fs::read_to_string(path).unwrap());
    let files: Vec<_> = paths.into_iter().map(read).collect();
    let mut libraries = roots();
    libraries.retain(|it| it.starts_with("crates"));
    let wrong = needlessly_public(&libraries, &files);
    assert!(
        wrong.is_empty(),
        "make these private:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn items_that_no_other_crate_names_are_found() {
    let library = "pub const fn used(\n    a: Argument,\n) {\n    Hidden::new()\n}\npub fn unused() {}\n\
                   pub struct Argument {\n    pub field: Field,\n    private: Hidden,\n}\n\
                   pub enum Field {\n    A(Variant),\n}\npub struct Variant;\npub struct Hidden;\n";
    let files = [
        ("a/lib.rs".into(), library.to_owned()),
        ("b/lib.rs".into(), "a::used(); \n// unused".to_owned()),
    ];
    assert_eq!(
        needlessly_public(&["a".into()], &files),
        ["a/lib.rs:6: unused", "a/lib.rs:15: Hidden"]
    );
}
