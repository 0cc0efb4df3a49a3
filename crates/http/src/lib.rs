//! Serving HTTP and gRPC, for a member and the proxies: listeners, gRPC framing and JSON
//! transcoding.
//!
//! Deliberately absent: what any route or RPC does.

#![forbid(unsafe_code)]

pub mod grpc;
pub mod json_api;
pub mod listener;
mod watch_buffers;
