//! The users of the cluster: clients that read and write, lease holders and watchers.

use std::rc::Rc;

use bytes::Bytes;
use etcd_base::types::LeaseId;

use crate::random::Micros;
use crate::request::{Outcome, Seen};

/// Operations of each kind that a client completes in a healed world.
const OPERATIONS_AFTER_HEAL: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Delete,
    Get,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClientResponse {
    Wrote(Outcome),
    Read(Seen),
}

/// One operation, as its client saw it.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    /// Unique in a run, and the value that a put stores.
    pub(crate) id: u64,
    pub(crate) kind: Kind,
    pub(crate) key: Bytes,
    pub(crate) called: Micros,
    /// When and with what it returned; never, if the client gave up.
    pub(crate) returned: Option<(Micros, ClientResponse)>,
}

/// Does one operation after the other, each at a member of its choice.
#[derive(Default)]
pub(crate) struct Client {
    /// The operation in progress.
    pub(crate) waits_for: Option<Operation>,
    /// Replaced when the client times out.
    pub(crate) connection: Rc<()>,
    /// Reads and writes completed since the world healed.
    pub(crate) reads_since_heal: u64,
    pub(crate) writes_since_heal: u64,
}

impl Client {
    /// It then makes no further calls.
    pub(crate) fn is_served(&self) -> bool {
        self.reads_since_heal.min(self.writes_since_heal) >= OPERATIONS_AFTER_HEAL
    }
}

/// Takes a lease, keeps it alive for a while, and takes the next.
#[derive(Default)]
pub(crate) struct LeaseHolder {
    pub(crate) lease: Option<LeaseId>,
    /// Whether the grant was acknowledged.
    pub(crate) is_granted: bool,
    pub(crate) keeps_until: Micros,
    /// Whether it gives the lease up instead of failing over to another member.
    pub(crate) is_sticky: bool,
    /// The member that it asked last.
    pub(crate) member: Option<u64>,
}

/// Watches all keys from the beginning, at one member after the other.
pub(crate) struct Watcher {
    /// The next revision it must receive.
    pub(crate) next: i64,
    /// The member that has its stream.
    pub(crate) at: Option<u64>,
}
