//! Watches that share one stream, which is reopened when it breaks.
//!
//! One task owns the stream and its watchers. For each watcher it keeps the revision from which
//! events are still due, and a new stream registers the watcher from there, so events are neither
//! lost nor repeated. Watchers are registered one at a time because the server's `created`
//! responses do not identify the request.
//!
//! The task reads ahead of a slow consumer. Once a watcher's [`read_ahead`] channel is full, it
//! stops the stream and, through HTTP/2 flow control, the server. A consumer that blocks its thread
//! needs a runtime with a worker thread.

use super::call::{Method, Repeat, is_final};
use super::error::{Error, text};
use super::{Client, read_ahead};
use backon::{BackoffBuilder, ExponentialBuilder};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::{Event, EventFields, KeyValueFields};
use pb::WatchResponse;
use pb::watch_request::RequestUnion;
use prost::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tonic::{Code, Status, Streaming};

/// The memory of an event besides its keys and values, at most.
const DECODED_EVENT_BYTES: usize = size_of::<(Event, EventFields, [KeyValueFields; 2])>();

/// Requests buffered for the stream.
const REQUESTS_MAX: usize = 64;

/// The delays before a broken stream is reopened.
const REOPEN_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(1))
    .with_factor(1.25)
    .with_max_delay(Duration::from_millis(100))
    .without_max_times();

/// The watch id of responses to all watchers.
const EVERY_WATCHER: i64 = -1;

const PROGRESS: RequestUnion = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});

const WATCH: Method = Method {
    path: "/etcdserverpb.Watch/Watch",
    repeat: Repeat::Unsent,
};

impl Error {
    /// The error that ended a watch, if this is its last response.
    pub fn of_watch(response: &WatchResponse) -> Option<Self> {
        let reason = match response.cancel_reason.as_str() {
            _ if response.compact_revision != 0 => text::COMPACTED,
            _ if !response.canceled => return None,
            "" => text::FUTURE_REVISION,
            reason => reason,
        };
        Some(Self::from_reason(reason))
    }
}

/// A stream shared by watchers.
#[derive(Clone)]
pub struct WatchStream {
    commands: mpsc::Sender<Command>,
    dropped: Arc<Notify>,
}

/// The events of one watch. Dropping it ends the watch.
pub struct Watcher {
    responses: read_ahead::Receiver<WatchResponse>,
    /// Keeps the task alive.
    stream: WatchStream,
}

enum Command {
    Watch(pb::WatchCreateRequest, read_ahead::Sender<WatchResponse>),
    Progress,
}

impl Client {
    /// Opens a stream for watches. `require_leader`: its watches end when the server loses its
    /// leader. Later watches reopen it.
    pub fn watch_stream(&self, require_leader: bool) -> WatchStream {
        let (commands, receiver) = mpsc::channel(REQUESTS_MAX);
        let dropped = Arc::new(Notify::new());
        let task = Task {
            client: self.clone(),
            require_leader,
            commands: receiver,
            watchers: Vec::new(),
            dropped: dropped.clone(),
            requests: VecDeque::new(),
        };
        tokio::spawn(task.run());
        WatchStream { commands, dropped }
    }

    /// Starts a watch on a stream of its own.
    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Watcher {
        self.watch_stream(false).watch(request).await
    }
}

impl WatchStream {
    /// Starts a watch. A start revision of 0 means from now on.
    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Watcher {
        self.watch_within(request, read_ahead::READ_AHEAD_BYTES_MAX)
            .await
    }

    /// Like [`Self::watch`], but reads at most `bytes_max` ahead of its consumer.
    pub async fn watch_within(&self, request: pb::WatchCreateRequest, bytes_max: usize) -> Watcher {
        let (sender, responses) = read_ahead::bounded(bytes_max);
        let watcher = Watcher {
            responses,
            stream: self.clone(),
        };
        // If the task has ended, the sender is dropped here, which ends the watcher too.
        let _ = self.commands.send(Command::Watch(request, sender)).await;
        watcher
    }

    /// Requests a progress notification for all watchers, including those that are still being
    /// created.
    pub async fn request_progress(&self) {
        let _ = self.commands.send(Command::Progress).await;
    }
}

impl Watcher {
    /// The next response; `None`: the watch has ended.
    pub async fn next(&mut self) -> Option<WatchResponse> {
        self.responses.recv().await
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.responses.close();
        self.stream.dropped.notify_one();
    }
}

/// The task's state for one watch.
struct Registration {
    /// Its `start_revision` is the lowest revision the next event may have.
    request: pb::WatchCreateRequest,
    /// Its watch id on the current stream.
    id: Option<i64>,
    responses: read_ahead::Sender<WatchResponse>,
    /// The events of a response's first fragments.
    partial: Vec<Event>,
    /// Progress requests that wait for the response to its create request.
    delayed_progress: usize,
}

struct Task {
    client: Client,
    require_leader: bool,
    commands: mpsc::Receiver<Command>,
    watchers: Vec<Registration>,
    dropped: Arc<Notify>,
    /// Not sent yet. Waiting for room would keep the stream from being opened or read.
    requests: VecDeque<RequestUnion>,
}

/// Why a stream ended.
enum End {
    /// No watchers are left.
    Unused,
    Broken(Status),
}

impl Task {
    async fn run(mut self) {
        while let Some(command) = self.commands.recv().await {
            self.handle_command(command);
            self.serve_with_retries().await;
        }
    }

    /// Returns once all watches have ended.
    async fn serve_with_retries(&mut self) {
        for pause in REOPEN_BACKOFF.build() {
            match self.serve().await {
                End::Unused => return,
                End::Broken(status) if is_final(&status) && status.code() != Code::Cancelled => {
                    return self.end_all(&status).await;
                }
                End::Broken(_) => tokio::time::sleep(pause).await,
            }
        }
    }

    /// Opens a stream and serves all watchers on it until it ends.
    async fn serve(&mut self) -> End {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        for watcher in &mut self.watchers {
            (watcher.id, watcher.partial) = (None, Vec::new());
        }
        let unsent = std::mem::take(&mut self.requests);
        self.register_next();
        if unsent.contains(&PROGRESS) {
            self.request_progress();
        }
        let (client, dropped) = (self.client.clone(), self.dropped.clone());
        let opening = client.streams(WATCH, receiver, self.require_leader);
        tokio::pin!(opening);
        let mut stream: Option<Streaming<WatchResponse>> = None;
        loop {
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => return End::Unused,
                },
                () = dropped.notified() => self.remove_dropped(),
                // A broken stream is noticed when it is read.
                Ok(room) = requests.reserve(), if !self.requests.is_empty() => {
                    room.send(pb::WatchRequest { request_union: self.requests.pop_front() });
                }
                opened = &mut opening, if stream.is_none() => match opened {
                    Ok(opened) => stream = Some(opened),
                    Err(status) => return End::Broken(status),
                },
                message = next_message(&mut stream) => match message {
                    Ok(Some(response)) => self.handle(response).await,
                    Ok(None) => return End::Broken(Status::unavailable("the stream ended")),
                    Err(status) => return End::Broken(status),
                },
            }
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Watch(request, responses) => {
                let is_registering = self.pending().is_some();
                self.watchers.push(Registration {
                    request,
                    id: None,
                    responses,
                    partial: Vec::new(),
                    delayed_progress: 0,
                });
                if !is_registering {
                    self.register_next();
                }
            }
            Command::Progress => self.request_progress(),
        }
    }

    fn request_progress(&mut self) {
        match self.watchers.last_mut() {
            Some(last) if last.id.is_none() => last.delayed_progress += 1,
            // They would pile up during an outage.
            _ if self.requests.len() >= REQUESTS_MAX && self.requests.back() == Some(&PROGRESS) => {
            }
            _ => self.requests.push_back(PROGRESS),
        }
    }

    /// The watcher whose create request is in flight: the first without an ID. The next `created`
    /// response is for it, so it keeps its place until then, even if it is dropped.
    fn pending(&self) -> Option<usize> {
        self.watchers.iter().position(|it| it.id.is_none())
    }

    fn register_next(&mut self) {
        if let Some(next) = self.pending() {
            let request = self.watchers[next].request.clone();
            self.requests
                .push_back(RequestUnion::CreateRequest(request));
        }
    }

    /// Cancels the dropped watchers that have an ID. The others follow once they have one.
    fn remove_dropped(&mut self) {
        let dropped =
            (self.watchers).extract_if(.., |it| it.id.is_some() && it.responses.is_closed());
        let cancel = |watch_id| RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
        self.requests
            .extend(dropped.filter_map(|watcher| watcher.id).map(cancel));
    }

    async fn handle(&mut self, response: WatchResponse) {
        if response.created {
            self.created(response).await;
            self.remove_dropped();
            return self.register_next();
        }
        if response.watch_id == EVERY_WATCHER {
            for watcher in self.watchers.iter_mut().filter(|it| it.id.is_some()) {
                watcher.deliver(response.clone()).await;
            }
            return;
        }
        let found = (self.watchers.iter()).position(|it| it.id == Some(response.watch_id));
        let Some(index) = found else { return };
        let (canceled, compacted) = (response.canceled, response.compact_revision != 0);
        let has_reason = !response.cancel_reason.is_empty();
        if !canceled || compacted || has_reason {
            self.watchers[index].deliver(response).await;
        }
        if canceled {
            self.watchers.remove(index);
        }
    }

    /// Handles the response to the pending registration.
    async fn created(&mut self, response: WatchResponse) {
        let Some(index) = self.pending() else {
            return;
        };
        let delayed = std::mem::take(&mut self.watchers[index].delayed_progress);
        self.requests
            .extend(std::iter::repeat_n(PROGRESS, delayed.min(REQUESTS_MAX)));
        if response.watch_id == EVERY_WATCHER
            || (response.canceled && !response.cancel_reason.is_empty())
        {
            let rejected = self.watchers.remove(index);
            rejected
                .end(Error::from_reason(&response.cancel_reason))
                .await;
            return;
        }
        let watcher = &mut self.watchers[index];
        watcher.id = Some(response.watch_id);
        if watcher.request.start_revision == 0 {
            // If the stream breaks before the first event, events in the meantime must not be
            // skipped.
            let now = response.header.unwrap_or_default().revision;
            watcher.request.start_revision = now + 1;
        }
    }

    async fn end_all(&mut self, status: &Status) {
        let error = Error::from_status(status, false);
        self.requests.clear();
        for watcher in self.watchers.drain(..) {
            watcher.end(error.clone()).await;
        }
    }
}

impl Registration {
    /// Forwards a response once it is complete and advances the revision to resume from.
    async fn deliver(&mut self, mut response: WatchResponse) {
        self.partial.append(&mut response.events);
        if response.fragment {
            return;
        }
        response.events = std::mem::take(&mut self.partial);
        let revision = response.header.unwrap_or_default().revision;
        let last = response.events.last().and_then(|event| event.fields().kv);
        let seen = last.map_or(revision, |pair| pair.fields().mod_revision);
        if !response.canceled {
            self.request.start_revision = self.request.start_revision.max(seen + 1);
        }
        self.send(response).await;
    }

    async fn send(&self, response: WatchResponse) {
        let bytes = response.encoded_len() + response.events.capacity() * DECODED_EVENT_BYTES;
        // A dropped watcher is removed when the task is notified.
        self.responses.send(response, bytes).await;
    }

    async fn end(self, error: Error) {
        let last = WatchResponse {
            canceled: true,
            cancel_reason: error.to_string(),
            ..WatchResponse::default()
        };
        self.send(last).await;
    }
}

async fn next_message(
    stream: &mut Option<Streaming<WatchResponse>>,
) -> Result<Option<WatchResponse>, Status> {
    match stream {
        Some(stream) => stream.message().await,
        None => std::future::pending().await,
    }
}
