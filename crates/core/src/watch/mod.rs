//! Watching: decides which watcher receives which change, without any I/O.
//!
//! The [`Hub`] owns all watchers of this member. It receives the changes of each main revision in order
//! ([`Hub::notify`]) and sends each stream one [`Delivery`] per revision, however many watchers the stream has; each
//! event is only encoded once.
//!
//! A watcher is either *synced* (everything before the hub's next revision has been delivered, and
//! it receives live changes) or *unsynced* (its changes from [`Watcher::next`] on are read from
//! history by [`Hub::catch_up`]). There is no third state. If a stream has no room
//! ([`Outbox::try_send`]), the affected watchers become unsynced at the revision that did not fit;
//! nothing is buffered for them, because history has it. The hub therefore never waits, its memory
//! does not grow with slow readers, and each watcher receives each of its changes exactly once,
//! which is ensured by `next` alone. For the same reason, deliveries that have not been sent can be
//! retracted ([`Hub::retract`]).
//!
//! While the database is cold, a hub can leave its reads to other threads, so that one watcher's read delays no other: previous
//! pairs ([`Hub::defer_cold_reads`]) and history ([`Hub::begin_catch_up`]).
//!
//! Invariants:
//! - All changes of one main revision reach a watcher in one part of one delivery, in order.
//! - The revisions seen by a watcher only increase, without gaps or duplicates.
//! - An empty delivery (progress) with revision R is queued after every change up to R.
//! - Each step of [`Hub::catch_up`] is bounded, and steps alternate between streams and between the watchers of a
//!   stream.
//!
//! Deliberately absent: time (the caller handles progress intervals), threads, queues (the caller has one per stream),
//! permissions, and error texts.

mod catch_up;
mod delivery;
mod hub;
mod index;
mod range_tree;
mod ring;
mod watcher;

#[cfg(test)]
mod tests;

pub use catch_up::{HistoryRead, HistoryResult};
pub use delivery::{Delivery, Events, UnreadPrevious, WatchRejected, complete};
pub use hub::{Hub, StreamId};
pub use watcher::Watcher;

/// Receives the deliveries for all streams.
pub trait Outbox {
    /// Queues a delivery; returns `false` if the stream has no room. The hub then sends nothing more to the stream
    /// until [`Hub::drained`].
    fn try_send(&mut self, stream: StreamId, delivery: Delivery) -> bool;

    /// Queues the response to a request even if there is no room. The stream must limit its number of open requests.
    fn send(&mut self, stream: StreamId, response: Delivery);
}
