//! Reserves the memory of a long read before it is planned.
//!
//! The index only has sums, so the estimate can be too low: keys may be long, or values uneven. A
//! plan therefore stops where its reservation ends, and starts over with a larger one. A read that
//! does not fit the largest is refused.

use tonic::Status;

use super::services::{ResponseSizes, Services};
use super::status;
use etcd_core::mvcc::{MvccError, PlannedResponse};
use etcd_member::node::{Meter, Reservation};

/// Each attempt gets this multiple of the memory of the last.
const GROWTH_FACTOR: u64 = 4;

/// What a plan may take beyond its reservation, so that a few new keys do not make it start over.
const UNCOUNTED_PLAN_BYTES: u64 = 512 << 10;

/// What one attempt at a read may use.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) plan_bytes: u64,
    /// Limits a response that is held as a whole.
    response_bytes: u64,
}

impl Room {
    /// For a plan on a connection's thread, which then looks at the size of the response itself.
    pub(super) const INLINE: Self = Self {
        plan_bytes: UNCOUNTED_PLAN_BYTES,
        response_bytes: u64::MAX,
    };

    /// For a read without a reservation for its plan.
    fn short(sizes: ResponseSizes) -> Self {
        Self {
            plan_bytes: UNCOUNTED_PLAN_BYTES,
            response_bytes: sizes.inline_bytes_max as u64,
        }
    }

    /// The response, unless it needs more room.
    pub(super) fn fit(
        self,
        planned: Result<PlannedResponse, MvccError>,
    ) -> Result<Option<PlannedResponse>, MvccError> {
        match planned {
            Err(MvccError::TooLarge) => Ok(None),
            planned => Ok(Some(planned?).filter(|it| it.about.bytes as u64 <= self.response_bytes)),
        }
    }

    /// Whether the response fits as a whole, which compression needs. The last attempt takes one
    /// that does not.
    pub(super) fn holds(self, response: &PlannedResponse) -> bool {
        self.response_bytes < u64::MAX || response.about.bytes as u64 <= self.plan_bytes
    }
}

/// The attempts at one read.
pub(super) struct ReadMemory<'a> {
    services: &'a Services,
    meter: &'a Meter,
    is_buffered: bool,
    /// For a first attempt with [`Room::short`].
    short: Option<Reservation>,
    last_bytes: u64,
    was_largest: bool,
}

impl<'a> ReadMemory<'a> {
    pub(super) fn new(
        services: &'a Services,
        meter: &'a Meter,
        is_buffered: bool,
        short: Option<Reservation>,
    ) -> Self {
        Self {
            services,
            meter,
            is_buffered,
            short,
            last_bytes: 0,
            was_largest: false,
        }
    }

    /// Waits for the memory of the next attempt. That of the last one must have been dropped.
    /// `estimate` gives the expected memory, and the read's allowance beyond the budget.
    pub(super) async fn next(
        &mut self,
        estimate: impl FnOnce() -> (u64, u64),
    ) -> Result<(Reservation, Room), Status> {
        let sizes = self.services.sizes;
        if let Some(memory) = self.short.take() {
            return Ok((memory, Room::short(sizes)));
        }
        let (expected, allowance) = estimate();
        let bytes_max =
            (self.services.node.clients().memory_budget_bytes()).saturating_add(allowance);
        if self.was_largest {
            return Err(status::read_too_large(self.last_bytes));
        }
        let bytes = expected
            .max(self.last_bytes.saturating_mul(GROWTH_FACTOR))
            .min(bytes_max);
        let memory = self
            .meter
            .reserve_read(bytes, sizes.buffered_bytes_max())
            .await?;
        self.last_bytes = bytes.saturating_add(UNCOUNTED_PLAN_BYTES).min(bytes_max);
        self.was_largest = self.last_bytes == bytes_max;
        let is_limited = self.is_buffered && !self.was_largest;
        let room = Room {
            plan_bytes: self.last_bytes,
            response_bytes: if is_limited {
                self.last_bytes
            } else {
                u64::MAX
            },
        };
        Ok((memory, room))
    }
}
