//! gRPC on top of HTTP/2 requests: message framing, headers, statuses, deadlines, compression.
//!
//! tonic's server is not used because etcd's clients match on the exact texts of errors that arise
//! outside handlers (size limits, malformed messages, unknown methods, content types) and depend on
//! when responses are compressed, and tonic's behaviour differs. Doing this here is also cheaper: a
//! message that arrives in one frame is decoded in place, a response is encoded into a buffer of
//! the right size, and an idle stream needs no buffer. tonic still provides the
//! [`Status`](tonic::Status) type and the client.
//!
//! HTTP/2 itself is handled by the listener (hyper).
//!
//! Known differences from grpc-go: a bidirectional stream gets its response headers at once, so an
//! early error arrives in trailers, not in a trailers-only response. An expired `grpc-timeout` ends
//! a stream with `DeadlineExceeded`, not `RST_STREAM`, and a call that can complete at once
//! succeeds despite it. A truncated message is `Internal`. Invalid `-bin` metadata is ignored.

mod call;
mod frames;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
mod head;
mod items;
mod messages;
mod response;
mod status;

pub use call::{Call, Context, FromStream, Method, server_stream, stream, unary};
pub use frames::{FRAME_HEAD_BYTES, Frames};
#[cfg(any(test, feature = "fuzz"))]
pub use fuzz::read_messages;
pub use head::{reject, unknown_method};
pub use messages::Messages;
pub use response::{GrpcBody, GrpcResponse, MessageSource, Outgoing, Pieces};
