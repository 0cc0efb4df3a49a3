//! Where an archive is stored: in a directory or an object store.
//!
//! ```text
//!   open ─┬─ directory
//!         └─ bucket ── retry ── crate object_store ── http
//!              ├─ provider, variables (settings from the environment)
//!              └─ failure, response (what is retried, and which error is reported)
//! ```

mod bucket;
mod conditional;
mod decrypting;
mod directory;
mod error;
mod failure;
mod http;
mod interface;
mod known_directory;
mod provider;
mod response;
mod retry;
mod root_squash;
#[cfg(test)]
mod tests;
mod variables;

use std::path::Path;
use std::sync::Arc;

pub use conditional::{ConditionalBucket, ObjectVersion};
pub(crate) use decrypting::Decrypting;
pub use directory::{ScratchDirectory, scratch_in};
pub use error::{AccessError, BucketError, LocationError, StorageError, VanishedLocation};
pub use interface::{RetryNotice, Storage};
pub use known_directory::{KnownDirectory, resolved};

use etcd_base::secrets::without_secrets;

/// Whether a location is in an object store.
pub fn is_bucket(location: &str) -> bool {
    provider::of(location.trim()).is_some()
}

/// Opens a directory or a bucket URL, such as `s3://bucket/directory`, `gs://…` or `az://…`. Sends
/// nothing.
///
/// `defaults` are variables that apply unless the process has its own.
pub fn open(
    location: &str,
    defaults: &[(String, String)],
    notice: RetryNotice,
) -> Result<Arc<dyn Storage>, LocationError> {
    let defaults = defaults
        .iter()
        .map(|(name, value)| (name.into(), value.into()));
    let variables = defaults.chain(std::env::vars_os()).collect();
    open_with(location, variables, None, notice)
}

/// Like [`open`], with these variables in place of those of the process. `records`: as for
/// [`KnownDirectory::new`].
pub fn open_with(
    location: &str,
    variables: variables::Variables,
    records: Option<&Path>,
    notice: RetryNotice,
) -> Result<Arc<dyn Storage>, LocationError> {
    let location = location.trim();
    if let Some(provider) = provider::of(location) {
        let limits = bucket::TransferLimits::default();
        let bucket = bucket::CloudBucket::open(location, provider, variables, limits, notice)?;
        return Ok(Arc::new(bucket));
    }
    let path = location.strip_prefix("file://").unwrap_or(location);
    // A URL that lacks a slash would become a relative directory.
    let scheme = path.split_once(":/").map(|(scheme, _)| scheme);
    if path.contains("://") || scheme.is_some_and(|scheme| !scheme.contains('/')) {
        let url = without_secrets(location).into_owned();
        return Err(LocationError::UnknownScheme { url });
    }
    Ok(Arc::new(directory::Directory::named(path, records)?))
}

/// Opens a bucket with these variables alone: those of the process could lead a test to a real
/// store.
#[cfg(feature = "test-support")]
pub fn open_isolated(
    url: &str,
    variables: &[(String, String)],
) -> Result<Arc<dyn Storage>, LocationError> {
    let provider = provider::of(url).ok_or(LocationError::NotABucket)?;
    let variables = variables
        .iter()
        .map(|(name, value)| (name.into(), value.into()));
    let (limits, notice) = (bucket::TransferLimits::default(), Arc::new(|_: &str| {}));
    let bucket = bucket::CloudBucket::open(url, provider, variables.collect(), limits, notice)?;
    Ok(Arc::new(bucket))
}
