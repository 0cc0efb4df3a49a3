//! Runs `tests/object-store`, the object store with a profile of each provider.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use etcd_harness::Running;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::http;
use crate::skip::skip;

pub const PROFILES: [&str; 4] = ["s3", "gcs", "azure", "r2"];

/// `None` without Go, which is reported.
static PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let has_go = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/has-go")).status();
    if !has_go.expect("tests/has-go").success() {
        skip("profiles of object stores", "install Go");
        return None;
    }
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("store");
    // Each test may be a process of its own. The first one builds, and Go leaves a current program
    // alone.
    let lock = File::create(program.with_extension("lock")).expect("lock file");
    lock.lock().expect("lock");
    let built = Command::new("go")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/object-store"))
        .args(["build", "-buildvcs=false", "-o"])
        .arg(&program)
        .env("CGO_ENABLED", "0")
        .status();
    assert!(built.expect("go").success());
    Some(program)
});

#[derive(Deserialize)]
struct Announcement {
    address: String,
    location: String,
    variables: BTreeMap<String, String>,
    permissions: Vec<String>,
}

/// Attempts to write one object.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub struct Writes {
    pub accepted: usize,
    pub rejected: usize,
}

/// A store with one bucket, killed on drop. Names of objects include the prefix of the location.
pub struct Store {
    pub profile: &'static str,
    /// Such as `gs://bucket/witness`. The prefix is `etcd` for other policies.
    pub location: String,
    /// All that a client needs.
    pub variables: Vec<(String, String)>,
    /// Those granted at the start.
    pub permissions: Vec<String>,
    address: String,
    /// `None`: the store is [external](Store::external).
    _server: Option<(Running, TempDir)>,
}

impl Store {
    /// `policy`: `backup` or `witness` for the manual's minimal one, or `all`. `None`: the test is
    /// skipped.
    pub fn start(profile: &'static str, policy: &str) -> Option<Self> {
        let directory = tempfile::tempdir().expect("temporary directory");
        let mut process = Command::new(PROGRAM.as_ref()?)
            .args(["-profile", profile, "-policy", policy, "-directory"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("store");
        let mut line = String::new();
        let mut output = BufReader::new(process.stdout.take().expect("output"));
        output.read_line(&mut line).expect("announcement");
        let announced: Announcement = serde_json::from_str(&line).expect("announcement");
        Some(Self {
            profile,
            location: announced.location,
            variables: announced.variables.into_iter().collect(),
            permissions: announced.permissions,
            address: announced.address,
            _server: Some((Running(process), directory)),
        })
    }

    /// A prefix in the store that `tests/stores` has started, if any. Tests cannot control or
    /// inspect such a store.
    pub fn external(prefix: &str) -> Option<Self> {
        let description = std::env::var("EXTERNAL_STORE").ok()?;
        let (bucket, variables) = description.split_once(' ').expect("a bucket and variables");
        let variables = variables.split(' ').map(|variable| {
            let (name, value) = variable.split_once('=').expect("a value");
            (name.to_owned(), value.to_owned())
        });
        Some(Self {
            profile: "external",
            location: format!("{bucket}/{prefix}"),
            variables: variables.collect(),
            permissions: Vec::new(),
            address: String::new(),
            _server: None,
        })
    }

    /// Runs a test on all profiles at once, each in a thread that has its name.
    pub fn each(policy: &str, test: impl Fn(Self) + Sync) {
        std::thread::scope(|scope| {
            for profile in PROFILES {
                let thread = std::thread::Builder::new().name(profile.to_owned());
                let test = &test;
                let run = move || Self::start(profile, policy).map(test);
                thread.spawn_scoped(scope, run).expect("thread");
            }
        });
    }

    /// Changes the settings that an object names, such as `{"down": true}`.
    /// `tests/object-store/control.go` lists them.
    pub fn set(&self, settings: Value) {
        self.control("POST", "settings", &settings.to_string());
    }

    /// In ascending order.
    pub fn names(&self) -> Vec<String> {
        serde_json::from_str(&self.control("GET", "objects", "")).expect("names")
    }

    /// The content of an object that exists, as text.
    pub fn read(&self, name: &str) -> String {
        self.control("GET", &format!("objects/{name}"), "")
    }

    /// Creates or replaces an object. No rule applies, and it does not count as a write.
    pub fn write(&self, name: &str, content: &str) {
        self.control("PUT", &format!("objects/{name}"), content);
    }

    /// Deletes an object that exists. No rule applies.
    pub fn delete(&self, name: &str) {
        self.control("DELETE", &format!("objects/{name}"), "");
    }

    pub fn writes(&self) -> BTreeMap<String, Writes> {
        serde_json::from_str(&self.control("GET", "writes", "")).expect("counts")
    }

    pub fn has_unfinished_uploads(&self) -> bool {
        self.control("GET", "parts", "") != "0"
    }

    fn control(&self, method: &str, path: &str, body: &str) -> String {
        let request = format!(
            "{method} /-/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let (head, response) = http::exchange(&self.address, &request);
        assert!(head[0].contains(" 200 "), "{path}: {head:?} {response}");
        response
    }
}
