//! The HTTP endpoints of a member: [`client`] on client and metrics listeners, [`peer`] on peer
//! listeners.
//!
//! They access the member through the trait `ServedMember`, implemented by `NodeHandle` and by
//! tests. None waits for anything but a linearizable read or a profile.
//!
//! Deliberately absent: the gRPC services (module `rpc`), the JSON API (`etcd_http::json_api`) and
//! raft streams (`etcd_peer`).

pub mod client;
mod console;
mod debug;
mod health;
mod member;
pub mod peer;
#[cfg(test)]
mod tests;
