//! Clients that read, write and compact.

use std::rc::Rc;

use etcd_core::machine::{ApplyError, Response};
use etcd_core::raft::Role;
use etcd_member::node::NodeError;
use etcd_member::node::simulation::Thread;

use super::{Event, World};
use crate::client::{ClientResponse, Kind, Operation};
use crate::member::{Completion, Member, Reader, Writer};
use crate::random::{MILLISECOND, SECOND};
use crate::request::{Outcome, compact, delete, put, read};
use crate::swarm::Implementation;

/// Few keys, so that operations conflict.
const KEYS: u64 = 4;

impl World {
    pub(super) fn next_id(&mut self) -> u64 {
        self.next_operation += 1;
        self.next_operation
    }

    /// A member that is up and takes new requests.
    pub(super) fn somebody(&mut self) -> Option<u64> {
        let serves = |member: &&Member| member.up.is_some() && !member.is_closed;
        let up = self.members.values().filter(serves);
        let up: Vec<u64> = up.map(|member| member.id).collect();
        self.random.pick(&up)
    }

    /// A member that leads, or believes that it does.
    pub(super) fn some_leader(&mut self) -> Option<u64> {
        let leads = |member: &&Member| self.role(member.id) == Role::Leader && !member.is_closed;
        let leaders = self.members.values().filter(leads).map(|member| member.id);
        let leaders: Vec<u64> = leaders.collect();
        self.random.pick(&leaders)
    }

    /// A client starts its next operation.
    pub(super) fn client_calls(&mut self, id: u64) {
        let at = if self.random.one_in(2) {
            self.some_leader()
        } else {
            None
        };
        let Some(at) = at.or_else(|| self.somebody()) else {
            return self.after(50 * MILLISECOND, 100 * MILLISECOND, Event::ClientCalls(id));
        };
        let operation = Operation {
            id: self.next_id(),
            kind: match self.random.between(0, 10) {
                0 => Kind::Delete,
                1..=5 => Kind::Put,
                _ => Kind::Get,
            },
            key: self.random.between(0, KEYS).to_string().into(),
            called: self.now,
            returned: None,
        };
        self.note(
            "call",
            &[id, at, operation.id],
            format_args!("client {id} at {at}: {operation:?}"),
        );
        if let Some(client) = self.clients.get_mut(&id) {
            client.waits_for = Some(operation.clone());
        }
        let gives_up = Event::ClientGivesUp(id, operation.id);
        let (timeout_min, timeout_max) = self.swarm.timeout;
        self.after(timeout_min, timeout_max, gives_up);
        let request = Event::Request {
            member: at,
            client: id,
            operation,
        };
        self.after(10, MILLISECOND, request);
    }

    /// An operation reaches its member, if that is still up.
    pub(super) fn request(&mut self, at: u64, client: u64, operation: Operation) {
        let Operation { id, key, .. } = operation;
        let data = match operation.kind {
            Kind::Put => put(id, key, id.to_string().into(), 0),
            Kind::Delete => delete(id, key),
            Kind::Get => return self.ask_to_read(at, Reader::Client(client, id, key)),
        };
        self.checks.failed_writes.proposes(id, at, self.now);
        let waiting = Some(&self.clients[&client])
            .filter(|it| it.waits_for.as_ref().is_some_and(|it| it.id == id));
        let connection = waiting.map(|it| Rc::downgrade(&it.connection));
        self.propose(
            at,
            id,
            data,
            Writer::Client(client, id, connection.unwrap_or_default()),
        );
    }

    pub(super) fn ask_to_read(&mut self, at: u64, reader: Reader) {
        let Some(up) = self.up(at) else { return };
        let node = up.pipeline.node.clone();
        self.call(at, async move {
            Completion::Read(reader, node.read_index().await.is_ok())
        });
    }

    /// Releases or rejects a reader.
    pub(super) fn let_read(&mut self, id: u64, reader: Reader, may_read: bool) {
        let status = self.status(id);
        let Some(up) = self.up(id) else { return };
        match reader {
            Reader::Client(client, operation, key) if may_read => {
                let seen = read(&up.view(), &key);
                if let Some(seen) = self.unless_failed(id, "reads a key", seen) {
                    self.client_hears(client, operation, ClientResponse::Read(seen));
                }
            }
            Reader::Client(client, operation, _) => self.client_gives_up(client, operation),
            // A deposed leader asks its successor, as `Leases::keep_alive` does.
            Reader::LeaseHolder(holder, called, term)
                if may_read && status.role == Role::Leader && status.term == term =>
            {
                self.renew(id, holder, called, true);
            }
            Reader::LeaseHolder(..) => {}
        }
    }

    pub(super) fn written(
        &mut self,
        at: u64,
        writer: Writer,
        response: Result<Response, NodeError>,
    ) {
        match (writer, response) {
            (Writer::Client(client, operation, _), Ok(response)) => {
                let (header, has_changed) = match response {
                    Response::Put(put) => (put.header, true),
                    Response::DeleteRange(delete) => (delete.header, delete.deleted > 0),
                    other => panic!("{other:?}"),
                };
                let revision = header.unwrap().revision;
                self.client_hears(
                    client,
                    operation,
                    ClientResponse::Wrote(Outcome {
                        revision,
                        has_changed,
                    }),
                );
            }
            (Writer::LeaseHolder(holder, called), Ok(_)) => self.has_lease(holder, called),
            (Writer::Renewal(lease, until), Ok(_)) => self.promise(lease, until, true),
            (Writer::Client(client, operation, _), Err(NodeError::Apply(ApplyError::NoSpace))) => {
                self.client_gives_up(client, operation)
            }
            // The outcome is unknown, as after a crash.
            (_, Err(NodeError::Stopped)) | (Writer::Nobody, _) => {}
            (writer, Err(reason)) => self.reject(at, writer, &reason),
        }
    }

    /// A write is rejected without an entry. If it never takes effect, its client sends it again.
    fn reject(&mut self, at: u64, writer: Writer, reason: &NodeError) {
        let Writer::Client(client, id, connection) = writer else {
            return;
        };
        if connection.strong_count() > 0 {
            self.failed_writes.push(at);
        }
        let committed = self.checks.committed.newest().map_or(0, |(index, _)| index);
        self.checks.failed_writes.fails(id, self.now, committed);
        if matches!(reason, NodeError::LeaderChanged)
            && connection.strong_count() > 0
            && self.swarm.other == Implementation::Current
        {
            self.checks.judge(|_| {
                Err(format!(
                    "failed writes: a leader change fails request {id} at {at}: {reason:?}"
                ))
            });
        }
        let is_void = !matches!(
            reason,
            NodeError::Timeout | NodeError::TimeoutLeaderFailed | NodeError::TimeoutConnectionLost
        );
        let waits_for = self.clients[&client].waits_for.clone();
        match (
            waits_for.filter(|operation| is_void && operation.id == id),
            self.somebody(),
        ) {
            (Some(operation), Some(member)) => {
                self.summary.repeated_writes += 1;
                self.after(
                    10,
                    20 * MILLISECOND,
                    Event::Request {
                        member,
                        client,
                        operation,
                    },
                );
            }
            _ => self.client_gives_up(client, id),
        }
    }

    /// A response reaches its client, if that is still waiting.
    pub(super) fn client_hears(&mut self, id: u64, operation_id: u64, response: ClientResponse) {
        self.note(
            "answer",
            &[id, operation_id],
            format_args!("client {id} {operation_id}: {response:?}"),
        );
        let is_healed = self.is_healed;
        let Some(client) = self.clients.get_mut(&id) else {
            return;
        };
        let waits_for = &mut client.waits_for;
        let Some(mut operation) = waits_for.take_if(|operation| operation.id == operation_id)
        else {
            return;
        };
        match response {
            ClientResponse::Wrote(_) => client.writes_since_heal += u64::from(is_healed),
            ClientResponse::Read(_) => client.reads_since_heal += u64::from(is_healed),
        }
        self.longest_wait = self.longest_wait.max(self.now - operation.called);
        operation.returned = Some((self.now, response));
        self.checks.linearizable.ends(operation);
        self.call_again(id);
    }

    pub(super) fn client_gives_up(&mut self, id: u64, operation_id: u64) {
        let Some(client) = self.clients.get_mut(&id) else {
            return;
        };
        let waits_for = &mut client.waits_for;
        let Some(operation) = waits_for.take_if(|operation| operation.id == operation_id) else {
            return;
        };
        let connection = std::mem::take(&mut client.connection);
        let origin = self.checks.failed_writes.origin(operation_id);
        if origin.is_some_and(|at| self.net.is_partitioned(at)) {
            self.half_open.push(connection);
        } else if let Some(at) = origin {
            drop(connection);
            self.poll_calls(at);
            // A write that is still in raft's queue has not been proposed in any term.
            let is_taken = self
                .up(at)
                .is_some_and(|up| !up.pipeline.has_input(Thread::Raft));
            if self.swarm.other == Implementation::Current && is_taken && self.core(at).is_some() {
                let term = self.status(at).term;
                self.checks.failed_writes.abandons(operation_id, term);
            }
        }
        self.note(
            "give up",
            &[id, operation_id],
            format_args!("client {id} {operation_id}"),
        );
        self.given_up += 1;
        self.checks.linearizable.ends(operation);
        self.call_again(id);
    }

    pub(super) fn are_clients_served(&self) -> bool {
        let mut clients = self.clients.values();
        clients.all(|it| it.is_served() && it.waits_for.is_none())
    }

    fn call_again(&mut self, id: u64) {
        let Some(client) = self.clients.get(&id) else {
            return;
        };
        if !client.is_served() {
            self.after(0, 100 * MILLISECOND, Event::ClientCalls(id));
        }
    }

    /// Compacts most of the history.
    pub(super) fn compact(&mut self) {
        if self.is_healed {
            return;
        }
        self.after(SECOND / 2, 5 * SECOND, Event::Compact);
        let Some(at) = self.somebody() else { return };
        let kept = self.random.between(0, 100) as i64;
        let Some(up) = self.up(at) else { return };
        let revision = up.view().mvcc.revision() - kept;
        if revision > 0 {
            let id = self.next_id();
            self.propose(at, id, compact(id, revision), Writer::Nobody);
        }
    }
}
