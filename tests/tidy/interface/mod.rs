//! The public Rust interface of the workspace still serves the callers of every release.
//!
//! The check is syntactic, so that it takes seconds and needs neither rustdoc nor the history.
//! With `INTERFACE_RECORD=release`, it also records the entries that are new.

mod compare;
mod exports;
mod listing;
mod macros;
mod members;
mod modules;
mod parse;
mod signature;
mod tests;

use std::path::{Path, PathBuf};
use std::{env, fs};

const RELEASED: &str = "tests/tidy/interface/released";

fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path())
}

/// The `OUT_DIR` of a package. Cargo keeps one for each configuration, and has updated ours before
/// this test, so the newest one matches the sources.
fn generated(package: &str) -> Option<PathBuf> {
    let builds = entries(Path::new(env!("CARGO_BIN_EXE_etcd")).with_file_name("build"));
    let runs = builds.filter_map(|build| {
        let (name, _hash) = build.file_name()?.to_str()?.rsplit_once('-')?;
        let time = build.join("output").metadata().ok()?.modified().ok()?;
        (name == package).then(|| (time, build.join("out")))
    });
    Some(runs.max()?.1)
}

fn workspace(skips_hidden: bool) -> exports::Exports {
    let mut modules = modules::Modules::default();
    modules.skips_hidden = skips_hidden;
    for directory in entries("crates").chain([".".into(), "tests/harness".into()]) {
        let manifest = fs::read_to_string(directory.join("Cargo.toml")).unwrap();
        let package = manifest.lines().find_map(|it| it.strip_prefix("name = "));
        let package = package.unwrap().trim_matches('"');
        let (name, generated) = (
            package.replace('-', "_"),
            generated(package).unwrap_or_default(),
        );
        parse::add_crate(&mut modules, &name, &directory.join("src"), &generated);
    }
    exports::Exports::of(&modules)
}

#[test]
fn the_released_interface_is_kept() {
    let texts = entries(RELEASED).map(|path| fs::read_to_string(path).unwrap());
    let released = texts.flat_map(|text| listing::parse(&text)).collect();
    let documented = workspace(true);
    let errors = compare::errors(&released, &workspace(false), &documented);
    assert!(
        errors.is_empty(),
        "keep what was released, and add new items beside it; \
         see docs/internals/testing.md#rust-interface:\n{}",
        errors.join("\n")
    );
    if let Ok(release) = env::var("INTERFACE_RECORD") {
        let path = Path::new(RELEASED).join(format!("{release}.txt"));
        assert!(!path.exists(), "{release} is already recorded");
        fs::write(path, listing::print(&(&documented.listing() - &released))).unwrap();
    }
}
