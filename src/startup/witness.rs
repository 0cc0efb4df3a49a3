//! The client for the object store that holds the witness.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Mutex;

use etcd_archive::storage::ConditionalBucket;
use etcd_base::types::BoxError;
use etcd_config::Config;
use etcd_member::node::{ObjectVersion, WitnessSettings, WitnessStore, witness_timeout};
use etcd_pki::{PkiStore, names};

pub(super) fn settings(config: &Config) -> WitnessSettings {
    let shared = || PkiStore::below(&etcd_config::host_root()).path(names::WITNESS_CREDENTIALS);
    let client = StoreClient {
        credentials: config
            .witness_credentials_file
            .clone()
            .unwrap_or_else(shared),
        timeout: witness_timeout(config.raft.election_timeout),
        opened: Mutex::default(),
    };
    WitnessSettings {
        store: Some(Arc::new(client)),
        location: config.witness.clone(),
    }
}

/// A location, and the content of the credentials file.
type ClientInputs = (String, Vec<u8>);

struct StoreClient {
    credentials: PathBuf,
    timeout: Duration,
    opened: Mutex<Option<(ClientInputs, Arc<ConditionalBucket>)>>,
}

impl StoreClient {
    /// Reads the credentials each time, so that new ones need no restart.
    async fn bucket(&self, location: &str) -> Result<Arc<ConditionalBucket>, BoxError> {
        let path = self.credentials.display();
        let content = tokio::fs::read(&self.credentials).await.map_err(|error| {
            format!(
                "cannot read the credentials in {path}: {error}; see ETCD_WITNESS_CREDENTIALS_FILE"
            )
        })?;
        let inputs = (location.to_owned(), content);
        let mut opened = self.opened.lock().await;
        if let Some((_, bucket)) = opened.as_ref().filter(|(known, _)| *known == inputs) {
            return Ok(bucket.clone());
        }
        let variables = etcd_config::credential_variables(&inputs.1)
            .map_err(|reason| format!("read {path}: {reason}"))?;
        let location = location.to_owned();
        // It loads the system's CAs.
        let bucket =
            tokio::task::spawn_blocking(move || ConditionalBucket::open(&location, &variables))
                .await;
        let bucket = Arc::new(
            bucket?
                .map_err(|reason| format!("{reason} (the credentials are in {path})"))?
                .with_timeout(self.timeout),
        );
        *opened = Some((inputs, bucket.clone()));
        Ok(bucket)
    }
}

#[async_trait]
impl WitnessStore for StoreClient {
    async fn get(
        &self,
        location: &str,
        name: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, BoxError> {
        Ok(self.bucket(location).await?.get(name).await?)
    }

    async fn get_beside(
        &self,
        location: &str,
        name: &str,
        sibling: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, BoxError> {
        let bucket = self.bucket(location).await?;
        Ok(bucket.get_beside(name, sibling).await?)
    }

    async fn put(
        &self,
        location: &str,
        name: &str,
        content: Bytes,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, BoxError> {
        let bucket = self.bucket(location).await?;
        Ok(bucket.put(name, content, replaced).await?)
    }
}
