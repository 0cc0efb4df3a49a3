//! One word, one meaning: a search for a type finds few others of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{all_sources, code, is_test_file};

/// Components that may define a type of the same name.
const MODULES_MAX: usize = 3;

/// The crate of a file, or its top-level module in the root package.
fn component(path: &Path) -> String {
    let name = Path::new(path.iter().nth(1).unwrap()).with_extension("");
    name.display().to_string()
}

/// The types defined in a source file, except for associated ones.
fn types(code: &str) -> impl Iterator<Item = &str> {
    code.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let mut word = words.next()?;
        // Such as `pub(in crate::rpc)`.
        while word.starts_with("pub") || word.ends_with(')') {
            word = words.next()?;
        }
        let is_type = ["struct", "enum", "trait", "type", "union"].contains(&word);
        let name = words.next().filter(|_| is_type)?;
        name.split(|c: char| !c.is_alphanumeric()).next()
    })
}

/// Type names with too many meanings, and the modules in which they stand.
fn crowded(files: impl IntoIterator<Item = (String, String)>) -> Vec<String> {
    let mut modules: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (module, text) in files {
        for name in types(&code(&text)) {
            let modules = modules.entry(name.to_owned()).or_default();
            modules.insert(module.clone());
        }
    }
    modules.retain(|_, modules| modules.len() > MODULES_MAX);
    let lines = modules.into_iter().map(|(name, modules)| {
        let modules: Vec<_> = modules.into_iter().collect();
        format!("{name}: {}", modules.join(", "))
    });
    lines.collect()
}

#[test]
fn type_names_have_few_meanings() {
    let files = all_sources().into_iter().filter(|path| !is_test_file(path));
    let files = files.map(|path| (component(&path), fs::read_to_string(&path).unwrap()));
    let crowded = crowded(files);
    assert!(
        crowded.is_empty(),
        "these names mean something else in each module; say what the type is:\n{}",
        crowded.join("\n")
    );
}

#[test]
fn names_in_many_modules_are_found() {
    let file = |module: &str, text: &str| (module.to_owned(), text.to_owned());
    let mut files = vec![
        file(
            "a",
            "pub struct Place;\nimpl T for Place {\n    type Error = E;\n}\n",
        ),
        file(
            "b",
            "pub(in crate::b) enum Place {\n    Here,\n}\ntype Error = E;\n",
        ),
        file("c", "trait Place: Send {}\ntype Error = E;\n"),
        file("c", "type Place<'a> = &'a str;\n"),
        file(
            "d",
            "struct Placement;\n// struct Place;\ntype Error = E;\n#[cfg(test)]\nmod tests {\nstruct Place;\n}\n",
        ),
    ];
    assert_eq!(crowded(files.clone()), Vec::<String>::new());
    files.push(file("d", "struct Place(u8);\n"));
    assert_eq!(crowded(files), ["Place: a, b, c, d"]);
}
