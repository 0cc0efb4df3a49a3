//! The transport between members: messages and snapshots.

use bytes::Bytes;
use etcd_base::types::{BoxError, MemberId};
use etcd_core::machine::Request;
use etcd_core::raft::eraftpb::{Message, MessageType, Snapshot};
use etcd_member::node::NodeError;
use etcd_member::node::simulation::snapshot_of;
use etcd_peer::Receiver as _;

use super::{Event, SnapshotBody, World};
use crate::member::{Completion, Member};
use crate::random::{MILLISECOND, SECOND};
use crate::swarm::Implementation;

impl World {
    pub(super) fn deliver(&mut self, mut message: Message, body: Option<SnapshotBody>) {
        let (from, to) = (message.from, message.to);
        if !self.is_admitted(from, to) {
            return self.refuse(from, to, body.map(|it| it.incarnation));
        }
        self.filter_incoming(&mut message);
        let kind = message.get_msg_type();
        let facts = [
            from,
            to,
            kind as u64,
            message.term,
            message.index,
            message.commit,
        ];
        self.note(
            "deliver",
            &facts,
            format_args!(
                "{from} -> {to} {kind:?} term {} index {} of term {} commit {} reject {}, {} entries",
                message.term,
                message.index,
                message.log_term,
                message.commit,
                message.reject,
                message.entries.len(),
            ),
        );
        if !self.swarm.has_witness {
            self.checks.failed_writes.hears(to, self.now);
        }
        let Some(SnapshotBody { bytes, incarnation }) = body else {
            return self.with(to, |up| up.pipeline.inbox().message(message));
        };
        let is_busy = self.receiving.contains_key(&to);
        let up = self.up(to).filter(|_| !is_busy);
        let received = up.map(|up| up.pipeline.receive_snapshot(message, bytes));
        match received.and_then(|it| self.unless_failed(to, "receives a snapshot", it)) {
            Some(response) => {
                self.receiving.insert(to, (from, incarnation));
                self.call(to, async { Completion::Received(response.await) });
            }
            None => self.report_snapshot((from, incarnation), to, false),
        }
    }

    /// `snapshot`: the incarnation that has sent one.
    pub(super) fn refuse(&mut self, from: u64, to: u64, snapshot: Option<u64>) {
        match snapshot {
            Some(incarnation) => self.report_snapshot((from, incarnation), to, false),
            None => self.with(from, |up| up.pipeline.inbox().unreachable(MemberId(to))),
        }
    }

    /// Whether a member is up, and neither frozen nor stopping.
    pub(super) fn is_running(&self, id: u64) -> bool {
        self.core(id).is_some() && self.members[&id].frozen_until <= self.now
    }

    /// Whether a member can reach another one.
    pub(super) fn reaches(&self, id: u64, other: u64) -> bool {
        self.is_running(other) && !self.net.is_cut_between(id, other) && self.is_admitted(id, other)
    }

    /// Responds to the sender of the snapshot that a member is receiving, if there is one.
    pub(super) fn end_receiving(&mut self, id: u64, is_delivered: bool) {
        if let Some(sender) = self.receiving.remove(&id) {
            self.report_snapshot(sender, id, is_delivered);
        }
    }

    fn report_snapshot(&mut self, (sender, incarnation): (u64, u64), to: u64, is_delivered: bool) {
        let delay_max = if is_delivered {
            10 * MILLISECOND
        } else {
            SECOND
        };
        self.after(
            MILLISECOND,
            delay_max,
            Event::ReportSnapshot {
                sender,
                incarnation,
                to,
                is_delivered,
            },
        );
    }

    pub(super) fn send(&mut self, mut message: Message, body: Option<Bytes>) {
        if !self.filter_outgoing(&mut message) {
            return;
        }
        if !self.is_admitted(message.from, message.to) {
            let snapshot = body.map(|_| self.members[&message.from].incarnation);
            return self.refuse(message.from, message.to, snapshot);
        }
        let is_bound = message.get_msg_type() == MessageType::MsgPropose && message.term != 0;
        let now = self.now;
        self.checks.judge(|checks| {
            let bound = message.entries.iter().filter(|_| is_bound);
            for request in bound.filter_map(Request::of_entry) {
                (checks.failed_writes).sends(request.header.id, message.from, now)?;
            }
            checks.one_leader.sends(&message)?;
            checks.durable.votes(&message)?;
            checks.log_matching.sends(&message)
        });
        let (from, to) = (message.from, message.to);
        let incarnation = self.members[&from].incarnation;
        self.summary.snapshots += u64::from(body.is_some());
        let body = body.map(|bytes| SnapshotBody { bytes, incarnation });
        let arrivals = self.net.arrivals(&message, self.now, &mut self.random);
        let is_up = |member: &Member| member.up.is_some();
        let is_lost = arrivals.is_empty() || !self.members.get(&to).is_some_and(is_up);
        if body.is_some() && arrivals.is_empty() {
            self.report_snapshot((from, incarnation), to, false);
        } else if is_lost
            && self.random.one_in(4)
            // A request that is forwarded back to its origin still names that as its sender.
            && from != to
        {
            self.with(from, |up| up.pipeline.inbox().unreachable(MemberId(to)));
        }
        for time in arrivals {
            let arrival = Event::Deliver(Box::new(message.clone()), body.clone());
            self.at(time, arrival);
        }
    }

    pub(super) fn make_snapshot(&mut self, id: u64, to: u64) {
        let is_current = |id| self.swarm.implementation(id) == Implementation::Current;
        let is_native = is_current(id) && is_current(to);
        let Some(up) = self.up(id) else { return };
        let node = up.pipeline.node.clone();
        let made = async move {
            match node.storage.freeze(None).await {
                Ok(view) => view.get().map(|it| snapshot_of(&it, is_native)).transpose(),
                Err(NodeError::TooManyRequests | NodeError::Stopped) => Ok(None),
                Err(error) => Err(error.into()),
            }
        };
        self.call(id, async move { Completion::Snapshot(to, made.await) });
    }

    pub(super) fn offer_snapshot(
        &mut self,
        id: u64,
        to: u64,
        made: Result<Option<(Snapshot, Bytes)>, BoxError>,
    ) {
        let (snapshot, body) = self
            .unless_failed(id, "makes a snapshot", made)
            .flatten()
            .unzip();
        let index = snapshot.as_ref().map(|it| it.get_metadata().index);
        self.note(
            "snapshot",
            &[id, to],
            format_args!("{id} offers {to} one at {index:?}"),
        );
        let Some(up) = self.up(id) else { return };
        let message = up.pipeline.offer_snapshot(to, snapshot);
        self.call(id, async {
            Completion::Offered(message.await.ok().map(Box::new), body.unwrap_or_default())
        });
    }
}
