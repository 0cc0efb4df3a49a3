//! The KV service. Its messages are only decoded for a namespace, for ordering, and for the leasing
//! protocol.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::HeaderMap;
use http_body_util::Full;
use prost::Message;
use tonic::Status;

use super::encoded::{Encoded, decoded, framed};
use super::leasing::Leasing;
use super::namespace::{HasKeys, Namespace};
use super::ordering::HighWaterMark;
use super::upstream::Upstream;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeStreamResponse};

pub(super) struct Kv {
    pub(super) upstream: Arc<Upstream>,
    pub(super) namespace: Namespace,
    pub(super) leasing: Option<Leasing>,
    pub(super) ordering: Option<HighWaterMark>,
}

impl Kv {
    /// Makes a unary call. `Q` and `R` are request and response.
    pub(super) async fn call<Q, R>(
        &self,
        path: &'static str,
        headers: &HeaderMap,
        request: Encoded,
    ) -> Result<Encoded, Status>
    where
        Q: HasKeys + Message + Default,
        R: HasKeys + Message + Default,
    {
        let request = self.namespace.translated::<Q>(request.0)?;
        let send = || self.send(path, headers, &request);
        let response = match &self.ordering {
            Some(mark) => {
                mark.call(&self.upstream, (path, headers, &request), send)
                    .await?
            }
            None => send().await?,
        };
        self.namespace.translated::<R>(response).map(Encoded)
    }

    async fn send(
        &self,
        path: &'static str,
        headers: &HeaderMap,
        request: &Bytes,
    ) -> Result<Bytes, Status> {
        if let Some(leasing) = &self.leasing
            && let Some(response) = leasing.call(path, headers, request).await?
        {
            return Ok(response);
        }
        self.upstream.unary(path, headers, request).await
    }

    pub(super) fn range_stream(
        self: Arc<Self>,
        path: &'static str,
        headers: &HeaderMap,
        request: Encoded,
    ) -> Result<impl Stream<Item = Result<Encoded, Status>> + use<>, Status> {
        let mut request: RangeRequest = decoded(request.0)?;
        request.translate(&self.namespace);
        // A stale stream could not be repeated: its revision comes last.
        request.serializable &= self.ordering.is_none();
        let body = tonic::body::Body::new(Full::new(framed(&request.encode_to_vec())));
        let responses = self.upstream.stream(path, headers, body);
        Ok(responses.map(move |response| {
            let response = response?.0;
            if let Some(mark) = &self.ordering {
                let range = decoded::<RangeStreamResponse>(response.clone())?.range_response;
                mark.raise(
                    range
                        .and_then(|range| range.header)
                        .unwrap_or_default()
                        .revision,
                );
            }
            self.namespace
                .translated::<RangeStreamResponse>(response)
                .map(Encoded)
        }))
    }
}
