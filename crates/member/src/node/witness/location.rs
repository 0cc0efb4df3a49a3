//! Requests to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::error::WitnessError;
use super::store::{ObjectVersion, WitnessStore};
use etcd_base::types::BoxError;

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
    pub(super) async fn get(
        &self,
        name: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, WitnessError> {
        self.in_time(self.store()?.get(&self.url, name)).await
    }

    /// For an object that may be missing, beside one that exists.
    pub(super) async fn get_beside(
        &self,
        name: &str,
        sibling: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, WitnessError> {
        self.in_time(self.store()?.get_beside(&self.url, name, sibling))
            .await
    }

    pub(super) async fn put(
        &self,
        name: &str,
        content: impl Into<Bytes>,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, WitnessError> {
        self.in_time(self.store()?.put(&self.url, name, content.into(), replaced))
            .await
    }

    fn store(&self) -> Result<&dyn WitnessStore, WitnessError> {
        self.store.as_deref().ok_or(WitnessError::NoClient)
    }

    async fn in_time<T>(
        &self,
        request: impl Future<Output = Result<T, BoxError>>,
    ) -> Result<T, WitnessError> {
        let limit = self.timeout + OVERHEAD_MAX;
        match tokio::time::timeout(limit, request).await {
            Ok(response) => response.map_err(|error| WitnessError::Request(error.into())),
            Err(_) => Err(WitnessError::NoResponse {
                url: self.url.clone(),
                limit,
            }),
        }
    }
}
