//! Why the state in a database cannot be loaded.

use etcd_base::types::BoxError;
use etcd_storage::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the database: row {key:?} of bucket {bucket} cannot be read")]
    Row { bucket: &'static str, key: Vec<u8> },
    /// The key index cannot be built.
    #[error(transparent)]
    Index(BoxError),
}
