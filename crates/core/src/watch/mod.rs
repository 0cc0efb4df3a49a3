//! Watching: decides which watcher receives which change, without any I/O.
//!
//! The [`Hub`] owns all watchers of this member. It receives the changes of each main revision in
//! order ([`Hub::notify`]) and sends each stream one [`Delivery`] per revision, however many
//! watchers the stream has; each event is only encoded once.
//!
//! A watcher is either *synced* (it has everything up to the hub's revision, and receives live
//! changes) or *unsynced* (its changes from [`Watcher::next`] on are read from history by
//! [`Hub::catch_up`]). `next` alone ensures that it receives each change exactly once, so
//! deliveries that have not been sent can be evicted ([`Hub::evict`]).
//!
//! # Overload
//!
//! History is not free: an unsynced watcher waits, and a compaction cancels it. Hence (ADR 58):
//! - **A stream pays for its own events.** A delivery retains at most twice their size.
//! - **Only a stream that does not read falls behind.** A synced watcher becomes unsynced only if
//!   its stream's queue is full ([`Outbox::try_send`]) or evicted, or the database is replaced.
//!   Live events never wait for memory, and history has limits of its own
//!   ([`Outbox::try_send_history`]).
//! - **It then costs nothing until it reads.** Unsynced watchers are not in the index of live
//!   changes, nothing is buffered for them, and their stream gets no catch-up step before
//!   [`Hub::drained`].
//! - **If the hub cannot keep up, writers wait.** Its caller drops no change, and gives catch-up
//!   half of the time.
//!
//! While the database is cold, a hub can leave its reads to other threads, so that one watcher's
//! read delays no other: previous pairs ([`Hub::defer_cold_reads`]) and history
//! ([`Hub::begin_catch_up`]).
//!
//! Invariants:
//! - All changes of one main revision reach a watcher in one part of one delivery, in order.
//! - The revisions seen by a watcher only increase, without gaps or duplicates.
//! - A part or progress with revision R follows every change up to R, because clients resume after
//!   a header's revision.
//! - A watcher gets no change that follows the loss of its permission ([`Hub::set_auth`]).
//! - Each step of [`Hub::catch_up`] is bounded, and steps alternate between streams and between the
//!   watchers of a stream.
//!
//! Deliberately absent: time (the caller handles progress intervals), threads, queues (the caller
//! has one per stream), tokens, and error texts.

mod catch_up;
mod delivery;
mod hub;
mod index;
mod permissions;
mod range_tree;
mod revocation;
mod ring;
mod watcher;

#[cfg(test)]
mod tests;

pub use catch_up::{HistoryRead, HistoryResult};
pub use delivery::{Delivery, Events, UnreadPrevious, WatchRejected, complete};
pub use hub::{Hub, StreamId};
pub use permissions::Reader;
pub use watcher::Watcher;

/// Receives the deliveries for all streams.
pub trait Outbox {
    /// Queues a delivery; returns `false` if the stream has no room. The hub then sends nothing
    /// more to the stream until [`Hub::drained`].
    fn try_send(&mut self, stream: StreamId, delivery: Delivery) -> bool;

    /// Like [`Self::try_send`], for events from history. A rejection only pauses the stream's
    /// catch-up.
    fn try_send_history(&mut self, stream: StreamId, delivery: Delivery) -> bool {
        self.try_send(stream, delivery)
    }

    /// Queues the response to a request even if there is no room. The stream must limit its number
    /// of open requests.
    fn send(&mut self, stream: StreamId, response: Delivery);
}
