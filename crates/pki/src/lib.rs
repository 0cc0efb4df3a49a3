//! The public key infrastructure (PKI) behind `etcd cluster` and `etcd cert`. ADR 34 describes its
//! trust model.
//!
//! Every member's host keeps the CA keys and a [`Registry`] in a [`PkiStore`]. The store derives
//! the member's certificates, trust bundles and revocation list from them, so renewal needs no
//! other host. An [`Agent`] on each host runs as root, repeats that derivation, replicates the
//! registry and enrolls hosts that present a [`Token`].
//!
//! Deliberately absent: raft and the key space, so that none of this depends on a quorum or appears
//! in a backup; systemd and the meaning of settings, which belong to the commands.

#![forbid(unsafe_code)]

mod agent;
mod archive_key;
mod authority;
mod browser;
mod channel;
mod credentials;
mod error;
pub mod files;
mod host_key;
mod identity;
mod invitation;
mod protocol;
mod registry;
mod rehearsal;
mod replication;
mod rotation;
mod server_chain;
mod settings;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use agent::{Agent, LocalMember};
pub use authority::{Authority, Leaf, Pair, Role};
pub use browser::Pkcs12Cipher;
pub use channel::Channel;
pub use credentials::names;
pub use error::Error;
pub use host_key::HostKey;
pub use identity::{HostIdentity, is_clone};
pub use invitation::{Token, TokenError};
pub use protocol::{Checked, ClusterMember, Overview, check, enroll};
pub use registry::{
    ArchiveKey, Generation, Host, HostDetails, Invitation, Issued, Registry, Stage,
};
pub use rehearsal::rehearse;
pub use replication::{ask_about_settings, check_clock, synchronize};
pub use settings::{ChangeStage, SettingChange, SettingChanges, Variables};
pub use state::PkiState;
pub use store::PkiStore;

/// The agent's socket, relative to the root of the file system.
pub const AGENT_SOCKET: &str = "run/etcd-pki/agent.sock";

/// Seconds in a day.
pub const DAY: i64 = 86_400;

/// The current Unix time.
pub fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// A Unix time as RFC 3339.
pub fn time_text(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |it| it.to_string())
}

/// 128 random bits in hexadecimal.
pub fn random_hex() -> String {
    hex::encode(rand::random::<[u8; 16]>())
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes))
}
