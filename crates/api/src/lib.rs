//! What a member serves: the gRPC services, the HTTP endpoints and the console.
//!
//! Handlers validate, authenticate and translate. State belongs to `etcd-member`, connections and
//! framing to `etcd-http`.

#![forbid(unsafe_code)]

pub mod endpoints;
pub mod rpc;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
