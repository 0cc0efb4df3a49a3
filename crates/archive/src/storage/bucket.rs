//! An archive in an object store: Amazon S3, Google Cloud Storage, Azure Blob Storage or a
//! compatible service.
//!
//! Each page, part and batch is a request with retries of its own, and a download resumes where it
//! was interrupted, so nothing limits the duration of a whole operation. Operations run on a
//! runtime of the bucket: pooled connections and the lock on cached credentials would otherwise
//! depend on a caller's runtime, which may be blocked or gone.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path as LocalPath, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::list::PaginatedListOptions;
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::{Error, GetOptions, GetRange, ListResult, ObjectStoreExt};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::error::{Action, BucketError, BucketProblem, Cause, StorageError};
use super::failure::{self, Explainer};
use super::interface::{RetryNotice, Storage};
use super::provider::{Provider, StoreApi, StoreClients};
use super::response::ErrorResponse;
use super::retry::Retries;
use super::variables::Variables;
use crate::name::is_timeline;

/// Parts of one upload that stores accept.
const PARTS_MAX: u64 = 10_000;
/// Maximum number of parts in flight.
const CONCURRENT_PARTS_MAX: usize = 4;

/// Limits that tests make smaller.
#[derive(Clone, Copy)]
pub(super) struct TransferLimits {
    /// How long a request may neither send nor receive a byte.
    pub(super) stall_timeout: Duration,
    /// How long a request is retried without progress.
    pub(super) retry_timeout: Duration,
    pub(super) first_retry_delay: Duration,
    /// How long aborting an upload may take.
    pub(super) abort_timeout: Duration,
    /// Larger files are sent in parts of at least this size.
    pub(super) part_bytes: u64,
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(60),
            retry_timeout: Duration::from_secs(180),
            first_retry_delay: Duration::from_millis(200),
            abort_timeout: Duration::from_secs(3),
            part_bytes: 16 << 20,
        }
    }
}

/// An archive in an object store.
pub(super) struct CloudBucket {
    requests: Arc<Requests>,
    handle: Handle,
    /// Only taken on drop.
    runtime: Option<Runtime>,
}

impl CloudBucket {
    /// Sends nothing, but fails if a setting is invalid or there are no credentials at all.
    pub(super) fn open(
        url: &str,
        provider: &'static Provider,
        variables: Variables,
        limits: TransferLimits,
        notice: RetryNotice,
    ) -> Result<Self, BucketError> {
        let bucket = provider.open(url, &variables, limits.stall_timeout)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("storage")
            .enable_all()
            .build()
            .map_err(|error| BucketProblem::Runtime(etcd_base::threads::cannot_start(error)))
            .map_err(|problem| bucket.explainer.error(problem))?;
        Ok(Self {
            requests: Arc::new(Requests {
                clients: bucket.clients,
                needs_checksums: AtomicBool::new(false),
                prefix: bucket.prefix,
                delete_batch_max: provider.delete_batch_max,
                limits,
                explainer: bucket.explainer,
                notice,
            }),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Runs an operation on the bucket's runtime, until it ends or this future is dropped.
    async fn run<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T, StorageError>> + Send + 'static,
    ) -> Result<T, StorageError> {
        let task = AbortOnDropHandle::new(self.handle.spawn(operation));
        task.await.map_err(|error| self.lost(error))?
    }

    fn lost(&self, error: JoinError) -> BucketError {
        self.requests
            .explainer
            .error(BucketProblem::Runtime(io::Error::other(error)))
    }
}

impl Drop for CloudBucket {
    fn drop(&mut self) {
        // Waiting for it is not allowed inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[async_trait]
impl Storage for CloudBucket {
    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let requests = self.requests.clone();
        self.run(async move { requests.list().await }).await
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        let (requests, name) = (self.requests.clone(), name.to_owned());
        self.run(async move { requests.size(&name).await }).await
    }

    async fn get(&self, name: &str) -> Result<Bytes, StorageError> {
        let (requests, name) = (self.requests.clone(), name.to_owned());
        self.run(async move {
            let mut content = Vec::new();
            requests
                .read(&name, &mut content, "memory".as_ref())
                .await?;
            Ok(content.into())
        })
        .await
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError> {
        let (requests, name) = (self.requests.clone(), name.to_owned());
        self.run(async move { requests.put(&name, content).await })
            .await
    }

    async fn upload(
        &self,
        name: &str,
        from: &LocalPath,
        stop: &CancellationToken,
    ) -> Result<(), StorageError> {
        let (requests, name, from) = (self.requests.clone(), name.to_owned(), from.to_owned());
        // The task outlives this future, to abort the upload.
        let stop = stop.child_token();
        let _stop_on_drop = stop.clone().drop_guard();
        let upload = async move { requests.upload(&name, &from, &stop).await };
        let task = self.handle.spawn(upload);
        task.await.map_err(|error| self.lost(error))?
    }

    async fn download(&self, name: &str, copy: &LocalPath) -> Result<PathBuf, StorageError> {
        let (requests, name, copy) = (self.requests.clone(), name.to_owned(), copy.to_owned());
        self.run(async move { requests.download(&name, &copy).await.map(|()| copy) })
            .await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        let (requests, names) = (self.requests.clone(), names.to_vec());
        self.run(async move { requests.delete(&names).await }).await
    }
}

/// The operations, as sequences of requests.
struct Requests {
    clients: StoreClients,
    /// Whether the store has rejected a write for lack of a checksum.
    needs_checksums: AtomicBool,
    /// The directory in the bucket.
    prefix: Path,
    delete_batch_max: usize,
    limits: TransferLimits,
    explainer: Explainer,
    notice: RetryNotice,
}

/// Why a multipart upload ended early.
enum UploadError {
    Request(Error),
    Source(io::Error),
    Stopped,
}

impl Requests {
    fn path(&self, name: &str) -> Result<Path, BucketError> {
        let path = Path::parse(format!("{}/{name}", self.prefix));
        path.map_err(|error| self.explainer.error(error))
    }

    fn retries(&self) -> Retries {
        Retries::new(self.limits.first_retry_delay, self.limits.retry_timeout)
    }

    /// Waits until the next attempt is due, or returns the error if there is to be none.
    async fn back_off(
        &self,
        action: &Action,
        retries: &mut Retries,
        error: Error,
    ) -> Result<(), Error> {
        let delay = retries.failed(Instant::now());
        let Some(delay) = delay.filter(|_| failure::is_transient(&error)) else {
            return Err(error);
        };
        (self.notice)(&self.explainer.failed(action, &error).to_string());
        tokio::time::sleep(delay).await;
        Ok(())
    }

    async fn retried<T, F: Future<Output = Result<T, Error>>>(
        &self,
        action: &Action,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut retries = self.retries();
        loop {
            match request().await {
                Ok(result) => return Ok(result),
                Err(error) => self.back_off(action, &mut retries, error).await?,
            }
        }
    }

    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let below = |path: &Path| {
            let parts = path.prefix_match(&self.prefix).into_iter().flatten();
            let parts: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
            parts.join("/")
        };
        let mut files = Vec::new();
        let mut directories = vec![self.prefix.clone()];
        while let Some(directory) = directories.pop() {
            let mut token = None;
            loop {
                let page = self.page(&directory, &mut token).await?;
                // Some tools mark directories with empty objects.
                let objects = page.objects.iter().filter(|it| it.location != directory);
                files.extend(objects.map(|file| (below(&file.location), file.size)));
                for inside in page.common_prefixes {
                    match below(&inside) {
                        name if !is_timeline(&name) => files.push((name, 0)),
                        _ if directory == self.prefix => directories.push(inside),
                        _ => {}
                    }
                }
                if token.is_none() {
                    break;
                }
            }
        }
        // A directory may be named on several pages.
        files.sort();
        files.dedup();
        Ok(files)
    }

    /// Reads a page and advances `token`. Timelines are listed recursively, the archive's own
    /// directory is not.
    async fn page(
        &self,
        directory: &Path,
        token: &mut Option<String>,
    ) -> Result<ListResult, StorageError> {
        let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
        let options = PaginatedListOptions {
            delimiter: (*directory == self.prefix).then_some("/".into()),
            page_token: token.clone(),
            ..Default::default()
        };
        let client = &self.clients.usual;
        let request = || client.list_paginated(prefix.as_deref(), options.clone());
        let page = self.retried(&Action::List, request).await;
        let page = page.map_err(|error| self.explainer.failed(&Action::List, &error))?;
        let next = page.page_token.filter(|token| !token.is_empty());
        if next.is_some() && next == *token {
            return Err(self.failed(&Action::List, Cause::RepeatedPage));
        }
        *token = next;
        Ok(page.result)
    }

    fn failed(&self, action: &Action, cause: Cause) -> StorageError {
        self.explainer
            .error(BucketProblem::Failed(action.clone(), cause))
            .into()
    }

    /// The error of a request for a stored file. Only such a request can show that it is missing.
    fn file_error(&self, action: &Action, error: &Error) -> StorageError {
        let explained = self.explainer.failed(action, error).into();
        if failure::is_missing(error) {
            StorageError::Missing(explained)
        } else {
            StorageError::Unavailable(explained)
        }
    }

    async fn has_size(&self, name: &str, size: u64) -> bool {
        self.size(name).await.is_ok_and(|found| found == size)
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        let path = self.path(name)?;
        let action = Action::Find(name.to_owned());
        let client = &self.clients.usual;
        let found = match self.retried(&action, || client.head(&path)).await {
            // The response to HEAD has no body: only GET tells a missing file from a missing
            // bucket.
            Err(error)
                if !failure::is_transient(&error)
                    && failure::response(&error).is_some_and(|it| it.code.is_empty()) =>
            {
                let got = self.retried(&action, || client.get(&path)).await;
                got.map(|got| got.meta)
            }
            found => found,
        };
        let size = found.map(|found| found.size);
        size.map_err(|error| self.file_error(&action, &error))
    }

    /// Writes a file's content to `sink`, which messages call `to`.
    async fn read(
        &self,
        name: &str,
        sink: &mut (impl AsyncWrite + Unpin),
        to: &LocalPath,
    ) -> Result<(), StorageError> {
        let path = self.path(name)?;
        let action = Action::Read(name.to_owned());
        let failed = |cause| self.failed(&action, cause);
        let unwritable = |source| {
            failed(Cause::LocalFile {
                path: to.to_owned(),
                source,
            })
        };
        let mut retries = self.retries();
        let mut received = 0;
        let mut version = None;
        loop {
            let options = GetOptions {
                range: (received > 0).then_some(GetRange::Offset(received)),
                ..GetOptions::default()
            };
            let error = match self.clients.usual.get_opts(&path, options).await {
                Err(error) => error,
                Ok(got) => {
                    let size = got.meta.size;
                    let found = Some((got.meta.e_tag.clone(), size));
                    if received > 0 && version != found {
                        return Err(failed(Cause::Replaced));
                    }
                    version = found;
                    let mut content = got.into_stream();
                    loop {
                        match content.next().await {
                            Some(Ok(piece)) => {
                                sink.write_all(&piece).await.map_err(unwritable)?;
                                received += piece.len() as u64;
                                retries.progressed();
                            }
                            _ if received == size => return sink.flush().await.map_err(unwritable),
                            Some(Err(error)) => break error,
                            None => return Err(failed(Cause::Truncated { received, size })),
                        }
                    }
                }
            };
            let waited = self.back_off(&action, &mut retries, error).await;
            waited.map_err(|error| self.file_error(&action, &error))?;
        }
    }

    async fn download(&self, name: &str, copy: &LocalPath) -> Result<(), StorageError> {
        let failed = |source| {
            self.explainer.error(BucketProblem::NoLocalCopy {
                path: copy.to_owned(),
                source,
            })
        };
        if let Some(parent) = copy.parent() {
            tokio::fs::create_dir_all(parent).await.map_err(failed)?;
        }
        let mut options = tokio::fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(copy).await.map_err(failed)?;
        let read = self.read(name, &mut file, copy).await;
        if read.is_err() {
            let _ = tokio::fs::remove_file(copy).await;
        }
        read
    }

    /// The client for the next write.
    fn writer(&self) -> &Arc<dyn StoreApi> {
        match &self.clients.with_checksums {
            Some(client) if self.needs_checksums.load(Ordering::Relaxed) => client,
            _ => &self.clients.usual,
        }
    }

    /// Whether the write that `used` failed at should be repeated, because writes have checksums
    /// from now on.
    fn switches_to_checksums(&self, used: &Arc<dyn StoreApi>, error: &Error) -> bool {
        let is_demanded = failure::response(error).is_some_and(ErrorResponse::demands_checksum);
        self.needs_checksums
            .fetch_or(is_demanded, Ordering::Relaxed);
        is_demanded && !Arc::ptr_eq(used, self.writer())
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError> {
        let path = self.path(name)?;
        let action = Action::Write(name.to_owned());
        let size = content.len() as u64;
        loop {
            let client = self.writer();
            let request = || client.put(&path, content.clone().into());
            match self.retried(&action, request).await {
                Ok(_) => return Ok(()),
                Err(error) if self.switches_to_checksums(client, &error) => {}
                Err(error) if self.is_already_written(name, size, &error).await => return Ok(()),
                Err(error) => return Err(self.explainer.failed(&action, &error).into()),
            }
        }
    }

    /// Whether a write was refused only because it would replace its own file, which an earlier
    /// attempt or another archiver has written. An immutable bucket refuses that, and so does
    /// Google without the permission to delete.
    async fn is_already_written(&self, name: &str, size: u64, error: &Error) -> bool {
        let is_refusal = |it: &ErrorResponse| it.is_immutable() || it.code == "AccessDenied";
        failure::response(error).is_some_and(is_refusal) && self.has_size(name, size).await
    }

    async fn upload(
        &self,
        name: &str,
        from: &LocalPath,
        stop: &CancellationToken,
    ) -> Result<(), StorageError> {
        let path = self.path(name)?;
        let action = Action::Write(name.to_owned());
        let cause = |error| match error {
            UploadError::Request(error) => self.explainer.cause(&error),
            UploadError::Source(source) => Cause::LocalFile {
                path: from.to_owned(),
                source,
            },
            UploadError::Stopped => Cause::Stopped,
        };
        let failed = |error| self.failed(&action, cause(error));
        let unreadable = |error| failed(UploadError::Source(error));
        let file = tokio::fs::File::open(from).await.map_err(unreadable)?;
        let size = file.metadata().await.map_err(unreadable)?.len();
        let file = Arc::new(file.into_std().await);
        if size <= self.limits.part_bytes {
            let content = read_at(file, 0, size).await.map_err(unreadable)?;
            let written = stop.run_until_cancelled(self.put(name, content)).await;
            return written.unwrap_or_else(|| Err(failed(UploadError::Stopped)));
        }
        loop {
            let client = self.writer();
            let id = match self.begin(client, &path, &action, stop).await {
                Ok(id) => id,
                Err(error) => return Err(failed(error)),
            };
            let sent = stop.run_until_cancelled(async {
                let parts = self.send_parts(client, &path, &action, &id, &file, size);
                let parts = parts.await?;
                let completed = self.complete(client, name, &path, &id, parts, size).await;
                completed.map_err(UploadError::Request)
            });
            let Err(error) = sent.await.unwrap_or(Err(UploadError::Stopped)) else {
                return Ok(());
            };
            // Otherwise the store would keep the parts, and charge for them.
            let aborted = self.abort(client, name, &path, &id).await;
            if let UploadError::Request(error) = &error {
                let is_written = self.is_already_written(name, size, error);
                if stop.run_until_cancelled(is_written).await == Some(true) {
                    return Ok(());
                }
            }
            match (error, aborted) {
                (UploadError::Request(error), _) if self.switches_to_checksums(client, &error) => {}
                (error, Ok(())) => return Err(failed(error)),
                (error, Err(abort)) => {
                    let problem = BucketProblem::NotAborted {
                        action,
                        cause: cause(error),
                        abort,
                    };
                    return Err(self.explainer.error(problem).into());
                }
            }
        }
    }

    /// Starts a multipart upload and returns its ID.
    async fn begin(
        &self,
        client: &Arc<dyn StoreApi>,
        path: &Path,
        action: &Action,
        stop: &CancellationToken,
    ) -> Result<String, UploadError> {
        if stop.is_cancelled() {
            return Err(UploadError::Stopped);
        }
        let mut created = pin!(self.retried(action, || client.create_multipart(path)));
        match stop.run_until_cancelled(&mut created).await {
            Some(created) => created.map_err(UploadError::Request),
            // The request may be in flight, and only its response allows aborting the upload.
            None => match timeout(self.limits.abort_timeout / 3, created).await {
                Ok(Ok(id)) => Ok(id),
                _ => Err(UploadError::Stopped),
            },
        }
    }

    async fn send_parts(
        &self,
        client: &Arc<dyn StoreApi>,
        path: &Path,
        action: &Action,
        id: &String,
        file: &Arc<File>,
        size: u64,
    ) -> Result<Vec<PartId>, UploadError> {
        let part_bytes = self.limits.part_bytes.max(size.div_ceil(PARTS_MAX));
        let send = |number: u64| async move {
            let offset = number * part_bytes;
            let content = read_at(file.clone(), offset, part_bytes.min(size - offset)).await;
            let content = content.map_err(UploadError::Source)?;
            let request = || client.put_part(path, id, number as usize, content.clone().into());
            let part = self.retried(action, request).await;
            Ok((number, part.map_err(UploadError::Request)?))
        };
        let parts = stream::iter(0..size.div_ceil(part_bytes)).map(send);
        let parts = parts.buffer_unordered(CONCURRENT_PARTS_MAX);
        let mut parts: Vec<_> = parts.try_collect().await?;
        parts.sort_by_key(|(number, _)| *number);
        Ok(parts.into_iter().map(|(_, part)| part).collect())
    }

    async fn complete(
        &self,
        client: &Arc<dyn StoreApi>,
        name: &str,
        path: &Path,
        id: &String,
        parts: Vec<PartId>,
        size: u64,
    ) -> Result<(), Error> {
        let request = || client.complete_multipart(path, id, parts.clone());
        match self.retried(&Action::Write(name.to_owned()), request).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(error) if is_unknown_upload(&error) && self.has_size(name, size).await => Ok(()),
            completed => completed.map(drop),
        }
    }

    async fn abort(
        &self,
        client: &Arc<dyn StoreApi>,
        name: &str,
        path: &Path,
        id: &String,
    ) -> Result<(), Cause> {
        let action = Action::Abort(name.to_owned());
        let aborted = self.retried(&action, || client.abort_multipart(path, id));
        match timeout(self.limits.abort_timeout, aborted).await {
            Ok(Err(error)) if !is_unknown_upload(&error) => Err(self.explainer.cause(&error)),
            Ok(_) => Ok(()),
            Err(_) => Err(Cause::AbortTimeout),
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        /// Requests that may fail in a row. Snapshots wait meanwhile.
        const REFUSALS_MAX: usize = 100;
        let (mut first, mut refusals) = (Ok(()), 0);
        for batch in names.chunks(self.delete_batch_max) {
            let action = match batch {
                [name] => Action::Delete(name.clone()),
                _ => Action::DeleteBatch {
                    first: batch[0].clone(),
                    count: batch.len(),
                },
            };
            let paths = batch.iter().map(|name| self.path(name));
            let paths = paths.collect::<Result<Vec<_>, _>>()?;
            let request = || async {
                let paths = stream::iter(paths.clone()).map(Ok).boxed();
                let results: Vec<_> = self.clients.usual.delete_stream(paths).collect().await;
                let mut errors = results.into_iter().filter_map(Result::err);
                let error = errors.find(|error| !failure::is_missing(error));
                error.map_or(Ok(()), Err)
            };
            if let Err(error) = self.retried(&action, request).await {
                first = first.and(Err(self.file_error(&action, &error)));
                refusals += 1;
                // Every further batch would wait as long for the store.
                if failure::is_transient(&error) || refusals == REFUSALS_MAX {
                    break;
                }
            } else {
                refusals = 0;
            }
        }
        first
    }
}

/// Azure has no uploads, but its uncommitted blocks are gone once the file is written.
fn is_unknown_upload(error: &Error) -> bool {
    let codes = ["NoSuchUpload", "InvalidBlockList"];
    failure::response(error).is_some_and(|response| codes.contains(&response.code.as_str()))
}

async fn read_at(file: Arc<File>, offset: u64, bytes: u64) -> io::Result<Bytes> {
    let read = tokio::task::spawn_blocking(move || {
        let mut content = vec![0; bytes as usize];
        file.read_exact_at(&mut content, offset)?;
        Ok(content.into())
    });
    read.await.map_err(io::Error::other)?
}
