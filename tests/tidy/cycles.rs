//! Files do not import each other in cycles, nor do the top-level modules of a crate.
//!
//! A file imports another if it names something defined there, whether by its full path or through
//! a re-export. What a `mod.rs` only re-exports is its table of contents and no import.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::{code, is_test_file, roots, sources};

type ModulePath = Vec<String>;

/// A source file without comments and tests.
struct Source {
    module: ModulePath,
    code: String,
    /// What it imports or re-exports, as absolute paths by name.
    names: BTreeMap<String, ModulePath>,
}

/// The source files of a crate by module.
struct Sources {
    files: Vec<Source>,
    by_module: BTreeMap<ModulePath, usize>,
}

impl Sources {
    fn new(texts: impl IntoIterator<Item = (PathBuf, String)>) -> Self {
        let mut files: Vec<_> = texts
            .into_iter()
            .map(|(path, text)| Source {
                module: module_path(&path),
                code: code(&text),
                names: BTreeMap::new(),
            })
            .collect();
        let modules = files.iter().enumerate();
        let by_module = modules
            .map(|(at, file)| (file.module.clone(), at))
            .collect();
        for file in &mut files {
            let (module, code) = (&file.module, &file.code);
            for (_, declaration) in uses(code) {
                for path in declaration.split(',') {
                    let (path, name) = match path.split_once(" as ") {
                        Some((path, name)) => (path.trim(), Some(name.trim())),
                        None => (path.trim(), None),
                    };
                    let Some(path) = absolute(module, path, &by_module) else {
                        continue;
                    };
                    let Some(name) = name.or(path.last().map(String::as_str)) else {
                        continue;
                    };
                    file.names.insert(name.to_owned(), path.clone());
                }
            }
        }
        Self { files, by_module }
    }

    /// The file that defines what a path names, re-exports followed.
    fn defined_in(&self, path: &[String], follow_max: usize) -> Option<usize> {
        let module = (0..=path.len())
            .rev()
            .map(|length| path.split_at(length))
            .find(|(module, _)| self.by_module.contains_key(*module));
        let (module, rest) = module?;
        let file = self.by_module[module];
        let target = rest
            .first()
            .and_then(|name| self.files[file].names.get(name));
        match target {
            Some(target) if follow_max > 0 && target != path => {
                let target = [target, &rest[1..]].concat();
                self.defined_in(&target, follow_max - 1)
            }
            _ => Some(file),
        }
    }

    /// The files that each file imports.
    fn imports(&self) -> Vec<BTreeSet<usize>> {
        let of = |(own, file): (usize, &Source)| {
            // Visibilities name modules without using them.
            let mut code = file.code.replace("(in crate::", "(in ");
            for (is_public, declaration) in uses(&file.code) {
                if is_public {
                    code = code.replace(declaration, "");
                }
            }
            let paths = code
                .split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
                .filter(|word| word.contains("::"));
            paths
                .filter_map(|path| absolute(&file.module, path, &self.by_module))
                .filter_map(|path| self.defined_in(&path, 8))
                .filter(|other| *other != own)
                .collect()
        };
        self.files.iter().enumerate().map(of).collect()
    }

    /// The import cycles among modules, where files count as their ancestor at `depth`.
    fn cycles(&self, depth: usize) -> Vec<Vec<String>> {
        let name = |file: &Source| file.module[..depth.min(file.module.len())].join("::");
        let names: BTreeSet<_> = self.files.iter().map(name).collect();
        let names: Vec<_> = names.into_iter().collect();
        let node = |file: usize| names.binary_search(&name(&self.files[file])).unwrap();
        let mut imports = vec![BTreeSet::new(); names.len()];
        for (file, others) in self.imports().into_iter().enumerate() {
            let own = node(file);
            imports[own].extend(others.into_iter().map(node).filter(|other| *other != own));
        }
        let reached: Vec<_> = (0..names.len()).map(|it| reachable(&imports, it)).collect();
        let mut cycles = BTreeSet::new();
        for (own, others) in reached.iter().enumerate() {
            if others.contains(&own) {
                let cycle = others
                    .iter()
                    .filter(|other| reached[**other].contains(&own));
                cycles.insert(cycle.map(|other| names[*other].clone()).collect());
            }
        }
        cycles.into_iter().collect()
    }
}

fn reachable(imports: &[BTreeSet<usize>], from: usize) -> BTreeSet<usize> {
    let mut reached = BTreeSet::new();
    let mut next = vec![from];
    while let Some(file) = next.pop() {
        next.extend(imports[file].iter().filter(|other| reached.insert(**other)));
    }
    reached
}

/// `node/queue.rs` is `node::queue`, `node/mod.rs` is `node`.
fn module_path(path: &Path) -> ModulePath {
    let path = path.with_extension("");
    let names = path.iter().map(|name| name.to_string_lossy().into_owned());
    names
        .filter(|name| !["mod", "lib"].contains(&name.as_str()))
        .collect()
}

/// The `use` declarations without `use` and `;`, and whether they re-export.
fn uses(code: &str) -> impl Iterator<Item = (bool, &str)> {
    let starts = code.match_indices("use ").filter(|(at, _)| {
        let line = code[..*at].rsplit('\n').next().unwrap_or_default();
        line.is_empty() || line.starts_with("pub")
    });
    starts.filter_map(|(at, start)| {
        let is_public = !code[..at].ends_with('\n') && at > 0;
        let (declaration, _) = code[at + start.len()..].split_once(';')?;
        Some((is_public, declaration))
    })
}

/// A path of this crate as seen from its root; `None` for those of other crates and of names in
/// scope.
fn absolute(
    module: &[String],
    path: &str,
    modules: &BTreeMap<ModulePath, usize>,
) -> Option<ModulePath> {
    let path = path.trim_end_matches("::self");
    let mut names: Vec<_> = path.split("::").map(str::to_owned).collect();
    let mut base = module.to_vec();
    match names.first()?.as_str() {
        "crate" => base.clear(),
        "self" => {}
        "super" => {
            base.pop();
            while names.get(1).is_some_and(|name| name == "super") {
                base.pop();
                names.remove(0);
            }
        }
        child => {
            base.push(child.to_owned());
            if !modules.contains_key(&base) {
                return None;
            }
        }
    }
    names.remove(0);
    base.extend(names);
    Some(base)
}

#[test]
fn imports_have_no_cycles() {
    let mut found = Vec::new();
    for root in roots() {
        let files = sources(&root).into_iter();
        let files = files.filter(|path| !is_test_file(path) && !path.starts_with("src/bin"));
        let sources = Sources::new(files.map(|path| {
            let text = fs::read_to_string(&path).unwrap();
            (path.strip_prefix(&root).unwrap().to_owned(), text)
        }));
        for cycle in [1, usize::MAX]
            .into_iter()
            .flat_map(|depth| sources.cycles(depth))
        {
            found.push(format!("{}: {}", root.display(), cycle.join(", ")));
        }
    }
    assert!(
        found.is_empty(),
        "import cycles; move what these modules share below them:\n{}",
        found.join("\n")
    );
}

#[test]
fn cycles_between_modules_are_found_where_files_have_none() {
    let file = |path: &str, text: &str| (PathBuf::from(path), text.to_owned());
    let sources = Sources::new([
        file("a/high.rs", "use crate::b::B;\n"),
        file("a/low.rs", "pub struct A;\n"),
        file("b.rs", "use crate::a::low::A;\npub struct B;\n"),
    ]);
    assert_eq!(sources.cycles(usize::MAX), Vec::<Vec<String>>::new());
    assert_eq!(sources.cycles(1), [["a", "b"]]);
}

#[test]
fn cycles_are_found_through_re_exports() {
    let file = |path: &str, text: &str| (PathBuf::from(path), text.to_owned());
    let head = file("a/mod.rs", "mod b;\nmod c;\npub use b::B;\n");
    let user = file("a/c.rs", "use super::B;\npub struct C(B);\n");
    let straight = file("a/b.rs", "pub struct B;\n");
    let sources = Sources::new([head.clone(), user.clone(), straight]);
    assert_eq!(sources.cycles(usize::MAX), Vec::<Vec<String>>::new());
    let back = file("a/b.rs", "pub struct B;\nfn f() -> super::c::C {}\n");
    let sources = Sources::new([head, user, back]);
    assert_eq!(sources.cycles(usize::MAX), [["a::b", "a::c"]]);
}
