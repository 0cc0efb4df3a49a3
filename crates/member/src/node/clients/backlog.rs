//! The memory of waiting requests that has already arrived. Flow control cannot hold it back, so it has a limit of its own.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::meter::{Call, Limit, Meter};
use crate::node::error::NodeError;

/// A connection may hold this multiple of the free backlog.
const CONNECTION_FACTOR: u64 = 7;
/// What a connection may hold whatever the others do.
const CONNECTION_BYTES_MIN: u64 = 1 << 20;

/// A part of the backlog, released when it is dropped.
pub struct Backlog(Option<(Arc<Call>, u64)>);

impl Backlog {
    /// Ignores the limit.
    pub(super) fn of(call: &Arc<Call>, bytes: u64) -> Self {
        for sum in call.backlog_sums() {
            sum.fetch_add(bytes, Relaxed);
        }
        Self(Some((call.clone(), bytes)))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        if let Some((call, bytes)) = &self.0 {
            for sum in call.backlog_sums() {
                sum.fetch_sub(*bytes, Relaxed);
            }
        }
    }
}

impl Meter {
    /// Counts memory of a request that is already there, or rejects the request.
    pub fn hold_backlog(&self, bytes: usize) -> Result<Backlog, NodeError> {
        let Some(call) = &self.0 else {
            return Ok(Backlog(None));
        };
        let backlog = Backlog::of(call, bytes as u64);
        let [total, by_connection, _] = call.backlog_sums().map(|sum| sum.load(Relaxed));
        let free = call.clients.backlog_bytes_max().saturating_sub(total);
        match by_connection
            <= free
                .saturating_mul(CONNECTION_FACTOR)
                .max(CONNECTION_BYTES_MIN)
        {
            true => Ok(backlog),
            false => Err(self.rejected(Limit::Memory)),
        }
    }
}
