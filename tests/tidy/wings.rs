//! The server and the tools are two wings on common ground: neither depends on the other (ADR 1).

use std::fs;

const SERVER: &[&str] = &["accounting", "api", "http", "member", "peer", "proxy"];
const TOOLS: &[&str] = &["archive", "doctor", "tools"];
/// Like the root package, it may use both wings.
const TOP: &[&str] = &["cluster"];

/// The crates of the workspace that a manifest needs outside of tests.
fn dependencies(manifest: &str) -> impl Iterator<Item = &str> {
    let tables = manifest.split("\n[").filter(|table| {
        let name = table.lines().next().unwrap_or_default();
        name.contains("dependencies") && !name.contains("dev-dependencies")
    });
    let lines = tables.flat_map(str::lines);
    lines.filter_map(|line| line.strip_prefix("etcd-")?.split(['.', ' ']).next())
}

#[test]
fn no_crate_depends_on_another_wing() {
    let wing = |name: &str| {
        [SERVER, TOOLS, TOP]
            .iter()
            .position(|it| it.contains(&name))
    };
    let (mut edges, mut wrong) = (0, Vec::new());
    for entry in fs::read_dir("crates").unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let manifest = fs::read_to_string(entry.path().join("Cargo.toml")).unwrap();
        for used in dependencies(&manifest) {
            edges += 1;
            if wing(used).is_some() && wing(used) != wing(&name) && !TOP.contains(&&*name) {
                wrong.push(format!("{name} depends on {used}"));
            }
        }
    }
    assert!(edges > 0 && wrong.is_empty(), "{wrong:?}");
}
