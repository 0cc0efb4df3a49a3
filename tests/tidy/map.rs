//! The code map in ARCHITECTURE.md lists exactly the crates and top-level modules of the tree.

use std::collections::BTreeSet;
use std::fs;

fn entries(directory: &str) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(directory).unwrap();
    let stems = entries.map(|entry| entry.unwrap().path().with_extension(""));
    let names = stems.map(|stem| stem.file_name().unwrap().to_str().unwrap().to_owned());
    names.filter(|name| name != "lib")
}

#[test]
fn the_code_map_matches_the_tree() {
    let page = fs::read_to_string("ARCHITECTURE.md").unwrap();
    let (_, map) = page.split_once("<!-- map -->\n```\n").unwrap();
    let (mut listed, mut present) = (BTreeSet::new(), BTreeSet::new());
    let mut directory = String::new();
    for line in map.lines().take_while(|line| *line != "```") {
        match line.split_whitespace().next().unwrap() {
            "crates/" => present.extend(entries("crates").map(|name| format!("{name}/"))),
            "src/" => directory = "src".to_owned(),
            name if name.ends_with('/') => {
                listed.insert(name.to_owned());
                directory = format!("crates/{name}src");
            }
            // A crate with one purpose lists none of its modules, any other all of them.
            module => {
                listed.insert(format!("{directory}/{module}"));
                present.extend(entries(&directory).map(|name| format!("{directory}/{name}")));
            }
        }
    }
    let differences: Vec<_> = listed.symmetric_difference(&present).collect();
    assert!(
        differences.is_empty(),
        "map and tree differ: {differences:?}"
    );
}
