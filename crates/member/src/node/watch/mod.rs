//! The channels between watch streams and the hub's thread.

pub(super) mod deliveries;
pub(super) mod inbox;
pub(super) mod streams;
