//! Reports tests that cannot run on this machine.

use std::process::Command;

/// Adds a line to the list at the end of `make test`. Fails with `CI=true`.
pub fn skip(what: &str, remedy: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/skip");
    let status = Command::new(script).args([what, remedy]).status();
    assert!(status.expect(script).success(), "{what}: {remedy}");
}
