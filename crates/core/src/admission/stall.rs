//! Distinguishes stalled clients from slow ones.

/// For how many ticks a connection must be idle, or a call without progress, before it counts as
/// stalled.
pub(super) const STALL_TICKS_MIN: u32 = 20;
/// A connection that transfers less in that time is idle.
const IDLE_BYTES: u64 = 64 << 10;

/// What has happened since the last tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The call is waiting for its client.
    pub awaits_client: bool,
    /// The call has sent or received something.
    pub has_moved: bool,
    /// Bytes received on the call's connection.
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// What has happened since a call last made progress.
#[derive(Default)]
pub(super) struct Stall {
    pub(super) ticks: u32,
    /// Bytes transferred on the call's connection.
    transferred_bytes: u64,
    /// Ticks since the connection last transferred [`IDLE_BYTES`].
    pub(super) idle_ticks: u32,
    /// Ticks since anything was received.
    silent_ticks: u32,
}

/// The number of ticks in a row for which something has been true.
pub(super) fn streak(ticks: u32, continues: bool) -> u32 {
    if continues {
        ticks.saturating_add(1)
    } else {
        0
    }
}

impl Stall {
    pub(super) fn tick(&mut self, progress: Progress) {
        if progress.has_moved || !progress.awaits_client {
            *self = Self::default();
            return;
        }
        let before = self.transferred_bytes;
        self.transferred_bytes += progress.received_bytes + progress.sent_bytes;
        self.ticks = self.ticks.saturating_add(1);
        self.idle_ticks = streak(
            self.idle_ticks,
            before / IDLE_BYTES == self.transferred_bytes / IDLE_BYTES,
        );
        self.silent_ticks = streak(self.silent_ticks, progress.received_bytes == 0);
    }

    /// The calls of a slow connection share its bandwidth, and each may pause for long. One that
    /// has been passed by twice the connection's memory is not being read.
    pub(super) fn is_certain(&self, connection_bytes: u64) -> bool {
        let is_passed = self.transferred_bytes > 2 * connection_bytes.max(IDLE_BYTES);
        self.idle_ticks >= STALL_TICKS_MIN || self.ticks >= STALL_TICKS_MIN && is_passed
    }

    /// Whether the whole client has stopped.
    pub(super) fn is_paused(&self) -> bool {
        self.silent_ticks.min(self.idle_ticks) >= STALL_TICKS_MIN
    }
}
