//! This package selects the same features as the whole workspace; see its manifest.

use std::collections::BTreeSet;
use std::process::Command;

/// Each package that the selection's tests need, with its features.
fn packages(selection: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
        .args(selection.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn a_single_crate_is_built_with_the_features_of_the_workspace() {
    let all = packages("--workspace --features=etcd/bench");
    let ours = packages("--package=etcd-features");
    let differing: Vec<_> = ours.difference(&all).collect();
    assert!(
        differing.is_empty(),
        "add the dependency that gives these more features to tests/features/Cargo.toml: {differing:?}"
    );
}
