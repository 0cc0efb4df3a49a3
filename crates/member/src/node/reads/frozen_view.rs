//! Database views held on behalf of clients.
//!
//! Everything a view shows stays on disk while the view is held, and so does everything that checkpoints replace in the
//! meantime. A client that reads a snapshot slowly, or not at all, would let the file grow until the disk is full.
//! Checkpoints may therefore only write a limited amount under a view; then the view is revoked, and the client has to
//! start over.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use etcd_accounting::ClientAddress;
use etcd_platform::logging::HumanBytes;
use etcd_platform::net::address_text;
use etcd_storage::store::Frozen;

/// The limit is the storage quota, since the disk must have room for a defragmentation anyway, but at least this much.
const WRITTEN_BYTES_MIN: u64 = 256 << 20;
/// The limit if there is no quota.
const WRITTEN_BYTES_DEFAULT: u64 = 2 << 30;

/// The views held by clients.
pub(crate) struct FrozenViews {
    written_bytes_max: u64,
    held: Mutex<Vec<Weak<FrozenView>>>,
}

/// A view that can be revoked.
pub struct FrozenView {
    client: ClientAddress,
    frozen: Mutex<Option<Arc<Frozen>>>,
    /// Written by checkpoints since it was created.
    written_bytes: AtomicU64,
}

impl FrozenView {
    /// The view, to be used briefly; `None` if it has been revoked.
    pub fn get(&self) -> Option<Arc<Frozen>> {
        self.frozen.lock().clone()
    }
}

impl FrozenViews {
    pub(crate) fn new(quota_bytes: Option<i64>) -> Self {
        let quota_bytes = quota_bytes.and_then(|bytes| u64::try_from(bytes).ok());
        Self {
            written_bytes_max: quota_bytes
                .unwrap_or(WRITTEN_BYTES_DEFAULT)
                .max(WRITTEN_BYTES_MIN),
            held: Mutex::default(),
        }
    }

    /// Registers a view held for a client.
    pub(crate) fn hold(&self, frozen: Frozen, client: ClientAddress) -> Arc<FrozenView> {
        let view = Arc::new(FrozenView {
            client,
            frozen: Mutex::new(Some(Arc::new(frozen))),
            written_bytes: AtomicU64::new(0),
        });
        self.held.lock().push(Arc::downgrade(&view));
        view
    }

    /// Records that a checkpoint has written data.
    pub(crate) fn written(&self, bytes: u64) {
        self.held.lock().retain(|view| {
            let Some(view) = view.upgrade() else {
                return false;
            };
            let written_bytes = view.written_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if written_bytes <= self.written_bytes_max {
                return true;
            }
            view.frozen.lock().take();
            tracing::warn!(
                "remote-addr" = address_text(view.client),
                "written-bytes" = written_bytes,
                "written" = %HumanBytes(written_bytes),
                "cancelled a snapshot because its client reads it too slowly: the database would grow until the transfer \
                 ends"
            );
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::disk::RealDisk;
    use etcd_storage::store::{PAGE_CACHE_BYTES, Store};

    #[test]
    fn a_view_is_revoked_when_too_much_is_written_under_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES);
        let store = store.unwrap();
        let views = FrozenViews::new(Some(1));
        let old = views.hold(store.frozen().unwrap(), None);
        views.written(WRITTEN_BYTES_MIN - 10);
        let new = views.hold(store.frozen().unwrap(), None);
        drop(views.hold(store.frozen().unwrap(), None));
        assert!(old.get().is_some());
        views.written(11);
        assert!(old.get().is_none());
        assert!(new.get().is_some());
        assert_eq!(views.held.lock().len(), 1);
    }
}
