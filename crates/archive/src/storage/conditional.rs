//! Small objects that are changed by compare-and-swap, for a witness. Requests run on the caller's
//! runtime.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Extensions;
use object_store::path::Path;
use object_store::{Error, GetOptions, PutMode, PutOptions, UpdateVersion};
use tokio::time::{Instant, sleep};

use super::error::{Action, BucketError, BucketProblem, Cause, LocationError};
use super::failure::{self, Explainer};
use super::provider::{self, StoreApi};
use super::variables::Variables;
use etcd_platform::net::observe_connection;

/// Callers have shorter timeouts.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Some stores close a connection after an error response, so several in the pool may be dead.
const RECONNECTS_MAX: usize = 5;
/// Google and Cloudflare accept one write per second to an object. A request that they throttle is
/// repeated for this long.
const THROTTLED_MAX: Duration = Duration::from_secs(3);
const THROTTLED_PAUSE: Duration = Duration::from_millis(200);
/// Larger objects are not read.
const OBJECT_BYTES_MAX: u64 = 64 << 10;

/// The entity tag and the version ID of an object, of which each provider compares one.
pub type ObjectVersion = [Option<String>; 2];

pub struct ConditionalBucket {
    client: Arc<dyn StoreApi>,
    prefix: Path,
    explainer: Explainer,
    timeout: Duration,
    is_s3: bool,
}

impl ConditionalBucket {
    /// Sends nothing. The process's own environment does not apply.
    pub fn open(url: &str, variables: &[(String, String)]) -> Result<Self, LocationError> {
        let provider = provider::of(url).ok_or(LocationError::NotABucket)?;
        let variables: Variables = variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let bucket = provider.open(url, &variables, STALL_TIMEOUT)?;
        Ok(Self {
            client: bucket.clients.usual,
            prefix: bucket.prefix,
            explainer: bucket.explainer,
            timeout: STALL_TIMEOUT,
            is_s3: url.starts_with("s3"),
        })
    }

    /// Limits the time for which a request waits for its response. Name resolution and connecting
    /// have their own timeouts.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// `None`: there is no such object.
    pub async fn get(&self, name: &str) -> Result<Option<(Bytes, ObjectVersion)>, BucketError> {
        let read = self.read(name).await;
        read.map_err(|failure| self.explain_read(name, &failure))
    }

    /// Like [`Self::get`], for credentials that may not list the bucket. Stores then deny access to
    /// a missing object, which differs from a real denial in that its `sibling`, which must exist,
    /// is readable.
    pub async fn get_beside(
        &self,
        name: &str,
        sibling: &str,
    ) -> Result<Option<(Bytes, ObjectVersion)>, BucketError> {
        match self.read(name).await {
            Err(failure) if failure.is_denial() => self.get(sibling).await.map(|_| None),
            read => read.map_err(|failure| self.explain_read(name, &failure)),
        }
    }

    async fn read(&self, name: &str) -> Result<Option<(Bytes, ObjectVersion)>, AttemptError> {
        let path = &self.path(name);
        let get = |extensions| async move {
            let options = GetOptions::new().with_extensions(extensions);
            let found = match self.client.get_opts(path, options).await {
                Err(error) if failure::is_missing(&error) => return Ok(None),
                found => found?,
            };
            if found.meta.size > OBJECT_BYTES_MAX {
                return Err(AttemptError::TooLarge);
            }
            let version = [found.meta.e_tag.clone(), found.meta.version.clone()];
            Ok(Some((found.bytes().await?, version)))
        };
        self.retrying(get).await
    }

    /// Replaces this version of an object, or else creates it. `None`: the condition does not hold,
    /// perhaps because of an earlier attempt.
    pub async fn put(
        &self,
        name: &str,
        content: Bytes,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, BucketError> {
        let mut written = self.write(name, &content, replaced.clone()).await;
        if let (Err(failure), Some(replaced)) = (&written, &replaced)
            && self.is_s3
            && matches!(failure.response(), Some((412, _)))
            && let Ok(Some((_, [Some(tag), version]))) = self.read(name).await
            && replaced[0].as_ref() == Some(&tag)
        {
            // The store has rejected the object's current tag. Ceph 16 accepts it only without its
            // quotes.
            let unquoted = [Some(tag.trim_matches('"').to_owned()), version];
            written = self.write(name, &content, Some(unquoted)).await;
        }
        match written {
            Ok(version) => Ok(Some(version)),
            Err(failure) if failure.is_conflict() => Ok(None),
            Err(failure) => Err(self.explain(Action::Write, name, &failure)),
        }
    }

    async fn write(
        &self,
        name: &str,
        content: &Bytes,
        replaced: Option<ObjectVersion>,
    ) -> Result<ObjectVersion, AttemptError> {
        let mode = &replaced.map_or(PutMode::Create, |[e_tag, version]| {
            PutMode::Update(UpdateVersion { e_tag, version })
        });
        let path = &self.path(name);
        let put = |extensions| async move {
            let options = PutOptions {
                extensions,
                ..mode.clone().into()
            };
            let written = self.client.put_opts(path, content.clone().into(), options);
            Ok(written.await?)
        };
        let written = self.retrying(put).await?;
        Ok([written.e_tag, written.version])
    }

    /// Repeats a request whose connection has failed, or that has met a rate limit.
    async fn retrying<T, F: Future<Output = Result<T, AttemptError>>>(
        &self,
        request: impl Fn(Extensions) -> F,
    ) -> Result<T, AttemptError> {
        let (began, mut reconnects) = (Instant::now(), 0);
        loop {
            let (extensions, connected) = observe_connection();
            let late = async {
                connected.await;
                sleep(self.timeout).await;
            };
            let outcome = tokio::select! {
                outcome = request(extensions) => outcome,
                () = late => Err(AttemptError::Timeout),
            };
            match &outcome {
                Err(failure) if failure.is_throttling() && began.elapsed() < THROTTLED_MAX => {
                    sleep(THROTTLED_PAUSE).await;
                }
                Err(AttemptError::Store(error))
                    if failure::is_transient(error)
                        && failure::response(error).is_none()
                        && reconnects < RECONNECTS_MAX
                        && began.elapsed() < self.timeout =>
                {
                    reconnects += 1;
                }
                _ => return outcome,
            }
        }
    }

    fn path(&self, name: &str) -> Path {
        Path::from_iter(self.prefix.parts().chain([name.into()]))
    }

    fn explain_read(&self, name: &str, failure: &AttemptError) -> BucketError {
        match failure {
            AttemptError::Store(error) if failure.is_denial() => {
                self.explainer.error(BucketProblem::DeniedOrMissing {
                    name: name.to_owned(),
                    cause: self.explainer.cause(error),
                })
            }
            _ => self.explain(Action::Read, name, failure),
        }
    }

    fn explain(
        &self,
        action: fn(String) -> Action,
        name: &str,
        failure: &AttemptError,
    ) -> BucketError {
        let name = name.to_owned();
        self.explainer.error(match failure {
            AttemptError::Store(error) => {
                BucketProblem::Failed(action(name), self.explainer.cause(error))
            }
            AttemptError::Timeout => {
                BucketProblem::Failed(action(name), Cause::NoResponse(self.timeout))
            }
            AttemptError::TooLarge => BucketProblem::TooLarge { name },
        })
    }
}

enum AttemptError {
    Store(Error),
    Timeout,
    TooLarge,
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl AttemptError {
    /// The status and the error code of the store's response.
    fn response(&self) -> Option<(u16, &str)> {
        let Self::Store(error) = self else {
            return None;
        };
        failure::response(error).map(|it| (it.status.as_u16(), it.code.as_str()))
    }

    /// A wrong key or clock has the same status, but another code.
    fn is_denial(&self) -> bool {
        matches!(self.response(), Some((403, "AccessDenied")))
    }

    /// Other responses with 409, such as Azure's for an immutable blob, would not change with
    /// another version.
    fn is_conflict(&self) -> bool {
        matches!(
            self.response(),
            Some(
                (412, _)
                    | (
                        409,
                        "ConditionalRequestConflict" | "OperationAborted" | "BlobAlreadyExists"
                    )
            )
        )
    }

    fn is_throttling(&self) -> bool {
        matches!(
            self.response(),
            Some((429, _) | (503, "SlowDown" | "ServerBusy"))
        )
    }
}
