//! The background tasks of a member.

pub(crate) mod background;
pub(crate) mod backup_reports;
pub(crate) mod compaction;
pub(crate) mod corruption;
pub(crate) mod effects;
pub(crate) mod forwarded;
pub(crate) mod full_disk;
pub(crate) mod inbox;
pub(crate) mod learners;
pub(crate) mod lease_clock;
pub(crate) mod objections;
pub(crate) mod promotion;
pub(crate) mod renewals;
pub(crate) mod snapshot_receiver;
pub(crate) mod snapshot_sender;
pub(crate) mod space;
pub(crate) mod versions;
pub(crate) mod witness_setting;
