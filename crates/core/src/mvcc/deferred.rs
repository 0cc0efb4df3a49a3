//! The response to a write whose large ranges are read afterwards, from views that were frozen
//! while it ran.
//!
//! They cannot change what the write does, so the apply thread need not read them, and members
//! without a waiting caller never do.

use prost::Message;

use super::MvccError;
use super::read::StoredPair;
use super::response::{KVS, Plan, PlannedResponse, RESPONSE_RANGE, RESPONSES, ResponseSummary};
use super::view::View;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::{DeleteRangeResponse, RangeRequest, ResponseOp, TxnResponse};

/// Field numbers of `PutResponse.prev_kv`, `DeleteRangeResponse.prev_kvs`, and those of
/// `ResponseOp`.
const PREV_KV: u32 = 2;
const PREV_KVS: u32 = 3;
const RESPONSE_PUT: u32 = 2;
const RESPONSE_DELETE_RANGE: u32 = 3;
const RESPONSE_TXN: u32 = 4;

/// The pairs that the response to one operation lacks.
pub struct DeferredRead {
    /// The position among all ranges, puts and deletions that the write ran.
    pub(super) position: usize,
    pub(super) source: PairSource,
}

pub(super) enum PairSource {
    Range(Box<(View, RangeRequest)>),
    /// The pairs that a put or a deletion has replaced.
    Previous(Vec<StoredPair>),
    /// The write had too many states to keep this one, so it has no response.
    Lost,
}

/// A response without the pairs of its deferred reads.
#[derive(Debug)]
pub enum Outline {
    Txn(TxnResponse),
    DeleteRange(DeleteRangeResponse),
}

pub struct Deferred {
    revision: i64,
    /// Without its header, which the RPC layer adds.
    outline: Outline,
    reads: Vec<DeferredRead>,
}

impl Deferred {
    pub fn new(mut outline: Outline, reads: Vec<DeferredRead>) -> Self {
        let header = match &mut outline {
            Outline::Txn(txn) => txn.header.take(),
            Outline::DeleteRange(delete) => delete.header.take(),
        };
        Self {
            revision: header.unwrap_or_default().revision,
            outline,
            reads,
        }
    }

    fn ranges(&self) -> impl Iterator<Item = &(View, RangeRequest)> {
        self.reads.iter().filter_map(|read| match &read.source {
            PairSource::Range(range) => Some(&**range),
            PairSource::Previous(_) | PairSource::Lost => None,
        })
    }

    /// The oldest main revision that it reads.
    pub fn oldest(&self) -> i64 {
        let revisions = self.ranges().map(|(view, request)| match request.revision {
            at if at > 0 => at,
            _ => view.revision,
        });
        // A view from within the write has its revision, but also records that the write went on to
        // replace.
        revisions
            .min()
            .unwrap_or(self.revision)
            .min(self.revision - 1)
    }

    /// The main revision after the write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The key and range end of the first deferred range.
    pub fn first_range(&self) -> (&[u8], &[u8]) {
        let first = self.ranges().next();
        first.map_or((&[], &[]), |(_, request)| {
            (&request.key, &request.range_end)
        })
    }

    /// See [`View::range_work`].
    pub fn work(&self) -> u64 {
        self.ranges()
            .map(|(view, request)| view.range_work(request))
            .sum()
    }

    /// See [`View::range_memory`].
    pub fn memory(&self, is_buffered: bool) -> u64 {
        let memory = |read: &DeferredRead| match &read.source {
            PairSource::Range(range) => range.0.range_memory(&range.1, is_buffered),
            PairSource::Previous(pairs) => {
                let records = pairs.iter().filter(|_| is_buffered);
                size_of_val(&pairs[..]) as u64
                    + records.map(|it| u64::from(it.record_bytes)).sum::<u64>()
            }
            PairSource::Lost => 0,
        };
        self.reads.iter().map(memory).sum()
    }

    /// See [`View::range_allowance`].
    pub fn allowance(&self) -> u64 {
        let mut ranges = self.ranges();
        match (ranges.next(), ranges.next()) {
            (Some((view, request)), None) => view.range_allowance(request),
            _ => 0,
        }
    }

    /// Plans the whole response. Aborts like [`View::range_response`].
    pub fn respond(
        &self,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        let mut planner = Planner {
            reads: &self.reads,
            position: 0,
            revision: self.revision,
            memory_left: memory_max,
            wanted,
        };
        let (plan, succeeded, count) = match &self.outline {
            Outline::Txn(txn) => (planner.txn(txn)?, txn.succeeded, 0),
            Outline::DeleteRange(delete) => (planner.delete(delete)?, false, delete.deleted),
        };
        let about = ResponseSummary {
            revision: self.revision,
            succeeded,
            nested: match &self.outline {
                Outline::Txn(txn) => super::nested_outcomes(txn),
                Outline::DeleteRange(_) => Vec::new(),
            },
            count,
            ..ResponseSummary::default()
        };
        Ok(plan.finish(about))
    }
}

impl std::fmt::Debug for Deferred {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?} with {} deferred reads",
            self.outline,
            self.reads.len()
        )
    }
}

/// Views cannot be compared, so each is only equal to itself.
impl PartialEq for Deferred {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

/// Encodes an outline, with the pairs of each deferred read in its place.
struct Planner<'a> {
    reads: &'a [DeferredRead],
    position: usize,
    revision: i64,
    memory_left: u64,
    wanted: &'a dyn Fn() -> bool,
}

impl Planner<'_> {
    fn txn(&mut self, txn: &TxnResponse) -> Result<Plan, MvccError> {
        let mut plan = Plan::of(&TxnResponse {
            header: txn.header,
            succeeded: txn.succeeded,
            responses: Vec::new(),
        });
        for op in &txn.responses {
            plan.nest(RESPONSES, self.op(op)?);
        }
        Ok(plan)
    }

    fn op(&mut self, op: &ResponseOp) -> Result<Plan, MvccError> {
        let (field, content) = match &op.response {
            Some(Response::ResponseTxn(nested)) => (RESPONSE_TXN, self.txn(nested)?),
            Some(Response::ResponseDeleteRange(delete)) => {
                (RESPONSE_DELETE_RANGE, self.delete(delete)?)
            }
            Some(Response::ResponseRange(range)) => (RESPONSE_RANGE, self.completed(range, KVS)?),
            Some(Response::ResponsePut(put)) => (RESPONSE_PUT, self.completed(put, PREV_KV)?),
            None => return Ok(Plan::of(op)),
        };
        let mut plan = Plan::default();
        plan.nest(field, content);
        Ok(plan)
    }

    fn delete(&mut self, delete: &DeleteRangeResponse) -> Result<Plan, MvccError> {
        self.completed(delete, PREV_KVS)
    }

    /// The next operation, followed by its pairs if they were deferred.
    fn completed(&mut self, response: &impl Message, field: u32) -> Result<Plan, MvccError> {
        let mut plan = Plan::of(response);
        if let Some((read, rest)) = self.reads.split_first()
            && read.position == self.position
        {
            self.reads = rest;
            match &read.source {
                PairSource::Range(range) => {
                    let reader = range.0.limited_reader(self.memory_left, self.wanted);
                    let memory = plan.add_range(&reader, &range.1, field)?;
                    self.memory_left = self.memory_left.saturating_sub(memory);
                }
                PairSource::Previous(pairs) => plan.add_pairs(pairs, field, self.revision),
                PairSource::Lost => return Err(MvccError::TooManyStates),
            }
        }
        self.position += 1;
        Ok(plan)
    }
}
