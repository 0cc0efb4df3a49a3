//! Listeners and HTTP endpoints.
//!
//! A port carries several protocols, distinguished by the first bytes of a connection (`sniff`): an HTTP/2 preface
//! means gRPC and goes to the service passed in by the caller, an HTTP/1 request line goes to the endpoints here, a TLS
//! record starts a handshake if the port supports TLS, the PKI preamble on a peer port is relayed (`relay`), and
//! anything else is closed silently, as in etcd. After a
//! handshake, the negotiated protocol and the content type decide.
//!
//! Flow: `bind` creates a [`Bound`] (from a URL, or a socket inherited from the service manager) → `accept` limits and
//! spawns connections → `connection` runs hyper on each → [`client_endpoints`] (which also serves metrics) or
//! [`peer_endpoints`] responds.
//! The endpoints access the member through the trait `ServedMember`, implemented by `NodeHandle` and by tests.
//!
//! Invariants: connections never outlive `Shutdown::finish`; no endpoint here waits for anything but a linearizable
//! read or a profile; a plaintext port never responds to a TLS hello, nor a TLS port to plaintext.
//!
//! Deliberately absent: the gRPC services (module `rpc`), the JSON API (`json_api`), raft streams between peers, and
//! enforcement of `grpc-keepalive-min-time` with `GOAWAY too_many_pings`: hyper acknowledges pings below any layer that
//! could count them, and so cheaply that counting would be pointless.

mod accept;
mod access;
mod authority;
mod bind;
pub mod client_endpoints;
mod connection;
mod console;
mod debug;
mod frames;
mod health;
mod http1;
mod member;
pub mod peer_endpoints;
mod profile;
mod rejections;
mod relay;
mod requests;
mod san;
mod scrape;
mod shutdown;
mod sniff;
mod socket;

#[cfg(test)]
mod tests;

pub use accept::{ConnectionLimits, Serving};
pub use access::{Access, CorsHeaders};
pub use bind::{Bound, bind};
pub use connection::{Http2Settings, RemoteEnd};
pub use http1::Takeover;
pub use profile::profiles;
pub use requests::serve_requests;
pub use scrape::metrics as scrape_metrics;
pub use shutdown::Shutdown;
