//! Requests to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::node::witness_store::{ObjectVersion, WitnessStore};

/// One location in the store, with a timeout for each request.
#[derive(Clone)]
pub(super) struct Location {
    pub(super) store: Option<Arc<dyn WitnessStore>>,
    pub(super) url: String,
    pub(super) timeout: Duration,
}

impl Location {
    pub(super) async fn get(&self, name: &str) -> Result<Option<(Bytes, ObjectVersion)>, String> {
        self.in_time(self.store()?.get(&self.url, name)).await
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
        let late = |_| {
            Err(format!(
                "{}: no response within {:?}; check the network and the store",
                self.url, self.timeout
            ))
        };
        tokio::time::timeout(self.timeout, request)
            .await
            .unwrap_or_else(late)
    }
}
