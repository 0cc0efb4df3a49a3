//! How a call reserves memory for its request, its response and its events.
//!
//! A call that cannot get its share waits, and what it already holds counts as backlog. It is
//! rejected if its connection has too much backlog, or has not been served for [`MEMORY_TIMEOUT`];
//! watch events are never rejected. Two rules prevent deadlocks:
//! * The large writes of a connection enter the budget's queue and the write order in the same
//!   sequence.
//! * A call moves its request out of the budget before it waits for the memory of its response.
//!
//! Not counted: responses to transactions and deletions of up to 512 KiB, the previous value of a
//! single put, and the events of one revision while they are built. For each watch stream, neither
//! are the first 16 KiB of its queue, one response of up to 64 KiB from the history, and the copy
//! of its current response in JSON or gzip.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;

use super::backlog::BacklogShare;
use super::memory::{Claimant, Reclaimer, Reservation};
use super::meter::{Limit, Meter};
use super::task::TaskHandle;
use crate::Overloaded;
use etcd_base::footprint::Footprint;
use etcd_core::admission::{KeySet, Purpose};

/// Smaller requests and responses are only counted if they have to wait, which spares ordinary
/// calls a lock.
pub const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;
/// The memory of a waiting call besides its request.
pub const CALL_BYTES: usize = 4096;
/// How long a call waits for memory while its connection is not served.
pub const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);
/// A longer wait means that the budget is exhausted.
const EXHAUSTION_TIME: Duration = Duration::from_secs(1);

/// The memory of a large request, to be kept until its handler returns.
pub struct RequestMemory {
    meter: Meter,
    reservation: Reservation,
    backlog: Option<BacklogShare>,
}

impl Drop for RequestMemory {
    fn drop(&mut self) {
        self.meter.leave_order();
    }
}

fn cancel_of_current_task() -> Reclaimer {
    let task = TaskHandle::current();
    Arc::new(move || task.iter().for_each(TaskHandle::cancel))
}

impl Meter {
    fn reserve(
        &self,
        purpose: Purpose,
        bytes: u64,
        reclaimer: Reclaimer,
    ) -> (Reservation, Option<oneshot::Receiver<()>>) {
        match &self.0 {
            Some(call) => call
                .clients
                .memory
                .reserve(call.clone(), purpose, bytes, reclaimer),
            None => (Reservation::default(), None),
        }
    }

    fn try_reserve(
        &self,
        purpose: Purpose,
        bytes: usize,
        reclaimer: Reclaimer,
    ) -> Option<Reservation> {
        if self
            .0
            .as_ref()
            .is_some_and(|call| !call.clients.memory.may_fit(&**call, purpose, bytes as u64))
        {
            return None;
        }
        let (reservation, granted) = self.reserve(purpose, bytes as u64, reclaimer);
        granted.is_none().then_some(reservation)
    }

    /// Counts a wait, and notes if it is long.
    async fn await_memory(&self, mut granted: oneshot::Receiver<()>) -> Result<(), Overloaded> {
        let waiting = async {
            if timeout(EXHAUSTION_TIME, &mut granted).await.is_err() {
                self.0
                    .iter()
                    .for_each(|call| call.clients.memory.record_exhaustion());
                let _ = granted.await;
            }
        };
        let waited = self.wait(Limit::Memory, MEMORY_TIMEOUT, waiting).await;
        waited.ok_or(Overloaded).inspect(|()| self.served())
    }

    /// Counts memory of a request that is already there, or rejects the request.
    pub fn hold_backlog(&self, bytes: usize) -> Result<Option<BacklogShare>, Overloaded> {
        let Some(call) = &self.0 else {
            return Ok(None);
        };
        let share = call
            .clients
            .backlog
            .add(&call.connection, call.account(), bytes as u64);
        if call.clients.backlog.is_within_limit(&call.connection) {
            Ok(Some(share))
        } else {
            Err(self.rejected(Limit::Memory))
        }
    }

    /// Counts memory until [`Self::release`] or the end of the call, or refuses it. Waiting would
    /// not help, since such memory is kept for as long as its client likes.
    pub fn keep(&self, bytes: usize) -> Result<(), Status> {
        let Some(call) = &self.0 else {
            return Ok(());
        };
        call.add_kept(bytes as i64);
        if call.clients.backlog.may_keep(&call.connection) {
            return Ok(());
        }
        self.release(bytes);
        self.rejected(Limit::Memory);
        Err(Status::resource_exhausted(
            "etcdserver: the watchers and open calls of this connection take too much memory; cancel \
             some, use shorter keys and headers, or raise the member's --memory-budget-bytes",
        ))
    }

    pub fn release(&self, bytes: usize) {
        self.0
            .iter()
            .for_each(|call| call.add_kept(-(bytes as i64)));
    }

    /// Waits until a request of this size may be received. Meanwhile flow control holds back its
    /// sender.
    pub async fn expect_request(&self, bytes: usize) -> Result<RequestMemory, Overloaded> {
        let mut memory = RequestMemory {
            meter: self.clone(),
            reservation: Reservation::default(),
            backlog: None,
        };
        let Some(call) = &self.0 else {
            return Ok(memory);
        };
        let may_write = matches!(call.operation(), "Put" | "Txn" | "DeleteRange");
        let granted = {
            // A write must not wait for one that waits for its memory, so both queues need the same
            // order.
            let _arrival = call.connection.lock_arrivals();
            let (reservation, mut granted) =
                self.reserve(Purpose::Request, bytes as u64, cancel_of_current_task());
            match granted.take_if(|_| {
                call.clients
                    .backlog
                    .takes_whole(&call.connection, bytes as u64)
            }) {
                Some(_) => memory.backlog = self.hold_backlog(bytes)?,
                None => memory.reservation = reservation,
            }
            if may_write {
                // Its keys are unknown. As in etcd, others may overtake it while it is only being
                // transmitted.
                let keys = granted
                    .as_ref()
                    .map_or_else(KeySet::default, |_| KeySet::all());
                let write = self.enter_order(keys);
                *call.early_write.lock() = write;
            }
            granted
        };
        if let Some(granted) = granted {
            let _window =
                self.hold_backlog(bytes.min(call.clients.stream_window_bytes() as usize))?;
            self.await_memory(granted)
                .await
                .map_err(|_| self.rejected(Limit::Memory))?;
            if may_write && self.may_be_abandoned() {
                return Err(self.rejected(Limit::Memory));
            }
        }
        if let Some((_, id)) = &memory.reservation.0 {
            call.request.get_or_init(|| (*id, bytes as u64));
        }
        Ok(memory)
    }

    pub fn try_reserve_response(&self, bytes: usize) -> Option<Reservation> {
        self.try_reserve(Purpose::Response, bytes, cancel_of_current_task())
            .inspect(|_| self.note_response_memory())
    }

    /// Reserves memory for a long read that holds `bytes` besides its buffers. They are counted in
    /// full, however many they are. The backlog limits how many calls wait for it.
    pub async fn reserve_read(
        &self,
        bytes: u64,
        buffered_bytes: u64,
    ) -> Result<Reservation, Overloaded> {
        let purpose = match &self.0 {
            Some(call) if call.clients.memory.is_large(bytes) => Purpose::LargeRead,
            _ => Purpose::Response,
        };
        self.reserve_to_send(purpose, bytes.saturating_add(buffered_bytes))
            .await
    }

    pub fn try_reserve_stream(&self, bytes: usize) -> Option<Reservation> {
        self.try_reserve(Purpose::Stream, bytes, cancel_of_current_task())
            .inspect(|_| self.note_response_memory())
    }

    /// Like [`Self::reserve_read`], for messages of a range stream.
    pub async fn reserve_stream(&self, bytes: u64) -> Result<Reservation, Overloaded> {
        self.reserve_to_send(Purpose::Stream, bytes).await
    }

    async fn reserve_to_send(
        &self,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<Reservation, Overloaded> {
        let (reservation, granted) = self.reserve(purpose, bytes, cancel_of_current_task());
        if let Some(granted) = granted {
            let _waiting = self.hold_backlog(CALL_BYTES)?;
            self.set_request_aside();
            self.await_memory(granted)
                .await
                .map_err(|_| self.rejected(Limit::Memory))?;
        }
        self.note_response_memory();
        Ok(reservation)
    }

    /// Before a call waits for other calls' responses, moves its request from the budget to the
    /// backlog. Otherwise waiting requests could take all the memory that those responses need.
    pub fn set_request_aside(&self) {
        if let Some(call) = &self.0
            && let Some((id, bytes)) = call.request.get()
        {
            let backlog = call
                .clients
                .backlog
                .add(&call.connection, call.account(), *bytes);
            call.clients.memory.move_to_backlog(*id, backlog);
        }
    }

    /// Makes live events subject to eviction while `all` of them exceed the overflow. They never
    /// wait for memory.
    pub fn register_events(&self, bytes: usize, all: &Footprint, evict: &Reclaimer) -> Reservation {
        self.0.as_ref().map_or_else(Reservation::default, |call| {
            (call.clients.memory).register_events(call.clone(), (bytes as u64, all), evict.clone())
        })
    }

    pub fn try_reserve_events(&self, bytes: usize, evict: &Reclaimer) -> Option<Reservation> {
        self.try_reserve(Purpose::Events, bytes, evict.clone())
    }

    /// Reserves memory for watch events, which stay in the history meanwhile. After the timeout
    /// they are sent without a share, since a watch must not fail.
    pub async fn reserve_events(self, bytes: usize, evict: Reclaimer) -> Reservation {
        let (reservation, granted) = self.reserve(Purpose::Events, bytes as u64, evict);
        if let Some(granted) = granted
            && self.await_memory(granted).await.is_err()
        {
            return Reservation::default();
        }
        reservation
    }
}
