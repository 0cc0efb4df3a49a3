//! Rings of watchers: those of the same range are linked with each other, so that an index names
//! only one of them.

use slab::Slab;

use super::watcher::Watcher;

/// Appends a watcher to the ring that starts at `head`, or starts a new ring if it is the head
/// itself.
pub(super) fn join(watchers: &mut Slab<Watcher>, head: u32, watcher: u32) {
    let last = if head == watcher {
        head
    } else {
        watchers[head as usize].ring_previous
    };
    let this = &mut watchers[watcher as usize];
    (this.ring_previous, this.ring_next) = (last, head);
    watchers[last as usize].ring_next = watcher;
    watchers[head as usize].ring_previous = watcher;
}

/// Removes a watcher from its ring; returns the next one, or `None` if it was the only one.
pub(super) fn leave(watchers: &mut Slab<Watcher>, watcher: u32) -> Option<u32> {
    let (previous, next) = (
        watchers[watcher as usize].ring_previous,
        watchers[watcher as usize].ring_next,
    );
    watchers[previous as usize].ring_next = next;
    watchers[next as usize].ring_previous = previous;
    (next != watcher).then_some(next)
}

/// Returns the number of watchers in the ring.
#[cfg(any(test, feature = "test-support"))]
pub(super) fn check_invariants(watchers: &Slab<Watcher>, head: u32) -> usize {
    let (mut at, mut count) = (head, 0);
    while count == 0 || at != head {
        let this = &watchers[at as usize];
        assert_eq!(this.range, watchers[head as usize].range);
        assert_eq!(this.synced, watchers[head as usize].synced);
        assert_eq!(watchers[this.ring_next as usize].ring_previous, at);
        (at, count) = (this.ring_next, count + 1);
    }
    count
}
