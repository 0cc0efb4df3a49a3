//! Listeners and their connections.
//!
//! A port carries several protocols, distinguished by the first bytes of a connection (`sniff`): an
//! HTTP/2 preface means gRPC and goes to the service passed in by the caller, an HTTP/1 request
//! line goes to its endpoints, a TLS record starts a handshake if the port supports TLS, the PKI
//! preamble on a peer port is relayed (`relay`), and anything else is closed silently, as in etcd.
//! After a handshake, the negotiated protocol and the content type decide.
//!
//! Flow: `bind` creates a [`Bound`] (from a URL, or a socket inherited from the service manager) →
//! `accept` limits and spawns connections → `connection` runs hyper on each → the caller's handler
//! responds.
//!
//! Invariants: connections never outlive `Shutdown::finish`; a plaintext port never responds to a
//! TLS hello, nor a TLS port to plaintext.
//!
//! Deliberately absent: enforcement of `grpc-keepalive-min-time` with `GOAWAY too_many_pings`.
//! hyper acknowledges pings below any layer that could count them, and so cheaply that counting
//! would be pointless.

mod accept;
mod access;
mod activity;
mod bind;
mod connection;
mod cork;
mod eviction;
mod frames;
mod http1;
mod profile;
mod rejections;
mod relay;
mod request_body;
mod requests;
mod route_table;
mod san;
mod sanitize;
mod scrape;
mod shutdown;
mod sniff;
mod socket;

pub use accept::{Audience, ConnectionLimits, Opened, Serving, serve, serve_http};
pub(crate) use access::token_cookie;
pub use access::{Access, CorsHeaders, Protection};
pub use bind::{BindError, Bound, bind};
pub use connection::{Http2Settings, RemoteEnd, run_http2};
pub use eviction::Eviction;
pub(crate) use http1::UpgradeHandler;
pub use http1::{Idle, run_http1};
pub use profile::profiles;
pub use request_body::IncomingBody;
pub use requests::serve_requests;
pub use route_table::RouteTable;
pub use san::{ClientAddressError, verify_client_address};
pub use scrape::metrics as scrape_metrics;
pub use shutdown::Shutdown;
