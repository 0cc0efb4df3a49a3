//! Sends the text of a response as an HTTP body.
//!
//! etcd sends a single message as one chunk, and clients such as Perl's Net::Etcd read no second
//! one. Here, such a message is translated ahead and sent with its length, without chunks. That
//! ends when the memory budget has no room: the call already holds memory, so it must not wait for
//! more.
//!
//! Unlike in etcd's gateway, a streaming response starts while the request body is still open, and
//! deep nesting in the request's unknown fields is no error.

use std::io;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::HeaderName;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;

use super::calls::GRPC;
use super::errors::{error_line, reject, reject_with};
use super::responses::Responses;
use etcd_platform::net::response::{Body, HttpResponse, JSON, chunked, ok};

/// The type of the response that was translated; etcd's gateway reports it.
const METADATA_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
/// A longer message is translated while it is sent.
const AHEAD_TEXT_BYTES_MAX: usize = 4 << 20;

pub(super) async fn respond(mut responses: Responses) -> HttpResponse {
    let mut response = match responses.next().await {
        None => return HttpResponse::new(chunked(Bytes::new())),
        Some(Err(status)) if responses.has_lines() => {
            return reject_with(&status, error_line(&status));
        }
        Some(Err(status)) => return reject(&status),
        Some(Ok(text)) if responses.is_complete() => ok(JSON, text),
        Some(Ok(text)) if responses.has_lines() => HttpResponse::new(body(vec![text], responses)),
        Some(Ok(text)) => {
            let pieces = match translate_ahead(text, &mut responses).await {
                Ok(pieces) => pieces,
                Err(status) => return reject(&status),
            };
            let length: usize = pieces.iter().map(Bytes::len).sum();
            let is_complete = responses.is_complete();
            let mut response = HttpResponse::new(body(pieces, responses));
            if is_complete {
                response.headers_mut().insert(CONTENT_LENGTH, length.into());
            }
            response
        }
    };
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response.headers_mut().insert(METADATA_CONTENT_TYPE, GRPC);
    response
}

/// The pieces from `first` on, each with its share of the memory budget.
async fn translate_ahead(first: Bytes, responses: &mut Responses) -> Result<Vec<Bytes>, Status> {
    let meter = responses.meter();
    let (mut pieces, mut bytes) = (Vec::new(), 0);
    let mut next = Some(first);
    while let Some(piece) = next {
        bytes += piece.len();
        let fits = bytes + responses.untranslated_bytes() <= AHEAD_TEXT_BYTES_MAX;
        let Some(memory) = fits
            .then(|| meter.try_reserve_response(piece.len()))
            .flatten()
        else {
            pieces.push(piece);
            break;
        };
        pieces.push(memory.attach_to(piece));
        tokio::task::yield_now().await;
        next = responses.next().await.transpose()?;
    }
    Ok(pieces)
}

/// Sends the pieces, and translates the rest as the client reads.
fn body(pieces: Vec<Bytes>, mut responses: Responses) -> Body {
    let meter = responses.meter();
    // Each piece that the transport takes shows that the client reads.
    let ahead = stream::iter(pieces).inspect(move |_| meter.await_client());
    let rest = stream::poll_fn(move |cx| {
        let next = ready!(responses.poll_next(cx));
        Poll::Ready(next.map(|next| match next {
            Err(status) if responses.has_lines() => Ok(error_line(&status).into()),
            // Closes the connection, because the text is incomplete.
            next => next.map_err(io::Error::other),
        }))
    });
    StreamBody::new(ahead.map(Ok).chain(rest).map_ok(Frame::data)).boxed_unsync()
}
