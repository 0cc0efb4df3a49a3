//! The RangeStream call: a range in messages that start small and grow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::Stream;
use parking_lot::Mutex;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::audit::Audited;
use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use etcd_core::mvcc::{MvccError, Operations, RangeStream, check_range_stream};
use etcd_http::grpc::Context;
use etcd_member::node::{LongRead, Meter, Reservation, UNCOUNTED_BYTES_MAX};
use etcd_platform::metrics;

/// Number of keys in the first message of a stream.
const FIRST_CHUNK_KEYS: usize = 10;
/// A message has fewer keys than etcd's if it would exceed this size and twice that of a request,
/// as when large values follow small ones.
const CHUNK_BYTES_MAX: u64 = 8 << 20;
/// A view keeps its version of the index in memory, so every stream gets a new one at this
/// interval. A compaction past its revision then ends it, as in etcd.
const VIEW_AGE_MAX: Duration = Duration::from_secs(5);

impl Services {
    pub(super) async fn range_stream(
        self: &Arc<Self>,
        context: &Context,
        request: RangeRequest,
    ) -> Result<impl Stream<Item = Result<RangeStreamResponse, Status>> + Send + use<>, Status>
    {
        self.check_stream(context, self.node.is_read_replica())?;
        check_range_stream(&request).map_err(status::of)?;
        if !request.serializable {
            self.node.read_index().await?;
        }
        let caller = self.caller(context).await?;
        let began = Instant::now();
        let aim = self.limits.request_bytes_max as u64;
        let bytes_max = match request.limit {
            ..0 => self.node.clients().memory_budget_bytes(),
            _ => aim.saturating_mul(2).max(CHUNK_BYTES_MAX),
        };
        let mut memory = None;
        let result = loop {
            // The first message is built here, where the range can still be restarted with a newer
            // view.
            let result = self.read_latest(&request, &caller, |view| {
                let mut range = view.range_stream(&request)?;
                // A negative limit asks for one message, which needs its memory and a thread first.
                let first = if request.limit < 0 {
                    None
                } else {
                    range.next(FIRST_CHUNK_KEYS, bytes_max)?
                };
                Ok((first, range))
            });
            let bytes = match &result {
                Ok((Some(first), _)) if memory.is_none() => first.encoded_len(),
                _ => 0,
            };
            if bytes <= UNCOUNTED_BYTES_MAX {
                break result;
            }
            memory = context.meter.try_reserve_stream(bytes);
            if memory.is_some() {
                break result;
            }
            drop(result);
            memory = Some(context.meter.reserve_stream(bytes as u64).await?);
        };
        self.count_reads(&Operations::RANGE);
        metrics::global().observe_range(result.is_ok(), began.elapsed().as_secs_f64());
        let (first, rest) = result?;
        request.describe(&context.meter);
        let rest = Arc::new(Mutex::new(Some(rest).filter(|rest| !rest.is_done())));
        let renewal = renew_views(self.clone(), rest.clone());
        let chunks = Chunks {
            _renewal: AbortOnDropHandle::new(tokio::spawn(renewal)),
            services: self.clone(),
            meter: context.meter.clone(),
            read: self.node.begin_range(&context.meter),
            memory: memory.unwrap_or_default(),
            last_bytes: 0,
            whole_bytes: (request.limit < 0).then(|| {
                self.node
                    .view()
                    .mvcc
                    .range_memory(&request, true)
                    .min(bytes_max)
            }),
            bytes_max,
            rest,
            keys: FIRST_CHUNK_KEYS,
            first,
        };
        Ok(futures_util::stream::unfold(Some(chunks), Chunks::next))
    }
}

async fn renew_views(services: Arc<Services>, rest: Arc<Mutex<Option<RangeStream>>>) {
    loop {
        tokio::time::sleep(VIEW_AGE_MAX).await;
        if let Some(rest) = rest.lock().as_mut() {
            rest.move_to(&services.node.view().mvcc);
        }
    }
}

/// A range being streamed.
struct Chunks {
    services: Arc<Services>,
    meter: Meter,
    read: LongRead,
    /// For the messages that are being sent.
    memory: Reservation,
    /// The size of the latest message.
    last_bytes: usize,
    /// The expected size of the range, if it is sent as one message.
    whole_bytes: Option<u64>,
    bytes_max: u64,
    /// The rest of the range; `None` at its end, and while a message is being read.
    rest: Arc<Mutex<Option<RangeStream>>>,
    _renewal: AbortOnDropHandle<()>,
    keys: usize,
    first: Option<RangeResponse>,
}

impl Chunks {
    async fn next(
        chunks: Option<Self>,
    ) -> Option<(Result<RangeStreamResponse, Status>, Option<Self>)> {
        let mut chunks = chunks?;
        let chunk = match chunks.first.take() {
            Some(first) => Ok(Some(first)),
            None => chunks.read().await,
        };
        match chunk {
            Ok(None) => None,
            Ok(Some(mut response)) => {
                chunks.keys = response.kvs.len();
                chunks.adapt(response.encoded_len());
                if let Some(header) = response.header {
                    response.header = chunks.services.header_at(header.revision);
                }
                Some((
                    Ok(RangeStreamResponse {
                        range_response: Some(response),
                    }),
                    Some(chunks),
                ))
            }
            Err(status) => Some((Err(status), None)),
        }
    }

    async fn read(&mut self) -> Result<Option<RangeResponse>, Status> {
        if self.rest.lock().is_none() {
            return Ok(None);
        }
        // No call waits for memory while it holds some.
        self.memory = Reservation::default();
        let aim = self.services.limits.request_bytes_max as u64;
        let mut memory = match self.whole_bytes {
            // Its pairs, and their copy in the message.
            Some(bytes) => self.meter.reserve_read(bytes.saturating_mul(2), 0).await?,
            // One message is being sent while the next is built.
            None => self.meter.reserve_stream(aim.saturating_mul(2)).await?,
        };
        let bytes_max = self.bytes_max;
        let (keys, last_bytes, shared) = (self.keys, self.last_bytes, self.rest.clone());
        let step = self.read.step(move |_| {
            let mut rest = shared.lock().take();
            let chunk = rest
                .as_mut()
                .map_or(Ok(None), |rest| rest.next(keys, bytes_max));
            *shared.lock() = rest.filter(|rest| !rest.is_done());
            // Here, because a stream that its client does not read never takes the result.
            if let Ok(Some(chunk)) = &chunk {
                memory.shrink_to(2 * last_bytes.max(chunk.encoded_len()) as u64);
            }
            (chunk, memory)
        });
        let (chunk, memory) = step.await?;
        self.memory = memory;
        chunk.map_err(|error| match error {
            MvccError::Stale => status::of(MvccError::Compacted),
            MvccError::TooLarge => status::read_too_large(bytes_max),
            error => status::of(error),
        })
    }

    fn adapt(&mut self, bytes: usize) {
        self.last_bytes = bytes;
        let aim = self.services.limits.request_bytes_max;
        if bytes < aim / 2 {
            self.keys *= 2;
        } else if bytes > aim * 2 {
            self.keys = (self.keys / 2).max(1);
        }
    }
}
