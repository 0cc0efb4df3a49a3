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

use super::failure::{self, ErrorResponse, Explainer};
use super::interface::{RetryNotice, Storage, StorageError};
use super::provider::{Provider, SetupError, StoreApi, StoreClients};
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
    ) -> Result<Self, String> {
        let explainer = Explainer::new(url, &provider.remedies, &variables);
        let invalid = |text: String| explainer.unavailable(&text).to_string();
        let clients = (provider.connect)(url, &variables, limits.stall_timeout);
        let clients = clients.map_err(|error| match error {
            SetupError::Setting(text) => invalid(text),
            SetupError::Client(error) => explainer.unusable(&error).to_string(),
        })?;
        let prefix = Path::from_url_path(url.splitn(4, '/').nth(3).unwrap_or_default());
        let prefix = prefix.map_err(|error| invalid(error.to_string()))?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("storage")
            .enable_all()
            .build()
            .map_err(|error| invalid(etcd_base::threads::cannot_start(error).to_string()))?;
        Ok(Self {
            requests: Arc::new(Requests {
                clients,
                needs_checksums: AtomicBool::new(false),
                prefix,
                delete_batch_max: provider.delete_batch_max,
                limits,
                explainer,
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
        task.await.map_err(|error| self.lost(&error))?
    }

    fn lost(&self, error: &JoinError) -> StorageError {
        self.requests.explainer.unavailable(&error.to_string())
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
            requests.read(&name, &mut content, "memory").await?;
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
        task.await.map_err(|error| self.lost(&error))?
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
    fn path(&self, name: &str) -> Result<Path, StorageError> {
        let path = Path::parse(format!("{}/{name}", self.prefix));
        path.map_err(|error| self.explainer.unavailable(&error.to_string()))
    }

    fn retries(&self) -> Retries {
        Retries::new(self.limits.first_retry_delay, self.limits.retry_timeout)
    }

    /// Waits until the next attempt is due, or returns the error if there is to be none.
    async fn back_off(
        &self,
        action: &str,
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
        action: &str,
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
        const ACTION: &str = "list the archive";
        let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
        let options = PaginatedListOptions {
            delimiter: (*directory == self.prefix).then_some("/".into()),
            page_token: token.clone(),
            ..Default::default()
        };
        let client = &self.clients.usual;
        let request = || client.list_paginated(prefix.as_deref(), options.clone());
        let page = self.retried(ACTION, request).await;
        let page = page.map_err(|error| self.not_about_a_file(ACTION, &error))?;
        let next = page.page_token.filter(|token| !token.is_empty());
        if next.is_some() && next == *token {
            let text = format!("cannot {ACTION}: the store keeps sending the same page");
            return Err(self.explainer.unavailable(&text));
        }
        *token = next;
        Ok(page.result)
    }

    fn not_about_a_file(&self, action: &str, error: &Error) -> StorageError {
        StorageError::Unavailable(self.explainer.failed(action, error).to_string())
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        let (path, action) = (self.path(name)?, format!("find {name}"));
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
        size.map_err(|error| self.explainer.failed(&action, &error))
    }

    /// Writes a file's content to `sink`, which messages call `to`.
    async fn read(
        &self,
        name: &str,
        sink: &mut (impl AsyncWrite + Unpin),
        to: &str,
    ) -> Result<(), StorageError> {
        let (path, action) = (self.path(name)?, format!("read {name}"));
        let failed = |why: &str| {
            self.explainer
                .unavailable(&format!("cannot {action}: {why}"))
        };
        let unwritable = |error| failed(&format!("{to}: {error}"));
        let (mut retries, mut received, mut version) = (self.retries(), 0, None);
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
                        return Err(failed("it was replaced during the download; try again"));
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
                            None => return Err(failed(&format!("got {received} of {size} bytes"))),
                        }
                    }
                }
            };
            let waited = self.back_off(&action, &mut retries, error).await;
            waited.map_err(|error| self.explainer.failed(&action, &error))?;
        }
    }

    async fn download(&self, name: &str, copy: &LocalPath) -> Result<(), StorageError> {
        let to = copy.to_string_lossy();
        let failed = |error| self.explainer.unavailable(&format!("{to}: {error}"));
        if let Some(parent) = copy.parent() {
            tokio::fs::create_dir_all(parent).await.map_err(failed)?;
        }
        let mut options = tokio::fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(copy).await.map_err(failed)?;
        let read = self.read(name, &mut file, &to).await;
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
        let (path, action) = (self.path(name)?, format!("write {name}"));
        let size = content.len() as u64;
        loop {
            let client = self.writer();
            let request = || client.put(&path, content.clone().into());
            match self.retried(&action, request).await {
                Ok(_) => return Ok(()),
                Err(error) if self.switches_to_checksums(client, &error) => {}
                Err(error) if self.is_already_written(name, size, &error).await => return Ok(()),
                Err(error) => return Err(self.not_about_a_file(&action, &error)),
            }
        }
    }

    /// Whether a write was refused only because it would replace its own file, which an earlier
    /// attempt or another archiver has written. An immutable bucket refuses that, and so does
    /// Google without the permission to delete.
    async fn is_already_written(&self, name: &str, size: u64, error: &Error) -> bool {
        let is_refusal = |it: &ErrorResponse| it.is_immutable() || it.code == "AccessDenied";
        failure::response(error).is_some_and(is_refusal) && self.size(name).await == Ok(size)
    }

    async fn upload(
        &self,
        name: &str,
        from: &LocalPath,
        stop: &CancellationToken,
    ) -> Result<(), StorageError> {
        let (path, action) = (self.path(name)?, format!("write {name}"));
        let failed = |error, remark: &str| {
            let reason = match error {
                UploadError::Request(error) => self.explainer.reason(&error),
                UploadError::Source(error) => format!("{}: {error}", from.display()),
                UploadError::Stopped => "the upload was stopped".to_owned(),
            };
            let text = format!("cannot {action}: {reason}{remark}");
            self.explainer.unavailable(&text)
        };
        let unreadable = |error| failed(UploadError::Source(error), "");
        let file = tokio::fs::File::open(from).await.map_err(unreadable)?;
        let size = file.metadata().await.map_err(unreadable)?.len();
        let file = Arc::new(file.into_std().await);
        if size <= self.limits.part_bytes {
            let content = read_at(file, 0, size).await.map_err(unreadable)?;
            let written = stop.run_until_cancelled(self.put(name, content)).await;
            return written.unwrap_or_else(|| Err(failed(UploadError::Stopped, "")));
        }
        loop {
            let client = self.writer();
            let id = match self.begin(client, &path, &action, stop).await {
                Ok(id) => id,
                Err(error) => return Err(failed(error, "")),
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
                (error, Ok(())) => return Err(failed(error, "")),
                (error, Err(why)) => {
                    let remark =
                        format!("; its parts remain because it could not be aborted: {why}");
                    return Err(failed(error, &remark));
                }
            }
        }
    }

    /// Starts a multipart upload and returns its ID.
    async fn begin(
        &self,
        client: &Arc<dyn StoreApi>,
        path: &Path,
        action: &str,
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
        action: &str,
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
        match self.retried(&format!("write {name}"), request).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(error) if is_unknown_upload(&error) && self.size(name).await == Ok(size) => Ok(()),
            completed => completed.map(drop),
        }
    }

    async fn abort(
        &self,
        client: &Arc<dyn StoreApi>,
        name: &str,
        path: &Path,
        id: &String,
    ) -> Result<(), String> {
        let action = format!("abort the upload of {name}");
        let aborted = self.retried(&action, || client.abort_multipart(path, id));
        match timeout(self.limits.abort_timeout, aborted).await {
            Ok(Err(error)) if !is_unknown_upload(&error) => Err(self.explainer.reason(&error)),
            Ok(_) => Ok(()),
            Err(_) => Err("timeout".to_owned()),
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        /// Requests that may fail in a row. Snapshots wait meanwhile.
        const REFUSALS_MAX: usize = 100;
        let (mut first, mut refusals) = (Ok(()), 0);
        for batch in names.chunks(self.delete_batch_max) {
            let action = match batch {
                [name] => format!("delete {name}"),
                _ => format!("delete {} files starting at {}", batch.len(), batch[0]),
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
                first = first.and(Err(self.explainer.failed(&action, &error)));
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
