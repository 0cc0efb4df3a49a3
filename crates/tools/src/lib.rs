//! The programs `etcdctl` ([`ctl`]) and `etcdutl` ([`utl`]), and what they share with each other and
//! with `etcd cluster`: flags, archive keys, output formats, prompts and progress bars.

#![forbid(unsafe_code)]

pub mod archive_keys;
pub mod backup;
pub mod completion;
pub mod ctl;
pub mod global;
pub mod input;
pub mod latest_state;
mod local_member;
pub mod man;
pub mod print;
pub mod progress;
pub mod prompt;
pub mod recovery_flags;
pub mod scratch;
pub mod signals;
pub mod utl;
pub mod version;

pub use global::{GlobalFlags, WRITE_OUT};

use etcd_cli::Program;

/// Runs `etcdctl` with the arguments of the process, and returns the exit code. It offers some
/// commands of `etcdutl` as well.
pub fn etcdctl() -> u8 {
    static ETCDCTL: Program = Program {
        companion: Some(&utl::PROGRAM),
        ..ctl::PROGRAM
    };
    ETCDCTL.main()
}

/// Runs `etcdutl` with the arguments of the process, and returns the exit code.
pub fn etcdutl() -> u8 {
    utl::PROGRAM.main()
}
