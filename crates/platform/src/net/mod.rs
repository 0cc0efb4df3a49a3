//! Network access: addresses, connections, and requests to other servers.
//!
//! [`Url`] is an address as in etcd's options and member lists, [`Address`] is where it leads,
//! [`dial()`] connects to it, and [`HttpClient`] sends requests. [`resolve`] says where a host is,
//! and [`Resolver`] finds all records of a service, host or address; nothing else looks up names
//! (ADR 49). Errors are [`std::io::Error`]s with the text of Go's library, which users of etcd
//! search for; timeouts are of kind `TimedOut`.
//!
//! Callers set a timeout for every operation. Deliberately absent: listeners (`etcd_http`), gRPC
//! (`etcd_client`), and the content of requests.

mod address;
mod coalescing_writer;
mod connect_error;
mod dial;
mod dns;
mod forward_proxy;
mod hosts_file;
pub mod http2;
mod http_client;
mod keepalive;
mod lookups;
pub mod origins;
mod resolv_conf;
pub mod response;
mod send_queue;
mod stream;
pub mod url;

pub use address::{Address, AddressError};
pub use coalescing_writer::CoalescingWriter;
pub use connect_error::{ConnectError, ConnectErrorKind};
pub use dial::{dial, keep_alive};
pub use dns::{LookupError, LookupFailure, Resolver, ServiceRecord};
pub use forward_proxy::ForwardProxies;
pub use http_client::{HttpClient, HttpOptions, ResponseBody, observe_connection};
pub use lookups::{resolve, resolve_blocking};
pub use origins::Origins;
pub use send_queue::SendQueue;
pub use stream::{Stream, address_text};
pub use url::{Url, UrlError};

/// The first bytes of a connection that a member's peer port relays to its host's PKI agent (ADR
/// 34).
pub const PKI_PREAMBLE: &[u8] = b"etcd-pki/1\n";
