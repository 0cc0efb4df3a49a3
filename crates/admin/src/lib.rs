//! What `etcdctl`, `etcdutl` and `etcd cluster` share: connection and recovery flags, archive keys,
//! output formats, prompts and progress bars.

#![forbid(unsafe_code)]

pub mod archive_keys;
pub mod backup_details;
pub mod completion;
pub mod global;
pub mod input;
pub mod latest_state;
mod local_member;
pub mod log;
pub mod man;
pub mod member_disk;
pub mod print;
pub mod progress;
pub mod prompt;
pub mod recovery_flags;
mod released;
pub mod scratch;
pub mod signals;
pub mod version;

pub use global::{GlobalFlags, WRITE_OUT};
