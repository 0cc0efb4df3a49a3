//! A client's stream of shared watches: forwards its requests and writes its responses.
//!
//! All work happens while the response is polled, so the stream needs no task, and the requests of a client that does not
//! read wait as well.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::Body;
use tonic::Status;

use super::super::namespace::{HasKeys, Namespace};
use super::batch::Unwritten;
use super::hub::Hub;
use super::outbox::{Delivery, Inbox, WAITING_BYTES_MAX, queue};
use etcd_accounting::FanOut;
use etcd_base::pb::etcdserverpb::WatchRequest;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_http::grpc::{MessageSource, Messages, Outgoing};

pub struct Watching<B> {
    hub: Arc<Hub>,
    id: u64,
    namespace: Namespace,
    requests: Messages<B>,
    /// Whether the client has sent its last request. Its watchers continue.
    requests_over: bool,
    /// Further requests wait for the response to a create request, which keeps their order.
    is_creating: bool,
    inbox: Inbox,
    unwritten: Unwritten,
    turn: Arc<Turn>,
}

/// Wakes the stream's task in its turn.
struct Turn(AtomicWaker, Arc<FanOut>);

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.1.wake_in_turn(self.0.take());
    }
}

impl<B> Watching<B> {
    pub fn new(hub: Arc<Hub>, namespace: Namespace, requests: Messages<B>) -> Self {
        let (outbox, inbox) = queue(WAITING_BYTES_MAX);
        let id = hub.sharing.lock().open(outbox);
        Self {
            turn: Arc::new(Turn(AtomicWaker::new(), hub.fan_out.clone())),
            hub,
            id,
            namespace,
            requests,
            requests_over: false,
            is_creating: false,
            inbox,
            unwritten: Unwritten::default(),
        }
    }

    fn request(&mut self, mut request: WatchRequest) {
        request.translate(&self.namespace);
        let mut sharing = self.hub.sharing.lock();
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                self.is_creating = true;
                sharing.create(self.id, &create);
                self.hub.is_needed.notify_one();
            }
            Some(RequestUnion::CancelRequest(cancel)) => sharing.cancel((self.id, cancel.watch_id)),
            Some(RequestUnion::ProgressRequest(_)) => sharing.request_progress(self.id),
            None => {}
        }
    }
}

impl<B> Drop for Watching<B> {
    fn drop(&mut self) {
        self.hub.sharing.lock().close(self.id);
    }
}

impl<B: Body<Data = Bytes> + Unpin + Send> MessageSource for Watching<B> {
    fn poll_messages(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut Outgoing,
    ) -> Poll<Result<(), Status>> {
        let this = self.get_mut();
        this.turn.0.register(cx.waker());
        let in_turn = Waker::from(this.turn.clone());
        while !out.is_full() {
            if this.unwritten.write_some(out) {
                continue;
            }
            while !this.requests_over && !this.is_creating {
                match this.requests.poll_next::<WatchRequest>(cx) {
                    Poll::Ready(Some(request)) => this.request(request?),
                    Poll::Ready(None) => this.requests_over = true,
                    Poll::Pending => break,
                }
            }
            let waker = if this.is_creating {
                cx.waker()
            } else {
                &in_turn
            };
            match ready!(this.inbox.poll_next(&mut Context::from_waker(waker))) {
                Some(Delivery::Events(batch, filter)) => batch.write(&filter, &mut this.unwritten),
                Some(Delivery::Response(response)) => {
                    this.is_creating &= !response.created;
                    out.message(&*response);
                }
                Some(Delivery::Resume) => this.hub.sharing.lock().resume(this.id),
                Some(Delivery::End(status)) => return Poll::Ready(Err(status)),
                None => return Poll::Ready(Err(Status::unavailable("grpc-proxy: stopped"))),
            }
        }
        Poll::Pending
    }
}
