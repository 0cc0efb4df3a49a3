//! Shared watches: clients without a token that watch the same keys share one watch of the cluster
//! (ADR 29).
//!
//! ```text
//! cluster ◄──► hub (I/O) ◄──► sharing (all state) ──► outbox of each stream ──► stream (I/O) ──► client
//!                             └ feed: one upstream watch, with its recent events encoded once
//! ```

mod batch;
mod feed;
mod hub;
mod outbox;
mod sharing;
mod stream;

pub(super) use hub::Hubs;
pub(super) use stream::Watching;
