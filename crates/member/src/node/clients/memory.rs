//! The memory budget for requests, responses and watch buffers.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::accounts::{ClientAddress, Source};
use etcd_core::admission::{self, Budget, Queued};

/// Smaller requests and responses are only counted if they have to wait, which spares ordinary calls a lock.
pub const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

/// Each has its own thresholds, so that what a call holds for one cannot keep it from getting the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    /// What has already arrived of a request; it cannot be slowed down, only rejected.
    Received,
    /// The rest of a large request.
    Expected,
    Response,
    Watch,
}

/// A user, or else a host.
type Owner = (Purpose, Option<Arc<str>>, Source);
pub(super) type Holder = admission::Holder<Owner, ClientAddress>;
type State = Budget<Owner, ClientAddress, oneshot::Sender<()>>;

pub(super) fn holder(
    purpose: Purpose,
    user: Option<Arc<str>>,
    connection: ClientAddress,
) -> Holder {
    let source = match user {
        Some(_) => Source::Other,
        None => Source::Connection(connection).host(),
    };
    Holder {
        group: (purpose, user, source),
        connection,
    }
}

#[derive(Clone)]
pub(super) struct Memory(Arc<Mutex<State>>);

/// A share of the budget, released when it is dropped. The default one is empty.
#[derive(Default)]
pub struct Reservation(Option<Box<Share>>);

struct Share {
    memory: Memory,
    holder: Holder,
    bytes: u64,
    /// Set if it had to wait, and may still.
    ticket: Option<Queued>,
}

impl Memory {
    pub(super) fn new(bytes: u64) -> Self {
        Self(Arc::new(Mutex::new(Budget::new(bytes))))
    }

    pub(super) fn used(&self) -> u64 {
        self.0.lock().used()
    }

    /// Returns a reservation and, if it is not granted yet, a receiver that completes then. `None` if the holder would have more
    /// than `waiting_max` waiting.
    pub(super) fn reserve(
        &self,
        holder: Holder,
        bytes: u64,
        waiting_max: usize,
    ) -> Option<(Reservation, Option<oneshot::Receiver<()>>)> {
        let mut budget = self.0.lock();
        let bytes = budget.charge(bytes);
        let (mut ticket, mut granted) = (None, None);
        if !budget.try_take(&holder, bytes) {
            let (grant, receiver) = oneshot::channel();
            (ticket, granted) = (
                Some(budget.wait(&holder, bytes, waiting_max, grant)?),
                Some(receiver),
            );
        }
        drop(budget);
        let share = Share {
            memory: self.clone(),
            holder,
            bytes,
            ticket,
        };
        Some((Reservation(Some(Box::new(share))), granted))
    }
}

impl Share {
    fn shrink_to(&mut self, bytes: u64) {
        let mut budget = self.memory.0.lock();
        let was_waiting = self
            .ticket
            .take()
            .is_some_and(|ticket| budget.cancel(&self.holder, ticket));
        let kept = if was_waiting {
            0
        } else {
            bytes.min(self.bytes)
        };
        if !was_waiting {
            budget.release(&self.holder, self.bytes - kept);
        }
        self.bytes = kept;
        while let Some(grant) = budget.grant() {
            // If the caller has gone, dropping its reservation releases the memory.
            let _ = grant.send(());
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Reservation {
    /// Returns what an estimate had too much.
    pub fn shrink_to(&mut self, bytes: u64) {
        if let Some(share) = &mut self.0 {
            share.shrink_to(bytes);
        }
    }

    /// Keeps the reservation until the last reference to these bytes is dropped, which is when they have been sent.
    pub fn attach_to(self, bytes: Vec<u8>) -> Bytes {
        struct Reserved {
            bytes: Vec<u8>,
            _reservation: Reservation,
        }
        impl AsRef<[u8]> for Reserved {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Bytes::from_owner(Reserved {
            bytes,
            _reservation: self,
        })
    }
}
