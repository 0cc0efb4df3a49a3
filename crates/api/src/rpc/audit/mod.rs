//! The audit log: selects calls, and formats their records (docs/reference/security.md).

mod record;
mod subject;

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Code, Status};

use super::status;
use etcd_base::keys::{ALL_KEYS, prefix_end};
pub use etcd_base::settings::AuditFilter;
use etcd_core::auth::{Auth, AuthError};
use etcd_member::node::Meter;
use etcd_platform::logging::AuditSink;
use record::Ending;
pub(super) use subject::{Audited, Outcome};
use subject::{Class, KeyAccess, Subject};

fn is_selected(filter: &AuditFilter, subject: &Subject) -> bool {
    let touches = |access: &KeyAccess, prefix: &Bytes| match &access.range_end[..] {
        [] => access.key.starts_with(prefix),
        range_end => {
            let end = prefix_end(prefix);
            (range_end == ALL_KEYS || *range_end > **prefix)
                && (end == ALL_KEYS || access.key < end)
        }
    };
    let covers = |access: &KeyAccess| {
        filter.prefixes.is_empty() || filter.prefixes.iter().any(|prefix| touches(access, prefix))
    };
    let is_in_scope = |counts: fn(&KeyAccess) -> bool| {
        filter.prefixes.is_empty()
            || subject.may_touch_any_key
            || subject.accesses.iter().any(|it| counts(it) && covers(it))
    };
    let has_read = || {
        subject
            .accesses
            .iter()
            .any(|it| it.has_run && it.is_read && covers(it))
    };
    match subject.class {
        Class::Admin => filter.admin,
        Class::Login => filter.logins,
        Class::Write => filter.writes && is_in_scope(|_| true) || filter.reads && has_read(),
        Class::Read => filter.reads && is_in_scope(|access| access.has_run),
        Class::Routine => false,
    }
}

pub struct Audit {
    filter: AuditFilter,
    sink: AuditSink,
}

/// A call in progress. If it is dropped, its client has gone or its deadline has expired, and a
/// write may still be applied.
pub(super) struct Auditing<'a> {
    audit: &'a Audit,
    meter: &'a Meter,
    subject: Subject,
    has_ended: bool,
}

impl Audit {
    pub fn new(filter: AuditFilter, sink: AuditSink) -> Arc<Self> {
        Arc::new(Self { filter, sink })
    }

    /// Waits up to two seconds until the records so far are written.
    pub fn close(&self) {
        self.sink.close();
    }

    pub(super) fn begin<'a>(
        &'a self,
        meter: &'a Meter,
        request: &impl Audited,
    ) -> Box<Auditing<'a>> {
        Box::new(Auditing {
            audit: self,
            meter,
            subject: request.subject(),
            has_ended: false,
        })
    }
}

impl Auditing<'_> {
    pub(super) fn end(&mut self, result: Result<&impl Outcome, &Status>, auth: &Auth) {
        self.has_ended = true;
        match result {
            Ok(response) => {
                self.subject.lease = response.lease().unwrap_or(self.subject.lease);
                let outcomes = response.outcomes();
                self.subject.resolve(&outcomes);
                self.record(
                    &Ending::Done {
                        revision: response.revision(),
                        succeeded: outcomes.first().copied(),
                    },
                    false,
                );
            }
            Err(status) => {
                let user = self.meter.user();
                let is_user_missing =
                    auth.is_enabled() && user.is_some_and(|user| auth.user(user).is_err());
                self.record(&Ending::Failed(status), is_denial(status, is_user_missing));
            }
        }
    }

    fn record(&self, ending: &Ending<'_>, is_denial: bool) {
        let Audit { filter, sink } = self.audit;
        if is_denial && filter.denied || is_selected(filter, &self.subject) {
            let has_priority = self.subject.class == Class::Admin && !is_denial;
            sink.record(
                &record::line(self.meter, &self.subject, ending),
                has_priority,
            );
        }
    }
}

impl Drop for Auditing<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.record(&Ending::Abandoned, false);
        }
    }
}

/// Whether a status is an authentication or authorization failure. Matches by text, because the
/// lock services and several of etcd's errors have no specific code.
fn is_denial(status: &Status, is_user_missing: bool) -> bool {
    use AuthError::{
        Failed, InvalidToken, NoPasswordUser, OldRevision, PermissionDenied, UserEmpty,
        UserNotFound,
    };
    let is = |error| status::of(error).message() == status.message();
    let denials = [
        PermissionDenied,
        InvalidToken,
        OldRevision,
        Failed,
        UserEmpty,
        NoPasswordUser,
    ];
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || denials.into_iter().any(is)
        // Otherwise the error is about a user that the request names.
        || is_user_missing && is(UserNotFound)
}
