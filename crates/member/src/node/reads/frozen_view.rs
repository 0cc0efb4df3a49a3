//! A view of the database that is held for a client or a scrub, and that the `checkpoint` stage
//! revokes if the disk lacks the space.

use std::sync::Arc;

use parking_lot::Mutex;

use etcd_accounting::ClientAddress;
use etcd_storage::store::Frozen;

/// A view that can be revoked.
pub struct FrozenView<View = Frozen> {
    pub(crate) client: ClientAddress,
    frozen: Mutex<Option<Arc<View>>>,
}

impl<View> FrozenView<View> {
    pub(crate) fn new(frozen: View, client: ClientAddress) -> Arc<Self> {
        let frozen = Mutex::new(Some(Arc::new(frozen)));
        Arc::new(Self { client, frozen })
    }

    /// The view, to be used briefly; `None` if it has been revoked.
    pub fn get(&self) -> Option<Arc<View>> {
        self.frozen.lock().clone()
    }

    pub(crate) fn revoke(&self) {
        self.frozen.lock().take();
    }
}
