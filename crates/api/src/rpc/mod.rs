//! The client API: gRPC services on top of a `NodeHandle`.
//!
//! [`Router::call`] handles an HTTP/2 request and is called by the listener. A call passes
//! through `routes` (finds the method) → `etcd_http::grpc` (reads the request, applies the
//! deadline, counts) → a handler in the file of its service → `status` (errors with etcd's texts).
//! Every handler first calls `Services::check_call`, then checks its arguments, then the caller
//! (`Services::caller`), then calls the member. There are no further layers.
//!
//! Handlers run within the connection's own task: neither unary calls nor watches spawn tasks,
//! except for those that wait for a lock. Reads of many keys run on separate threads, so that they
//! do not delay others.
//!
//! Deliberately absent: HTTP/1 (module `endpoints`) and JSON (`etcd_http::json_api`).

mod archive;
mod audit;
mod auth;
mod caller;
mod cluster;
mod delayed_errors;
mod diagnose;
mod drill;
mod health;
mod inspection;
mod kv;
mod kv_response;
mod lease;
mod listing;
mod lock_limits;
mod lock_winners;
mod locks;
mod login_rounds;
mod maintenance;
mod range_stream;
mod read;
mod read_memory;
mod revision_times;
mod routes;
mod sampler;
mod services;
mod serving;
mod slow;
mod snapshot;
mod tokens;
mod watch;

#[cfg(test)]
mod tests;

use etcd_member::status;

pub use audit::{Audit, AuditFilter};
pub(crate) use caller::{token_text, token_user};
pub use diagnose::Diagnose;
pub use routes::Router;
#[cfg(any(test, feature = "test-support"))]
pub(crate) use services::ResponseSizes;
pub use services::{Hooks, Limits};
#[cfg(any(test, feature = "fuzz"))]
pub use tokens::verify_token;
pub use tokens::{TokenKind, TokenOptionError};
