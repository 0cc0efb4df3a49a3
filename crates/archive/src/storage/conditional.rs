//! Small objects that are changed by compare-and-swap, for a witness. Requests run on the caller's runtime, and under its timeout.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutMode, UpdateVersion};

use super::failure::{self, Explainer};
use super::provider::{self, SetupError, StoreApi};
use super::variables::Variables;

/// Callers have shorter timeouts.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Some stores close a connection after an error response, so several in the pool may be dead.
const ATTEMPTS_MAX: usize = 6;
/// Larger objects are not read.
const OBJECT_BYTES_MAX: u64 = 64 << 10;

/// The entity tag and the version ID of an object, of which each provider compares one.
pub type ObjectVersion = [Option<String>; 2];

pub struct ConditionalBucket {
    client: Arc<dyn StoreApi>,
    prefix: Path,
    explainer: Explainer,
}

impl ConditionalBucket {
    /// Sends nothing. The process's own environment does not apply.
    pub fn open(url: &str, variables: &[(String, String)]) -> Result<Self, String> {
        let provider =
            provider::of(url).ok_or("the location must be an s3://, gs:// or az:// URL")?;
        let variables: Variables = variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let explainer = Explainer::new(url, &provider.remedies, &variables);
        let clients =
            (provider.connect)(url, &variables, STALL_TIMEOUT).map_err(|error| match error {
                SetupError::Setting(text) => explainer.unavailable(&text).to_string(),
                SetupError::Client(error) => explainer.unusable(&error).to_string(),
            })?;
        let prefix = Path::from_url_path(url.splitn(4, '/').nth(3).unwrap_or_default());
        Ok(Self {
            client: clients.usual,
            prefix: prefix
                .map_err(|error| explainer.unavailable(&error.to_string()).to_string())?,
            explainer,
        })
    }

    /// `None`: there is no such object.
    pub async fn get(&self, name: &str) -> Result<Option<(Bytes, ObjectVersion)>, String> {
        let path = self.path(name);
        let found = match reconnecting(|| self.client.get(&path)).await {
            Err(error) if failure::is_missing(&error) => return Ok(None),
            found => found.map_err(|error| self.failed("read", name, &error))?,
        };
        if found.meta.size > OBJECT_BYTES_MAX {
            return Err(self
                .explainer
                .unavailable(&format!("{name} is larger than 64 KiB"))
                .to_string());
        }
        let version = [found.meta.e_tag.clone(), found.meta.version.clone()];
        let content = found
            .bytes()
            .await
            .map_err(|error| self.failed("read", name, &error))?;
        Ok(Some((content, version)))
    }

    /// Replaces this version of an object, or else creates it. `None`: the condition does not hold, perhaps because of an
    /// earlier attempt.
    pub async fn put(
        &self,
        name: &str,
        content: Bytes,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, String> {
        let mode = replaced.map_or(PutMode::Create, |[e_tag, version]| {
            PutMode::Update(UpdateVersion { e_tag, version })
        });
        let is_conflict = |error: &Error| {
            let status = failure::response(error).map(|it| it.status);
            matches!(
                status,
                Some(StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT)
            )
        };
        let path = self.path(name);
        let put = || {
            self.client
                .put_opts(&path, content.clone().into(), mode.clone().into())
        };
        match reconnecting(put).await {
            Ok(written) => Ok(Some([written.e_tag, written.version])),
            Err(error) if is_conflict(&error) => Ok(None),
            Err(error) => Err(self.failed("write", name, &error)),
        }
    }

    fn path(&self, name: &str) -> Path {
        Path::from_iter(self.prefix.parts().chain([name.into()]))
    }

    fn failed(&self, action: &str, name: &str, error: &Error) -> String {
        self.explainer
            .failed(&format!("{action} {name}"), error)
            .to_string()
    }
}

/// Repeats a request whose connection has failed.
async fn reconnecting<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Err(error) if failure::is_transient(&error) && failure::response(&error).is_none() => {}
            outcome => return outcome,
        }
    }
    request().await
}
