//! Tests of the command-line programs with running servers. Each test can be run by name:
//!
//! ```text
//! cargo test --test ctl                             all tests in their short versions
//! cargo test --test ctl -- watch --restarts 50      a watch across many server restarts
//! cargo test --test ctl -- lock --hand-overs 1000   locks whose holders are killed or lose them
//! cargo test --test ctl -- doctor                   one fault for each finding
//! cargo test --test ctl -- guide                    the commands of docs/auth.md
//! cargo test --test ctl -- progress                 progress bars on terminals and nowhere else
//! cargo test --test ctl -- keyspace                 what shows prefixes, with servers that know them and with etcd
//! cargo test --test ctl -- scripts                  what scripts for upstream's etcdctl rely on
//! ```
//!
//! `--etcdctl PATH`, `--etcdutl PATH` and `--server PATH` select other binaries, such as release
//! builds or etcd's.

#![allow(unreachable_pub)] // Modules of one test binary.

mod doctor;
mod guide;
mod keyspace;
mod lock;
mod progress;
mod scripts;
mod stub;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use libtest_mimic::{Arguments, Trial};

/// Tests the command-line programs with running servers.
#[derive(Clone, Parser)]
pub struct Options {
    #[arg(long, default_value = env!("CARGO_BIN_EXE_etcdctl"))]
    pub etcdctl: PathBuf,
    #[arg(long, default_value = env!("CARGO_BIN_EXE_etcdutl"))]
    pub etcdutl: PathBuf,
    #[arg(long, default_value = env!("CARGO_BIN_EXE_etcd"))]
    pub server: PathBuf,
    /// Server restarts in the test `watch`
    #[arg(long, default_value_t = 4)]
    pub restarts: u64,
    /// Changes of the holder in the test `lock`
    #[arg(long, default_value_t = 25)]
    pub hand_overs: usize,
    #[command(flatten)]
    harness: Arguments,
}

/// A test, which returns a summary or an error.
type Check = fn(&Options) -> Result<String, String>;

const CHECKS: [(&str, Check); 10] = [
    ("watch", watch::check),
    ("lock", lock::check),
    ("scripts::lost_locks", scripts::lost_locks),
    ("doctor", doctor::check),
    ("guide", guide::check),
    ("progress", progress::check),
    ("keyspace", keyspace::check),
    ("scripts::statuses", scripts::statuses),
    ("scripts::unread_watch", scripts::unread_watch),
    ("scripts::compacted_mirror", scripts::compacted_mirror),
];

fn main() -> ExitCode {
    let options = Options::parse();
    let trials = CHECKS.map(|(name, check)| {
        let options = options.clone();
        Trial::test(name, move || {
            println!("{name}: {}", check(&options)?);
            Ok(())
        })
    });
    libtest_mimic::run(&options.harness, trials.into()).exit_code()
}

/// Fails with this message unless the condition is true.
pub fn ensure(so: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if so { Ok(()) } else { Err(otherwise()) }
}

/// Converts an error within the test itself to text.
pub fn words(error: impl std::fmt::Display) -> String {
    error.to_string()
}
