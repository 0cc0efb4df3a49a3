//! Requests to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::store::{ObjectVersion, WitnessStore};

/// What a request may take beyond the store's own timeout: name resolution, connecting, credentials
/// and a rate limit.
const OVERHEAD_MAX: Duration = Duration::from_secs(15);

/// One location in the store.
#[derive(Clone)]
pub(super) struct Location {
    pub(super) store: Option<Arc<dyn WitnessStore>>,
    pub(super) url: String,
    /// See [`witness_timeout`](crate::node::witness_timeout).
    pub(super) timeout: Duration,
}

impl Location {
    pub(super) async fn get(&self, name: &str) -> Result<Option<(Bytes, ObjectVersion)>, String> {
        self.in_time(self.store()?.get(&self.url, name)).await
    }

    /// For an object that may be missing, beside one that exists.
    pub(super) async fn get_beside(
        &self,
        name: &str,
        sibling: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, String> {
        self.in_time(self.store()?.get_beside(&self.url, name, sibling))
            .await
    }

    pub(super) async fn put(
        &self,
        name: &str,
        content: impl Into<Bytes>,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        self.in_time(self.store()?.put(&self.url, name, content.into(), replaced))
            .await
    }

    fn store(&self) -> Result<&dyn WitnessStore, String> {
        self.store
            .as_deref()
            .ok_or_else(|| "this member has no object store client".to_owned())
    }

    async fn in_time<T>(
        &self,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let limit = self.timeout + OVERHEAD_MAX;
        let late = |_| {
            Err(format!(
                "{}: no response within {limit:?}; check the network and the store",
                self.url
            ))
        };
        tokio::time::timeout(limit, request)
            .await
            .unwrap_or_else(late)
    }
}
