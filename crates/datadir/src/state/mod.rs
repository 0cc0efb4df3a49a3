//! Loads the state machine from a database, for a member or an offline replay.

mod error;
mod index;

pub use error::LoadError;

use std::sync::Arc;

use etcd_core::alarm::Alarms;
use etcd_core::auth::Auth;
use etcd_core::lease::Table;
use etcd_core::machine::{self, Machine};
use etcd_core::membership::Membership;
use etcd_core::mvcc::CompactMarks;
use etcd_storage::store::{Bucket, Loaded, Reader, Values};

/// The contents of a database, ready to be served.
pub struct State {
    /// As of the last applied entry.
    pub machine: Machine,
    /// The revision of a compaction that must be resumed.
    pub unfinished_compaction: Option<i64>,
}

impl State {
    /// Loads everything except the records, which are read through `values` on demand.
    pub fn load(
        (config, lease_ttl_seconds_min): (machine::Config, i64),
        (reader, loaded): (&Reader, &Loaded),
        values: &Arc<Values>,
    ) -> Result<Self, LoadError> {
        let finished = loaded.finished_compact;
        let scheduled = loaded.scheduled_compact.max(finished);
        let mut leases = Table::new(lease_ttl_seconds_min);
        let mut alarms = Alarms::default();
        let mut membership = Membership::default();
        let mut auth = Auth::default();
        for row in &loaded.buckets {
            let known = match row.bucket {
                Bucket::Lease => leases.restore(&row.value).map(|_| ()),
                Bucket::Alarm => alarms.restore(&row.key),
                Bucket::Members | Bucket::MembersRemoved | Bucket::Cluster => {
                    membership.restore(row.bucket, &row.key, &row.value)
                }
                Bucket::Auth | Bucket::AuthRoles | Bucket::AuthUsers => {
                    auth.restore(row.bucket, &row.key, &row.value)
                }
                Bucket::Meta => Some(()),
            };
            if known.is_none() {
                return Err(LoadError::Row {
                    bucket: row.bucket.name(),
                    key: row.key.to_vec(),
                });
            }
        }
        let marks = CompactMarks {
            scheduled,
            finished,
        };
        let end = loaded.current_revision().saturating_add(1);
        let (mvcc, leased) = index::load(reader, end, marks, values)?;
        for (key, lease) in &leased {
            leases.attach(*lease, key);
        }
        let applied = (loaded.applied_index, loaded.applied_term);
        Ok(Self {
            machine: Machine::new(
                config,
                mvcc,
                leases,
                alarms,
                membership,
                auth.restored(),
                applied,
            ),
            unfinished_compaction: (scheduled > finished).then_some(scheduled).flatten(),
        })
    }
}
