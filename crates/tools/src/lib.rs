//! The programs `etcdctl` ([`ctl`]) and `etcdutl` ([`utl`]), and what they share with each other
//! and with `etcd cluster`: backups, flags, archive keys, output formats, and prompts.

#![forbid(unsafe_code)]

pub mod archive_keys;
pub mod backup;
mod backup_location;
mod completion;
mod ctl;
mod global;
mod input;
pub mod latest_state;
mod local_member;
mod man;
mod past;
mod print;
mod progress;
mod prompt;
pub mod recovery_flags;
pub mod scratch;
pub mod signals;
pub mod utl;
mod version;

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
