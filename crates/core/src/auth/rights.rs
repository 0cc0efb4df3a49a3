//! Permissions for keys.

use bytes::Bytes;

use super::backward::{self, Begin};
use super::earlier::Rules;
use super::ranges::{Interval, Ranges};
use super::{Auth, AuthError, Caller, ROOT, User};
use crate::mvcc::{KeyRange, RangeEnd};
use etcd_base::pb::authpb;
use etcd_base::pb::authpb::permission::Type;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

/// A kind of access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The range end that stands for the end of the key space.
const EVERYTHING: &[u8] = &[0];

impl User {
    pub(super) fn is_root(&self) -> bool {
        self.record.roles.iter().any(|role| role == ROOT)
    }

    fn ranges(&self, access: Access) -> &Ranges {
        match access {
            Access::Read => &self.readable,
            Access::Write => &self.writable,
        }
    }
}

/// The keys a permission applies to; `None` if it is invalid or for another kind of access.
pub(super) fn interval(permission: &authpb::Permission, access: Access) -> Option<Interval> {
    stated_interval(permission, access).filter(|_| Rules::Etcd.is_valid(permission))
}

/// Like [`interval`], but also for invalid permissions.
fn stated_interval(permission: &authpb::Permission, access: Access) -> Option<Interval> {
    match (Type::try_from(permission.perm_type).ok()?, access) {
        (Type::Readwrite, _) | (Type::Read, Access::Read) | (Type::Write, Access::Write) => {}
        _ => return None,
    }
    let key = permission.key.clone();
    let end = match &permission.range_end[..] {
        [] => Bytes::from([&key[..], &[0]].concat()),
        EVERYTHING => Bytes::new(),
        _ => permission.range_end.clone(),
    };
    Some((key, end))
}

impl Auth {
    /// The permissions of a user's roles, in their order.
    pub(super) fn permissions(
        &self,
        user: &authpb::User,
    ) -> impl Iterator<Item = &authpb::Permission> {
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        roles.flat_map(|role| &role.key_permission)
    }

    /// The keys that a user's roles permit.
    pub(super) fn permitted(&self, user: &authpb::User, access: Access) -> Ranges {
        let valid = self.permissions(user).filter(|it| self.rules.is_valid(it));
        valid.filter_map(|it| stated_interval(it, access)).collect()
    }

    /// Checks a range that ends at or before its key. Invalid permissions permit none, but they
    /// shape etcd's tree.
    fn permits_backward(&self, user: &User, access: Access, key: &[u8], end: &[u8]) -> bool {
        let is_etcd = self.rules == Rules::Etcd;
        let permissions = self.permissions(&user.record);
        let intervals = permissions
            .filter(|it| is_etcd || self.rules.is_valid(it))
            .filter_map(|it| stated_interval(it, access))
            .map(|(begin, end)| {
                if is_etcd && begin.is_empty() {
                    (Begin::AboveAll, end)
                } else {
                    (Begin::At(begin), end)
                }
            });
        backward::covers(intervals, key, end)
    }

    /// The keys at which some permission begins or ends, in order, starting with the empty key.
    pub fn bounds(&self) -> Vec<Bytes> {
        let permissions = self.roles.values().flat_map(|role| &role.key_permission);
        let intervals = permissions
            .filter_map(|it| interval(it, Access::Read).or_else(|| interval(it, Access::Write)));
        let mut bounds: Vec<_> = intervals
            .flat_map(<[Bytes; 2]>::from)
            .chain([Bytes::new()])
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        bounds
    }

    /// Checks the permission for a key or, with a range end, for all keys of a range. A range end
    /// of one zero byte stands for the end of the key space.
    pub fn check(
        &self,
        caller: &Caller,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthError> {
        let (name, revision) = match caller {
            _ if !self.is_enabled => return Ok(()),
            Caller::Member => return Ok(()),
            Caller::Anonymous => return Err(AuthError::UserEmpty),
            Caller::User { name, revision } => (name, revision.unwrap_or(self.revision)),
        };
        if revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        if revision < self.revision {
            return Err(AuthError::OldRevision);
        }
        let user = self.users.get(name).ok_or(AuthError::PermissionDenied)?;
        let ranges = user.ranges(access);
        let may = user.is_root()
            || match range_end {
                [] => ranges.contains(key),
                EVERYTHING => ranges.covers(key, &[]),
                end if end > key => ranges.covers(key, end),
                end => self.permits_backward(user, access, key, end),
            };
        if may {
            Ok(())
        } else {
            Err(AuthError::PermissionDenied)
        }
    }

    /// The largest interval that a user may read and that includes a range, if there is one. An
    /// empty end is above all keys.
    pub(crate) fn readable_around(
        &self,
        name: &str,
        keys: &KeyRange<'_>,
    ) -> Option<(Bytes, Bytes)> {
        let user = self.users.get(name)?;
        if user.is_root() {
            return Some(Interval::default());
        }
        let is_included = match keys.end {
            RangeEnd::Point => user.readable.contains(keys.start),
            RangeEnd::Before(end) => user.readable.covers(keys.start, end),
            RangeEnd::Unbounded => user.readable.covers(keys.start, &[]),
        };
        user.readable
            .at(keys.start)
            .filter(|_| is_included)
            .cloned()
    }

    /// Whether a user may still read an interval of [`Auth::readable_around`].
    pub(crate) fn may_read(&self, name: &str, begin: &[u8], end: &[u8]) -> bool {
        let user = self.users.get(name);
        user.is_some_and(|user| user.is_root() || user.readable.covers(begin, end))
    }

    /// The keys of all that a caller may read, as ranges in order; each as in a `RangeRequest`. It
    /// is an error if there are none.
    pub fn readable(&self, caller: &Caller) -> Result<Vec<(Bytes, Bytes)>, AuthError> {
        let everything = Bytes::from_static(EVERYTHING);
        match self.check(caller, Access::Read, EVERYTHING, EVERYTHING) {
            Err(AuthError::PermissionDenied) => {}
            checked => return checked.map(|()| vec![(everything.clone(), everything)]),
        }
        let user = self.users.get(caller.name());
        let ranges = user.into_iter().flat_map(|user| user.readable.iter());
        let ranges: Vec<_> = ranges
            .map(|(begin, end)| {
                if end.is_empty() {
                    (begin.clone(), everything.clone())
                } else {
                    (begin.clone(), end.clone())
                }
            })
            .collect();
        if ranges.is_empty() {
            Err(AuthError::PermissionDenied)
        } else {
            Ok(ranges)
        }
    }

    /// Reads additionally require that the token's revision is not newer than this state.
    pub fn check_revision(&self, caller: &Caller) -> Result<(), AuthError> {
        match caller {
            Caller::User {
                revision: Some(revision @ 1..),
                ..
            } if self.is_enabled && *revision != self.revision => Err(AuthError::OldRevision),
            _ => Ok(()),
        }
    }

    /// Checks the permissions for a put. `lease` checks those for all keys attached to a lease.
    pub fn check_put(
        &self,
        caller: &Caller,
        put: &PutRequest,
        lease: &dyn Fn(i64) -> Result<(), AuthError>,
    ) -> Result<(), AuthError> {
        self.check(caller, Access::Write, &put.key, &[])?;
        lease(put.lease)?;
        if put.prev_kv {
            self.check(caller, Access::Read, &put.key, &[])
        } else {
            Ok(())
        }
    }

    /// Checks the permissions for a deletion.
    pub fn check_delete(
        &self,
        caller: &Caller,
        delete: &DeleteRangeRequest,
    ) -> Result<(), AuthError> {
        let check = |access| self.check(caller, access, &delete.key, &delete.range_end);
        check(Access::Write)?;
        if delete.prev_kv {
            check(Access::Read)
        } else {
            Ok(())
        }
    }

    /// Checks the permissions for all operations of a transaction, including those of the branch
    /// not taken.
    pub fn check_txn(
        &self,
        caller: &Caller,
        txn: &TxnRequest,
        lease: &dyn Fn(i64) -> Result<(), AuthError>,
    ) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.check(caller, Access::Read, &compare.key, &compare.range_end)?;
        }
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.try_for_each(|op: &RequestOp| match &op.request {
            Some(Request::RequestRange(range)) => {
                self.check(caller, Access::Read, &range.key, &range.range_end)
            }
            Some(Request::RequestPut(put)) => self.check_put(caller, put, lease),
            Some(Request::RequestDeleteRange(delete)) => self.check_delete(caller, delete),
            Some(Request::RequestTxn(txn)) => self.check_txn(caller, txn, lease),
            None => Ok(()),
        })
    }
}
