//! The interface to the object store of a witness, which the server implements.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use etcd_base::types::BoxError;

/// Identifies one write of an object.
pub type ObjectVersion = [Option<String>; 2];

/// How long a request waits for the store's response, once it has a connection.
pub fn witness_timeout(election_timeout: Duration) -> Duration {
    (2 * election_timeout).max(Duration::from_secs(2))
}

/// Small objects with conditional writes. Errors say what to do, and have no secrets.
#[async_trait]
pub trait WitnessStore: Send + Sync {
    /// `None`: there is no such object.
    async fn get(
        &self,
        location: &str,
        name: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, BoxError>;
    /// Like `get`, in a store that may deny access to a missing object. `sibling` exists, and needs
    /// the same permission.
    async fn get_beside(
        &self,
        location: &str,
        name: &str,
        _sibling: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, BoxError> {
        self.get(location, name).await
    }
    /// Replaces this version, or else creates the object. `None`: the condition does not hold,
    /// perhaps because of an earlier attempt.
    async fn put(
        &self,
        location: &str,
        name: &str,
        content: Bytes,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, BoxError>;
}

#[derive(Clone, Default)]
pub struct WitnessSettings {
    pub store: Option<Arc<dyn WitnessStore>>,
    /// Where the leader creates a witness if the cluster has none.
    pub location: Option<String>,
}
