//! The member's clock, and state with deadlines on it.

use std::time::Instant;

use parking_lot::Mutex;

#[derive(Clone, Copy)]
pub(crate) struct Clock {
    started: Instant,
    source: fn() -> Instant,
}

impl Clock {
    pub(crate) fn start(source: fn() -> Instant) -> Self {
        let started = source();
        Self { started, source }
    }

    pub(crate) fn now(self) -> Instant {
        (self.source)()
    }

    /// Milliseconds since the member started.
    pub(crate) fn now_milliseconds(self) -> u64 {
        (self.now() - self.started).as_millis() as u64
    }
}

/// State that changes with time, too: leases and tokens, which end unless they are used.
pub(crate) struct Timed<T> {
    clock: Clock,
    state: Mutex<T>,
}

impl<T> Timed<T> {
    pub(crate) fn new(clock: Clock, state: T) -> Self {
        let state = Mutex::new(state);
        Self { clock, state }
    }

    /// Passes on the state and the time in milliseconds. The time is read with the lock held, so it
    /// never decreases.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut T, u64) -> R) -> R {
        let mut state = self.state.lock();
        act(&mut state, self.clock.now_milliseconds())
    }
}
