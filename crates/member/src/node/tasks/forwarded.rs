//! Admission at the leader for very expensive writes that other members have forwarded.
//!
//! Each member lets one such write into the log at a time. Without this, every request would wait
//! for one per member. A write that is bound to a term stays bound to it (ADR 40). Later writes of
//! the same member and keys are held until it is applied (ADR 42).

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::node::messages::{RaftInput, Waiter};
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::writes::admission::{Admission, SLOW_WORK_MIN};
use crate::node::writes::proposals::Proposals;
use crate::node::writes::request_id::is_from;
use etcd_accounting::{Meter, OrderedWrite, Tenant, WriteOrders};
use etcd_base::pb::raftpb::{Entry, Message, MessageType};
use etcd_base::types::MemberId;
use etcd_core::admission::KeySet;
use etcd_core::machine::Request;
use etcd_core::raft::Proposal;

/// Beyond this, forwarded writes enter the log at once. Only members of upstream etcd forward so
/// many.
const WAITING_BYTES_MAX: usize = 32 << 20;
const WRITE_OVERHEAD_BYTES: usize = 4096;
/// The first byte of an entry with a deletion or a transaction.
const RANGED_TAGS: [u8; 2] = [5 << 3 | 2, 6 << 3 | 2];

pub(crate) struct Write {
    /// A proposal with this write alone.
    message: Message,
    /// The request's ID and work, if it is very expensive. Otherwise it only follows such a write.
    slow: Option<(u64, u64)>,
    ordered: OrderedWrite,
    _memory: OwnedSemaphorePermit,
}

pub(crate) struct Diversion {
    own: MemberId,
    /// Bounded by `memory`.
    writes: mpsc::UnboundedSender<Write>,
    memory: Arc<Semaphore>,
    orders: Arc<WriteOrders>,
}

pub(crate) fn diversion(own: MemberId) -> (Diversion, mpsc::UnboundedReceiver<Write>) {
    let (writes, receiver) = mpsc::unbounded_channel();
    (
        Diversion {
            own,
            writes,
            memory: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            orders: Arc::default(),
        },
        receiver,
    )
}

impl Diversion {
    /// Takes the very expensive writes, and those that must follow one, out of a proposal. Pass
    /// them to [`Diversion::start`] after the rest of the message has been passed on.
    pub(crate) fn divert(&self, message: &mut Message, published: &ApplyStatus) -> Vec<Write> {
        let mut writes = Vec::new();
        if message.msg_type == MessageType::MsgPropose as i32 {
            let mut entries = std::mem::take(&mut message.entries);
            entries.retain(|entry| {
                self.write(message, entry, published)
                    .map(|write| writes.push(write))
                    .is_none()
            });
            message.entries = entries;
        }
        writes
    }

    pub(crate) fn start(&self, writes: Vec<Write>) {
        for write in writes {
            // Fails only when the member stops.
            let _ = self.writes.send(write);
        }
    }

    fn write(&self, header: &Message, entry: &Entry, published: &ApplyStatus) -> Option<Write> {
        let is_ranged = entry
            .data
            .first()
            .is_some_and(|tag| RANGED_TAGS.contains(tag));
        if !is_ranged && self.orders.is_empty() {
            return None;
        }
        // This member's own write may come back from an earlier leader. It was admitted already,
        // and has a waiter.
        let request = Request::of_entry(entry).filter(|it| !is_from(self.own, it.header.id))?;
        let work = published.load().work(&request.command);
        let is_slow = is_ranged && work > SLOW_WORK_MIN;
        if !is_slow && self.orders.is_empty() {
            return None;
        }
        let ordered = self
            .orders
            .enter(Tenant::Member(header.from), KeySet::of(&request.command));
        if !is_slow && !ordered.is_blocked() {
            return None;
        }
        let bytes = u32::try_from(entry.data.len() + WRITE_OVERHEAD_BYTES).ok()?;
        Some(Write {
            _memory: self.memory.clone().try_acquire_many_owned(bytes).ok()?,
            message: Message {
                entries: vec![entry.clone()],
                ..header.clone()
            },
            slow: is_slow.then_some((request.header.id, work)),
            ordered,
        })
    }
}

/// Proposes diverted writes in turn with this member's own. Runs until the member stops.
pub(crate) async fn run(
    proposals: Arc<Proposals>,
    admission: Arc<Admission>,
    request_timeout: Duration,
    mut writes: mpsc::UnboundedReceiver<Write>,
) {
    let writes = futures_util::stream::poll_fn(|cx| writes.poll_recv(cx));
    writes
        .for_each_concurrent(None, |write| {
            propose(&proposals, &admission, request_timeout, write)
        })
        .await;
}

/// The member that forwarded the write finds it in the log by its ID. If it is dropped here, that
/// member repeats it in the next term, or its caller times out.
async fn propose(
    proposals: &Proposals,
    admission: &Arc<Admission>,
    request_timeout: Duration,
    write: Write,
) {
    let mut message = write.message;
    let deadline = Instant::now() + request_timeout;
    if timeout_at(deadline, write.ordered.unblocked())
        .await
        .is_err()
    {
        return;
    }
    let Some((id, work)) = write.slow else {
        let _ = proposals.send(RaftInput::Message(Box::new(message)));
        return;
    };
    let meter = Meter::default();
    let left = deadline.saturating_duration_since(Instant::now());
    let turn = admission.acquire(&meter, Tenant::Member(message.from), work, left);
    let (Some(mut permit), Some(entry)) = (turn.await, message.entries.pop()) else {
        return;
    };
    permit.ordered = Some(Box::new(write.ordered));
    let waiter = Box::new(Waiter {
        responder: oneshot::channel().0,
        stages: None,
        permit: Some(permit),
        is_forwarded: true,
    });
    let _ = proposals.send(RaftInput::Propose(Proposal {
        id,
        data: entry.data,
        waiter,
        only_in_term: (message.term != 0).then_some(message.term),
    }));
}
