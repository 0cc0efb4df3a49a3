//! Sends messages by POST while there is no stream, and to members that are not known yet.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, StatusCode};
use prost::Message as _;

use super::handshake::{PeerError, RESPONSE_BYTES_MAX, is_from};
use super::queue::Receiver;
use super::remote::Remote;
use etcd_core::raft::eraftpb::Message;

/// Maximum number of queued messages, as in etcd.
pub(super) const WAITING_MAX: usize = 64;
/// Concurrent requests per member.
const POSTS_MAX: usize = 4;

pub(super) async fn run(remote: Arc<Remote>, mut messages: Receiver) {
    let messages = stream::poll_fn(|context| messages.poll_next(context));
    let post = |message| post(&remote, message);
    messages.for_each_concurrent(POSTS_MAX, post).await;
}

async fn post(remote: &Remote, message: Message) {
    let url = remote.url();
    let body = Bytes::from(message.encode_to_vec());
    let bytes = body.len() as u64;
    let request = request(remote, "/raft", "application/protobuf", body);
    let response = remote.local.posts.ask(&url, request, RESPONSE_BYTES_MAX);
    let cluster = remote.local.settings.cluster_id;
    let outcome = match response.await {
        Ok(response)
            if response.status() == StatusCode::NO_CONTENT && is_from(&response, cluster) =>
        {
            Ok(())
        }
        Ok(response) => Err(PeerError::of(&response, cluster)),
        Err(error) => Err(error.into()),
    };
    match outcome {
        Ok(()) => {
            remote.status.activate();
            remote.sent_bytes.add(bytes);
        }
        Err(failure) => {
            remote.status.deactivate("write", &"pipeline", &failure);
            remote.failed(&url, &failure);
            remote.lost();
        }
    }
}

pub(super) fn request<B>(
    remote: &Remote,
    path: &'static str,
    content_type: &'static str,
    body: B,
) -> Request<B> {
    let mut request = Request::new(body);
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.headers_mut() = remote.local.handshake();
    let content_type = HeaderValue::from_static(content_type);
    request.headers_mut().insert(CONTENT_TYPE, content_type);
    request
}
