//! Responses to reads. Short ones are built immediately, others on the threads for long reads,
//! incrementally as the client receives them.

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt};
use prost::Message;
use tonic::Status;

use super::audit::{Audited, Outcome};
use super::read_memory::{ReadMemory, Room};
use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use etcd_core::auth::{Access, Auth, AuthError, Caller};
use etcd_core::mvcc::{Deferred, MvccError, PlannedResponse, ResponseSummary, View};
use etcd_http::grpc::{Context, GrpcResponse, Outgoing, Pieces};
use etcd_member::node::{LongRead, Meter, Reservation, UNCOUNTED_BYTES_MAX};

/// Maximum number of keys examined on the threads that serve connections.
pub(super) const WORK_INLINE_MAX: u64 = 1000;
/// Maximum number of records read from the database there, unless it is cold.
const RECORDS_INLINE_MAX: usize = 50;
/// Responses up to this size are compressed on the threads that serve connections.
const COMPRESSED_INLINE_MAX: usize = 4 * 1024;

/// A read-only request.
pub(super) trait Read: Audited + Clone + Send + 'static {
    /// Number of keys it examines.
    fn work(&self, view: &View) -> u64;
    /// See [`View::range_memory`].
    fn memory(&self, view: &View, is_buffered: bool) -> u64;
    /// See [`View::range_allowance`].
    fn allowance(&self, view: &View) -> u64;
    /// The oldest main revision it reads.
    fn oldest(&self, view: &View) -> i64;
    fn plan(
        &self,
        view: &View,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError>;
    /// Checks the caller's permissions for everything it reads.
    fn check(&self, auth: &Auth, caller: &Caller) -> Result<(), AuthError>;
}

impl Read for RangeRequest {
    fn work(&self, view: &View) -> u64 {
        view.range_work(self)
    }

    fn memory(&self, view: &View, is_buffered: bool) -> u64 {
        view.range_memory(self, is_buffered)
    }

    fn oldest(&self, view: &View) -> i64 {
        match self.revision {
            at if at > 0 => at,
            _ => view.revision(),
        }
    }

    fn allowance(&self, view: &View) -> u64 {
        view.range_allowance(self)
    }

    fn plan(
        &self,
        view: &View,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        view.range_response(self, memory_max, wanted)
    }

    fn check(&self, auth: &Auth, caller: &Caller) -> Result<(), AuthError> {
        auth.check(caller, Access::Read, &self.key, &self.range_end)?;
        auth.check_revision(caller)
    }
}

impl Read for TxnRequest {
    fn work(&self, view: &View) -> u64 {
        view.txn_work(self)
    }

    fn oldest(&self, view: &View) -> i64 {
        ranges(self)
            .map(|range| range.oldest(view))
            .min()
            .unwrap_or(view.revision())
    }

    fn memory(&self, view: &View, is_buffered: bool) -> u64 {
        ranges(self)
            .map(|range| range.memory(view, is_buffered))
            .sum()
    }

    fn allowance(&self, view: &View) -> u64 {
        let mut ranges = ranges(self);
        match (ranges.next(), ranges.next()) {
            (Some(only), None) => only.allowance(view),
            _ => 0,
        }
    }

    fn plan(
        &self,
        view: &View,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        view.txn_response(self, memory_max, wanted)
    }

    fn check(&self, auth: &Auth, caller: &Caller) -> Result<(), AuthError> {
        // Reads involve no leases.
        auth.check_txn(caller, self, &|_| Ok(()))?;
        auth.check_revision(caller)
    }
}

/// The ranges of both branches.
fn ranges(txn: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    txn.success
        .iter()
        .chain(&txn.failure)
        .filter_map(|op| match &op.request {
            Some(Request::RequestRange(range)) => Some(range),
            _ => None,
        })
}

fn is_compressed(context: &Context) -> bool {
    context
        .headers
        .get("grpc-encoding")
        .is_some_and(|encoding| encoding == "gzip")
}

/// The response to a range, a read-only transaction, or a write with large ranges.
pub(super) struct ReadResponse {
    /// The response header, the first field of all these response types.
    header: Option<ResponseHeader>,
    /// Summary of the remaining fields.
    pub(super) about: ResponseSummary,
    rest: Rest,
}

/// Everything after the header.
enum Rest {
    Whole(Bytes),
    Pieces(Pieces),
    /// The whole message including its header.
    Compressed(Bytes),
}

/// The first part of a response.
fn first(header: Option<ResponseHeader>) -> RangeResponse {
    RangeResponse {
        header,
        ..RangeResponse::default()
    }
}

impl ReadResponse {
    pub(super) fn encoded_len(&self) -> usize {
        first(self.header).encoded_len() + self.about.bytes
    }

    /// The length of the store's response, whose header only has a revision.
    pub(super) fn stored_len(&self) -> usize {
        let header = ResponseHeader {
            revision: self.about.revision,
            ..ResponseHeader::default()
        };
        first(Some(header)).encoded_len() + self.about.bytes
    }
}

impl Outcome for ReadResponse {
    fn revision(&self) -> i64 {
        self.about.revision
    }
}

impl GrpcResponse for ReadResponse {
    fn write_to(self, out: &mut Outgoing) {
        let first = first(self.header);
        match self.rest {
            Rest::Whole(rest) => out.only(&first, rest),
            Rest::Pieces(rest) => out.pieces(&first, self.about.bytes, rest),
            Rest::Compressed(message) => {
                let length = first.encoded_len() + self.about.bytes;
                out.compressed_already(length, message);
            }
        }
    }
}

/// A response whose first part has been written.
struct StartedResponse {
    response: PlannedResponse,
    written: Vec<u8>,
    complete: bool,
    room: Room,
}

impl Services {
    /// Serves a read from the latest state.
    pub(super) async fn respond(
        self: &Arc<Self>,
        context: &Context,
        request: &impl Read,
    ) -> Result<ReadResponse, Status> {
        let caller = self.caller(context).await?;
        let mut memory = None;
        if request.work(&self.node.view().mvcc) <= WORK_INLINE_MAX
            && let Some(short) = self.begin(request, &caller, true, Room::INLINE, &|| true)?
        {
            let bytes_max = if is_compressed(context) {
                COMPRESSED_INLINE_MAX
            } else {
                self.sizes.inline_bytes_max
            };
            let bytes = short.response.about.bytes;
            if bytes <= bytes_max {
                memory = match bytes {
                    ..=UNCOUNTED_BYTES_MAX => Some(Reservation::default()),
                    _ => context.meter.try_reserve_response(bytes),
                };
            }
            if let Some(memory) = memory.take_if(|_| short.complete) {
                let rest = match bytes {
                    ..=UNCOUNTED_BYTES_MAX => short.written.into(),
                    _ => memory.attach_to(short.written),
                };
                return Ok(self.response(short.response.about, Rest::Whole(rest)));
            }
            if bytes > self.sizes.inline_bytes_max
                && !is_compressed(context)
                && let Some([before, record, after]) =
                    short.response.around_record(self.node.values())
                && let Some(memory) = context.meter.try_reserve_response(bytes)
            {
                let pieces = [before, memory.attach_to(record), after].map(Ok);
                let rest = Rest::Pieces(Box::pin(futures_util::stream::iter(pieces)));
                return Ok(self.response(short.response.about, rest));
            }
        }
        // Boxed, so that short reads do not use the memory needed by long ones.
        Box::pin(self.respond_long(context, request.clone(), caller, memory)).await
    }

    fn response(&self, about: ResponseSummary, rest: Rest) -> ReadResponse {
        ReadResponse {
            header: self.header_at(about.revision),
            about,
            rest,
        }
    }

    /// Plans a response and writes its first part. With `inline` it stops before anything that
    /// takes long. Returns `None` if it needs more room.
    fn begin(
        &self,
        request: &impl Read,
        caller: &Caller,
        inline: bool,
        room: Room,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<StartedResponse>, Status> {
        self.read_latest(request, caller, |view| {
            let Some(mut response) = room.fit(request.plan(view, room.plan_bytes, wanted))? else {
                return Ok(None);
            };
            let (values, bytes) = (self.node.values(), response.about.bytes);
            let mut written = Vec::new();
            let mut complete = false;
            if !inline || bytes <= self.sizes.inline_bytes_max {
                written.reserve_exact(bytes.min(self.sizes.whole_bytes_max));
                complete =
                    response.write(values, self.sizes.whole_bytes_max, inline, &mut written)?;
                if inline
                    && !complete
                    && response.pairs_left() <= RECORDS_INLINE_MAX
                    && !self.node.defers_cold_reads()
                {
                    complete =
                        response.write(values, self.sizes.whole_bytes_max, false, &mut written)?;
                }
            }
            Ok(Some(StartedResponse {
                response,
                written,
                complete,
                room,
            }))
        })
    }

    /// Reads from the latest state, starting over if a compaction interferes.
    pub(super) fn read_latest<R>(
        &self,
        request: &impl Read,
        caller: &Caller,
        read: impl Fn(&View) -> Result<R, MvccError>,
    ) -> Result<R, Status> {
        loop {
            let view = self.node.view();
            // Permissions and keys come from the same view.
            request.check(&view.auth, caller).map_err(status::of)?;
            match read(&view.mvcc) {
                Err(MvccError::Stale) => {}
                result => return result.map_err(status::of),
            }
        }
    }

    /// A response that is short, but not in memory, already has its `memory`, so that it does not
    /// queue behind large ones.
    async fn respond_long<R: Read>(
        self: &Arc<Self>,
        context: &Context,
        request: R,
        caller: Caller,
        memory: Option<Reservation>,
    ) -> Result<ReadResponse, Status> {
        request.describe(&context.meter);
        let mut read = self.node.begin_range(&context.meter);
        let is_buffered = is_compressed(context);
        let estimate = || {
            let view = &self.node.view().mvcc;
            (request.memory(view, is_buffered), request.allowance(view))
        };
        let mut attempts = ReadMemory::new(self, &context.meter, is_buffered, memory);
        loop {
            let (memory, room) = attempts.next(estimate).await?;
            let view = self.node.view();
            read.needs(request.oldest(&view.mvcc));
            let (services, work) = (self.clone(), request.work(&view.mvcc));
            drop(view);
            let (request, caller) = (request.clone(), caller.clone());
            let begun = read.step_of(work, move |wanted| {
                (
                    services.begin(&request, &caller, false, room, wanted),
                    memory,
                )
            });
            let (begun, memory) = begun.await?;
            if let Some(begun) = begun? {
                let explain = std::convert::identity;
                return self
                    .long_response(context, read, begun, memory, explain)
                    .await;
            }
        }
    }

    /// Responds to a write whose large ranges were not read while it was applied.
    pub(super) async fn respond_deferred(
        self: &Arc<Self>,
        context: &Context,
        deferred: Arc<Deferred>,
    ) -> Result<ReadResponse, Status> {
        let response = async {
            let (read, begun, memory) = self
                .begin_deferred(
                    &context.meter,
                    deferred,
                    is_compressed(context),
                    self.sizes.whole_bytes_max,
                )
                .await?;
            self.long_response(
                context,
                read,
                begun,
                memory,
                status::applied_without_response,
            )
            .await
        };
        response.await.map_err(status::applied_without_response)
    }

    /// Builds the whole response of an internal transaction that returns few key-value pairs.
    pub(super) async fn whole_txn(
        self: &Arc<Self>,
        meter: &Meter,
        deferred: Arc<Deferred>,
    ) -> Result<TxnResponse, Status> {
        let begun = self.begin_deferred(meter, deferred, true, usize::MAX).await;
        let (_, begun, _) = begun.map_err(status::applied_without_response)?;
        let response =
            TxnResponse::decode(&begun.written[..]).map_err(|_| status::unexpected_response())?;
        Ok(TxnResponse {
            header: self.header_at(begun.response.about.revision),
            ..response
        })
    }

    async fn begin_deferred(
        self: &Arc<Self>,
        meter: &Meter,
        deferred: Arc<Deferred>,
        is_buffered: bool,
        bytes_max: usize,
    ) -> Result<(LongRead, StartedResponse, Reservation), Status> {
        let (key, range_end) = deferred.first_range();
        meter.describe(key, range_end);
        let mut read = self.node.begin_range(meter);
        read.needs(deferred.oldest());
        // Only cold, or slow to plan. The response that `apply` would have built is not counted
        // either.
        let is_short = deferred.memory(true) <= self.sizes.inline_bytes_max as u64;
        let mut attempts = ReadMemory::new(
            self,
            meter,
            is_buffered,
            is_short.then(Reservation::default),
        );
        loop {
            let estimate = || (deferred.memory(is_buffered), deferred.allowance());
            let (memory, room) = attempts.next(estimate).await?;
            let (services, deferred) = (self.clone(), deferred.clone());
            let begun = read.step_of(deferred.work(), move |wanted| {
                let Some(mut response) = room.fit(deferred.respond(room.plan_bytes, wanted))?
                else {
                    return Ok(None);
                };
                let mut written = Vec::new();
                let complete =
                    response.write(services.node.values(), bytes_max, false, &mut written)?;
                let begun = StartedResponse {
                    response,
                    written,
                    complete,
                    room,
                };
                Ok(Some((begun, memory)))
            });
            if let Some((begun, memory)) = begun.await?.map_err(overtaken)? {
                return Ok((read, begun, memory));
            }
        }
    }

    /// Builds a streamed response. `explain` is applied to an error in the middle of the response.
    async fn long_response(
        self: &Arc<Self>,
        context: &Context,
        read: LongRead,
        begun: StartedResponse,
        mut memory: Reservation,
        explain: fn(Status) -> Status,
    ) -> Result<ReadResponse, Status> {
        let about = begun.response.about.clone();
        read.needs_up_to(about.revision);
        // An encoder takes far more memory than a short response, which the framing compresses
        // without a wait.
        // One that is too large to send is refused by the framing, and one that is too large to
        // hold is sent uncompressed, as gRPC allows for each message.
        let rest = if is_compressed(context)
            && begun.room.holds(&begun.response)
            && i32::try_from(about.bytes).is_ok()
            && !(begun.complete && about.bytes <= COMPRESSED_INLINE_MAX)
        {
            let message = self.compressed(read, begun).await?;
            memory.shrink_to(message.capacity() as u64);
            Rest::Compressed(memory.attach_to(message))
        } else if begun.complete {
            memory.shrink_to(begun.written.capacity() as u64);
            Rest::Whole(memory.attach_to(begun.written))
        } else {
            memory.shrink_to(begun.response.memory() + self.sizes.buffered_bytes_max());
            let pieces = self.pieces(read, begun).map(move |piece| {
                let _until_the_end = &memory;
                piece.map_err(explain)
            });
            Rest::Pieces(Box::pin(pieces))
        };
        Ok(self.response(about, rest))
    }

    /// The pieces of a response, starting with the one already written.
    fn pieces(
        self: &Arc<Self>,
        read: LongRead,
        begun: StartedResponse,
    ) -> impl Stream<Item = Result<Bytes, Status>> + Send + use<> {
        let services = self.clone();
        let StartedResponse {
            mut response,
            written,
            mut complete,
            ..
        } = begun;
        let rest = read.results(move || {
            if complete {
                return None;
            }
            let mut piece = Vec::with_capacity(services.sizes.piece_bytes);
            let written = response.write(
                services.node.values(),
                services.sizes.piece_bytes,
                false,
                &mut piece,
            );
            complete = *written.as_ref().unwrap_or(&true);
            Some(written.map(|_| Bytes::from(piece)).map_err(overtaken))
        });
        let first = futures_util::stream::iter([Ok(Bytes::from(written))]);
        first.chain(rest.map(|piece| piece?))
    }

    /// Compresses a response including its header, since the compressed length must be known first.
    async fn compressed(
        self: &Arc<Self>,
        read: LongRead,
        begun: StartedResponse,
    ) -> Result<Vec<u8>, Status> {
        let services = self.clone();
        let StartedResponse {
            mut response,
            written,
            mut complete,
            ..
        } = begun;
        let header = self.header_at(response.about.revision);
        let mut plain = first(header).encode_to_vec();
        plain.extend(written);
        let mut encoder = Some(GzEncoder::new(Vec::new(), flate2::Compression::default()));
        let pieces = read.results(move || {
            let mut open = encoder.take()?;
            // Writing to memory does not fail.
            let _ = open.write_all(&plain);
            plain.clear();
            if complete {
                return Some(Ok(open.finish().unwrap_or_default()));
            }
            match response.write(
                services.node.values(),
                services.sizes.piece_bytes,
                false,
                &mut plain,
            ) {
                Ok(written) => complete = written,
                Err(error) => return Some(Err(overtaken(error))),
            }
            let piece = std::mem::take(open.get_mut());
            encoder = Some(open);
            Some(Ok(piece))
        });
        let mut pieces = std::pin::pin!(pieces);
        let mut message = Vec::new();
        while let Some(piece) = pieces.next().await {
            message.extend(piece??);
        }
        Ok(message)
    }
}

/// The error for a response that cannot be completed, normally because the disk had no room for its
/// compacted records.
fn overtaken(error: MvccError) -> Status {
    tracing::warn!(%error, "a read was aborted before its client had received the whole response");
    match error {
        MvccError::Stale | MvccError::Compacted => status::read_too_slow(),
        error => status::of(error),
    }
}
