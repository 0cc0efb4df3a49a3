//! Loads the key index on all cores: with millions of keys, this dominates startup time.

use std::sync::Arc;

use bytes::Bytes;

use super::error::LoadError;
use etcd_base::types::{LeaseId, Revision};
use etcd_core::mvcc::{CompactMarks, Fork, Loader, Mvcc};
use etcd_storage::store::{Reader, StoreError, Values};

/// Number of rows read before the rest is divided: two parts of history may have very different
/// numbers of rows.
const UNDIVIDED_ROWS: usize = 1 << 15;

/// Returns the store and the keys that are attached to leases. `end` is above all main revisions.
pub(super) fn load(
    reader: &Reader,
    end: i64,
    marks: CompactMarks,
    values: &Arc<Values>,
) -> Result<(Mvcc, Vec<(Bytes, LeaseId)>), LoadError> {
    let threads = rayon::ThreadPoolBuilder::new()
        .num_threads(etcd_base::threads::cpus())
        .spawn_handler(|pooled| {
            let thread = std::thread::Builder::new().name("load".to_owned());
            let spawned = thread.spawn(|| pooled.run());
            spawned.map(drop).map_err(etcd_base::threads::cannot_start)
        })
        .build()
        .map_err(|error| LoadError::Index(error.into()))?;
    threads.install(|| {
        let rows = collect(reader, Revision::default(), end)?;
        let values = Arc::clone(values);
        rows.finish_on(&Cores, marks, values)
            .map_err(|error| LoadError::Index(error.into()))
    })
}

/// Collects the rows between a revision and a main revision (exclusive).
fn collect(reader: &Reader, from: Revision, end: i64) -> Result<Loader, StoreError> {
    let (mut rows, mut count, mut rest) = (Loader::default(), 0, None);
    reader.scan_rows(from, end, &mut |row| {
        if count == UNDIVIDED_ROWS {
            rest = Some(row.revision);
            return false;
        }
        count += 1;
        rows.push(row);
        true
    })?;
    if let Some(next) = rest {
        let middle = next.main + (end - next.main + 1) / 2;
        let (older, newer) = rayon::join(
            || collect(reader, next, middle),
            || collect(reader, Revision::new(middle, 0), end),
        );
        rows.append(older?);
        rows.append(newer?);
    }
    Ok(rows)
}

/// The cores of this machine.
struct Cores;

impl Fork for Cores {
    fn both<A: Send, B: Send>(
        &self,
        first: impl FnOnce() -> A + Send,
        second: impl FnOnce() -> B + Send,
    ) -> (A, B) {
        rayon::join(first, second)
    }
}
