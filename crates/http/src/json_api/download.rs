//! Snapshot downloads for browsers.
//!
//! Only a form can start a download of any size, and it sends the token in the body: a link would
//! put it in the URL, which ends up in histories and logs.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Uri};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use tonic::Status;

use super::call_limits::CallPermit;
use super::calls::{Calls, GRPC};
use super::errors::reject;
use super::requests::CheckedBody;
use super::responses::failure;
use crate::grpc::{FRAME_HEAD_BYTES, GrpcBody};
use crate::listener::RemoteEnd;
use etcd_base::pb::etcdserverpb::SnapshotResponse;
use etcd_base::pb::schema;
use etcd_platform::net::response::HttpResponse;

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Maximum size of the form. Tokens are the longest part.
const FORM_BYTES_MAX: usize = 64 << 10;

/// Whether a request for a snapshot claims to be a form. Those of `curl -d` do, too, whatever they
/// contain.
pub(super) fn may_be_form<B>(method: &schema::Method, request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    method.path == SNAPSHOT
        && content_type.is_some_and(|kind| kind == "application/x-www-form-urlencoded")
}

pub(super) async fn read_form(body: CheckedBody) -> Result<Bytes, Status> {
    let form = Limited::new(body, FORM_BYTES_MAX).collect().await;
    form.map(|form| form.to_bytes())
        .map_err(|_| Status::invalid_argument("the form is incomplete or too long"))
}

/// The field `token`, which is empty without authentication. `None`: the body is not the form for a
/// download.
pub(super) fn token(form: &[u8]) -> Option<String> {
    if form.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let field = url::form_urlencoded::parse(form).find(|(name, _)| name == "token");
    field.map(|(_, token)| token.into_owned())
}

/// Begins the download. `common_name` is that of the certificate, if it identifies the user.
pub(super) async fn begin(
    calls: &Calls,
    remote: &RemoteEnd,
    common_name: Option<Arc<str>>,
    token: &str,
) -> HttpResponse {
    let empty = Full::new(Bytes::from_static(&[0; FRAME_HEAD_BYTES]));
    let mut request = Request::new(empty.boxed_unsync());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(SNAPSHOT);
    request.headers_mut().insert(CONTENT_TYPE, GRPC);
    if !token.is_empty()
        && let Ok(token) = HeaderValue::from_bytes(token.as_bytes())
    {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    let address = remote.address();
    let permit = calls.limits.take(address.map(|address| address.ip())).await;
    let response = (calls.call)(remote.connection.clone(), common_name, request).await;
    if let Some(status) = failure(response.headers()) {
        return reject(&status);
    }
    let mut result = HttpResponse::new(
        Download {
            messages: response.into_body(),
            received: BytesMut::new(),
            _permit: permit,
        }
        .boxed_unsync(),
    );
    for (name, value) in [
        (CONTENT_TYPE, "application/octet-stream"),
        (
            CONTENT_DISPOSITION,
            "attachment; filename=\"etcd-snapshot.db\"",
        ),
        (CACHE_CONTROL, "no-store"),
    ] {
        result
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    result
}

/// The content of the messages, one after the other.
struct Download {
    messages: GrpcBody,
    received: BytesMut,
    _permit: CallPermit,
}

impl Download {
    /// The next message, once it is complete.
    fn message(&mut self) -> Option<io::Result<SnapshotResponse>> {
        let [_, length @ ..] = *self.received.first_chunk::<FRAME_HEAD_BYTES>()?;
        let length = u32::from_be_bytes(length) as usize;
        if self.received.len() < FRAME_HEAD_BYTES + length {
            return None;
        }
        self.received.advance(FRAME_HEAD_BYTES);
        let message = self.received.split_to(length).freeze();
        Some(SnapshotResponse::decode(message).map_err(io::Error::other))
    }
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        loop {
            if let Some(message) = self.message() {
                return Poll::Ready(Some(message.map(|message| Frame::data(message.blob))));
            }
            match ready!(Pin::new(&mut self.messages).poll_frame(cx)) {
                None | Some(Err(_)) => return Poll::Ready(None),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.received.extend_from_slice(&data),
                    Err(frame) => {
                        // Closes the connection, so that the browser reports an incomplete file.
                        let failure = frame.trailers_ref().and_then(failure);
                        return Poll::Ready(failure.map(|status| Err(io::Error::other(status))));
                    }
                },
            }
        }
    }
}
