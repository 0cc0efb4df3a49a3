//! A client's stream of shared watches: forwards its requests and writes its responses.
//!
//! All work happens while the response is polled, so the stream needs no task, and the requests of
//! a client that does not read wait as well.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Body;
use tonic::Status;

use super::super::namespace::{HasKeys, Namespace};
use super::batch::Writing;
use super::hub::Hub;
use super::outbox::{Delivery, Inbox, WAITING_BYTES_MAX, queue};
use etcd_base::pb::etcdserverpb::WatchRequest;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_http::grpc::{MessageSource, Messages, Outgoing};

pub(crate) struct Watching<B> {
    hub: Arc<Hub>,
    id: u64,
    namespace: Namespace,
    requests: Messages<B>,
    /// Whether the client has sent its last request. Its watchers continue.
    requests_over: bool,
    /// Further requests wait for the response to a create request, which keeps their order.
    is_creating: bool,
    inbox: Inbox,
    writing: Option<Writing>,
}

impl<B> Watching<B> {
    pub(crate) fn new(hub: Arc<Hub>, namespace: Namespace, requests: Messages<B>) -> Self {
        let (outbox, inbox) = queue(WAITING_BYTES_MAX);
        let id = hub.sharing.lock().open(outbox);
        Self {
            hub,
            id,
            namespace,
            requests,
            requests_over: false,
            is_creating: false,
            inbox,
            writing: None,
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
        while !out.is_full() {
            if this.writing.is_some() {
                this.writing.take_if(|it| !it.write_some(out));
                continue;
            }
            while !this.requests_over && !this.is_creating {
                match this.requests.poll_next::<WatchRequest>(cx) {
                    Poll::Ready(Some(request)) => this.request(request?),
                    Poll::Ready(None) => this.requests_over = true,
                    Poll::Pending => break,
                }
            }
            match ready!(this.inbox.poll_next(cx)) {
                Delivery::Events(batch, filter) => this.writing = Some(Writing::new(batch, filter)),
                Delivery::Response(response) => {
                    this.is_creating &= !response.created;
                    out.message(&*response);
                }
                Delivery::Resume => this.hub.sharing.lock().resume(this.id),
                Delivery::End(status) => return Poll::Ready(Err(status)),
            }
        }
        Poll::Pending
    }
}
