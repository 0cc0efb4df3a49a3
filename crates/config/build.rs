//! Records the versions, the compiler and the commit, for `--version` and the metrics.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let (release, compatible) = env!("CARGO_PKG_VERSION")
        .split_once("+etcd")
        .expect("the version in Cargo.toml has the form RELEASE+etcdVERSION");
    println!("cargo::rustc-env=RELEASE={release}");
    println!("cargo::rustc-env=COMPATIBLE_VERSION={compatible}");
    println!("cargo::rustc-env=COMPILER={}", compiler());
    println!(
        "cargo::rustc-env=COMMIT={:.12}",
        commit().unwrap_or_else(|| "Not provided".to_owned())
    );
}

/// Name and version of the compiler, such as `rustc 1.100.1`, reported in metrics like etcd's.
fn compiler() -> String {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let output = std::process::Command::new(rustc).arg("--version").output();
    let text = output.map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).into_owned(),
    );
    let words: Vec<&str> = text.split_whitespace().take(2).collect();
    match words.as_slice() {
        [] => "rustc".to_owned(),
        words => words.join(" "),
    }
}

/// The commit of these sources: inserted here by `git archive`, or read from the checkout.
fn commit() -> Option<String> {
    const ARCHIVED: &str = "$Format:%H$";
    if !ARCHIVED.starts_with('$') {
        return Some(ARCHIVED.to_owned());
    }
    // Other builds have no commit, as they would have to be rebuilt after each one.
    if std::env::var("PROFILE").as_deref() != Ok("release") {
        return None;
    }
    // Checked, so that sources inside another repository do not report its commit.
    let output = std::process::Command::new("git")
        .args([
            "--git-dir=../../.git",
            "rev-parse",
            "HEAD",
            "--git-path",
            "logs/HEAD",
        ])
        .output();
    let text = String::from_utf8(output.ok()?.stdout).ok()?;
    let (commit, log) = text.trim().split_once('\n')?;
    println!("cargo::rerun-if-changed={log}");
    Some(commit.to_owned())
}
