//! Items that only the callers of earlier releases use.

use etcd_base::pb::etcdserverpb::{RangeRequest, TxnRequest};
use etcd_base::types::MemberId;
use etcd_storage::store::{BucketWrite, Change, StoreError};

use crate::auth::Tokens;
use crate::membership::Membership;
use crate::mvcc::{Deferred, Mvcc, MvccError, PlannedResponse, View};
use crate::watch::{Hub, Outbox};

impl Tokens {
    pub fn made_after(token: &str) -> Option<u64> {
        Self::login_index(token)
    }
}

impl Deferred {
    pub fn answer(&self, wanted: &dyn Fn() -> bool) -> Result<PlannedResponse, MvccError> {
        self.respond(wanted)
    }
}

impl Mvcc {
    pub fn take_unread(&mut self) -> Option<StoreError> {
        self.take_response_error()
    }
}

impl View {
    pub fn answer_range(
        &self,
        request: &RangeRequest,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        self.range_response(request, wanted)
    }

    pub fn answer_txn(
        &self,
        request: &TxnRequest,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        self.txn_response(request, wanted)
    }
}

impl Hub {
    pub fn publish(
        &mut self,
        changes: &[Change],
        view: &View,
        outbox: &mut impl Outbox,
    ) -> Result<(), MvccError> {
        self.notify(changes, view, outbox)
    }
}

impl Membership {
    pub fn publish(
        &mut self,
        id: MemberId,
        name: &str,
        client_urls: &[String],
    ) -> Option<BucketWrite> {
        self.set_attributes(id, name, client_urls)
    }
}
