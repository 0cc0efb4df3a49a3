//! The path of a write outside the threads: admission, proposal and response.

pub(super) mod admission;
mod client_writes;
mod proposal_meter;
pub(super) mod proposal_trace;
pub(super) mod proposals;
pub(super) mod request_id;
pub(super) mod responses;
