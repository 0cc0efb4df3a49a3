//! Launches members and runs the programs, for tests and benchmarks.
//!
//! It depends on no other crate of the workspace, so it works alike with earlier releases and with
//! upstream etcd.

mod bootstrap;
mod member;
mod ports;
mod process;
mod proxy;
mod tool;
mod wait;

pub use bootstrap::Bootstrap;
pub use member::{KEEP_NOSPACE, Member, flag_for_alarms};
pub use ports::free_port;
pub use process::{Process, Running, SYSTEM_CAS, TIMEOUT, isolated_command, silent_listener};
pub use proxy::Proxy;
pub use tool::{Capture, Captured, etcdctl_at, input};
pub use wait::{until, wait_for};

use std::path::PathBuf;

/// A program of the root package, as it was built for the running test.
fn program(name: &str) -> PathBuf {
    // `env!` has this variable only in the root package, and older versions of Cargo do not set it
    // at run time.
    if let Some(path) = std::env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    let test = std::env::current_exe().expect("the path of the test");
    let profile = test.ancestors().nth(2).expect("PROFILE/deps/TEST");
    profile.join(name)
}
