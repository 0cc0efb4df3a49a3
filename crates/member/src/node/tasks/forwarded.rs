//! Admission at the leader for very expensive writes that other members have forwarded.
//!
//! Each member lets one such write into the log at a time. Without this, everybody would wait for one per member. A write
//! that is bound to a term stays bound to it (ADR 40). Later writes of the same member and keys take the same way, so that they cannot
//! overtake it (ADR 42).

use std::sync::Arc;

use futures_util::StreamExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::node::admission::SLOW_WORK_MIN;
use crate::node::clients::{Meter, OrderedWrite, Tenant, WriteOrders};
use crate::node::handle::NodeHandle;
use crate::node::messages::{RaftInput, Waiter};
use crate::node::request_id::is_from;
use crate::node::threads::apply::status::ApplyStatus;
use etcd_base::pb::raftpb::{Entry, Message, MessageType};
use etcd_base::types::MemberId;
use etcd_core::admission::KeySet;
use etcd_core::machine::Request;
use etcd_core::raft::Proposal;

/// Beyond this, forwarded writes enter the log at once. Only members of upstream etcd forward so many.
const WAITING_BYTES_MAX: usize = 32 << 20;
const WRITE_OVERHEAD_BYTES: usize = 4096;
/// The first byte of an entry with a deletion or a transaction.
const RANGED_TAGS: [u8; 2] = [5 << 3 | 2, 6 << 3 | 2];

pub(crate) struct Write {
    from: u64,
    only_in_term: Option<u64>,
    entry: Entry,
    request: Request,
    work: u64,
    waiting: OrderedWrite,
    unapplied: OrderedWrite,
    _memory: OwnedSemaphorePermit,
}

pub(crate) struct Diversion {
    own: MemberId,
    /// Bounded by `memory`.
    writes: mpsc::UnboundedSender<Write>,
    memory: Arc<Semaphore>,
    /// The diverted writes until they are proposed.
    waiting: Arc<WriteOrders>,
    /// The same until they are applied. A message could still overtake a proposal on its way to the log.
    unapplied: Arc<WriteOrders>,
}

pub(crate) fn diversion(own: MemberId) -> (Diversion, mpsc::UnboundedReceiver<Write>) {
    let (writes, receiver) = mpsc::unbounded_channel();
    (
        Diversion {
            own,
            writes,
            memory: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            waiting: Arc::default(),
            unapplied: Arc::default(),
        },
        receiver,
    )
}

impl Diversion {
    /// Takes the very expensive writes, and those that must follow one, out of a proposal. Returns whether nothing is left of the message.
    pub(crate) fn divert(&self, message: &mut Message, published: &ApplyStatus) -> bool {
        if message.msg_type != MessageType::MsgPropose as i32 || message.entries.is_empty() {
            return false;
        }
        let (from, term) = (message.from, message.term);
        message.entries.retain(|entry| {
            self.write(from, term, entry, published)
                .is_none_or(|write| self.writes.send(write).is_err())
        });
        message.entries.is_empty()
    }

    fn write(&self, from: u64, term: u64, entry: &Entry, published: &ApplyStatus) -> Option<Write> {
        let is_ranged = entry
            .data
            .first()
            .is_some_and(|tag| RANGED_TAGS.contains(tag));
        if !is_ranged && self.unapplied.is_empty() {
            return None;
        }
        // This member's own write may come back from an earlier leader. It was admitted already, and has a waiter.
        let request = Request::of_entry(entry).filter(|it| !is_from(self.own, it.header.id))?;
        let work = published.load().work(&request.command);
        let is_slow = is_ranged && work > SLOW_WORK_MIN;
        if !is_slow && self.unapplied.is_empty() {
            return None;
        }
        let keys = KeySet::of(&request.command);
        let unapplied = self.unapplied.enter(Tenant::Member(from), keys.clone());
        if !is_slow && !unapplied.is_blocked() {
            return None;
        }
        let bytes = u32::try_from(entry.data.len() + WRITE_OVERHEAD_BYTES).ok()?;
        let _memory = self.memory.clone().try_acquire_many_owned(bytes).ok()?;
        Some(Write {
            from,
            only_in_term: (term != 0).then_some(term),
            entry: entry.clone(),
            request,
            work,
            waiting: self.waiting.enter(Tenant::Member(from), keys),
            unapplied,
            _memory,
        })
    }
}

/// Proposes diverted writes in turn with this member's own. Runs until the member stops.
pub(crate) async fn run(node: NodeHandle, mut writes: mpsc::UnboundedReceiver<Write>) {
    let writes = futures_util::stream::poll_fn(|cx| writes.poll_recv(cx));
    writes
        .for_each_concurrent(None, |write| propose(&node, write))
        .await;
}

/// The member that forwarded the write finds it in the log by its ID. If it is dropped here, that member repeats it in
/// the next term, or its caller times out.
async fn propose(node: &NodeHandle, write: Write) {
    let (shared, meter) = (&node.shared, Meter::default());
    let timeout = shared.settings.request_timeout();
    let turn = async {
        write.waiting.unblocked().await;
        shared
            .admission
            .acquire(&meter, Tenant::Member(write.from), write.work, timeout)
            .await
    };
    let Ok(Some(mut permit)) = tokio::time::timeout(timeout, turn).await else {
        return;
    };
    permit.unapplied = Some(Box::new(write.unapplied));
    let id = write.request.header.id;
    let waiter = Box::new(Waiter {
        request: Some(write.request),
        reply: oneshot::channel().0,
        stages: None,
        permit: Some(permit),
        is_forwarded: true,
    });
    let _ = node.send(RaftInput::Propose(Proposal {
        id,
        data: write.entry.data,
        waiter,
        only_in_term: write.only_in_term,
    }));
}
