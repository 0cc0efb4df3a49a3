//! Archiver health, reported to the operator and to the members, which export it as metrics.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::environment::{ArchiverEvent, Environment};
use etcd_base::pb::archivepb::ReportRequest;

/// A part of the archiver that can fail independently, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Queueing,
    Sending,
    Following,
    /// A replay from the latest snapshot would stop at an entry.
    Replaying,
    Auditing,
    Snapshot,
    Clocks,
    Pruning,
}

/// A time in the past whose age does not depend on later jumps of the clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct PastInstant {
    seen: Instant,
    age_then: Duration,
}

impl PastInstant {
    pub(super) fn at(instant: Instant) -> Self {
        Self {
            seen: instant,
            age_then: Duration::ZERO,
        }
    }

    pub(super) fn of(time: Timestamp, now: Timestamp) -> Self {
        Self {
            seen: Instant::now(),
            age_then: Duration::try_from(now.duration_since(time)).unwrap_or_default(),
        }
    }

    pub(super) fn age(self) -> Duration {
        self.age_then + self.seen.elapsed()
    }
}

pub(super) struct Health {
    environment: Rc<dyn Environment>,
    failing: RefCell<BTreeMap<Activity, String>>,
    /// Until when the store has the log.
    pub(super) sent: Cell<Option<PastInstant>>,
    /// Whether a snapshot in the store leads there; `None`: not checked yet.
    pub(super) is_restorable: Cell<Option<bool>>,
    pub(super) snapshot: Cell<Option<PastInstant>>,
    pub(super) is_recovery_key_unverified: Cell<bool>,
}

impl Health {
    pub(super) fn new(environment: Rc<dyn Environment>) -> Self {
        Self {
            environment,
            failing: RefCell::default(),
            sent: Cell::default(),
            is_restorable: Cell::default(),
            snapshot: Cell::default(),
            is_recovery_key_unverified: Cell::default(),
        }
    }

    /// Records a failure, which is not logged again with every attempt.
    pub(super) fn fails(&self, activity: Activity, cause: impl Display) {
        let cause = cause.to_string();
        let mut failing = self.failing.borrow_mut();
        let is_known = failing.values().any(|known| *known == cause);
        failing.insert(activity, cause.clone());
        if !is_known {
            self.environment.notify(ArchiverEvent::Failing(&cause));
        }
        let first = failing.values().next().map(String::as_str);
        self.environment.notify(ArchiverEvent::Status(first));
    }

    /// Ends a failure, if there was one, with this line in the log.
    pub(super) fn works(&self, activity: Activity, notice: &str) {
        let mut failing = self.failing.borrow_mut();
        if failing.remove(&activity).is_some() {
            self.environment.notify(ArchiverEvent::Notice(notice));
            let first = failing.values().next().map(String::as_str);
            self.environment.notify(ArchiverEvent::Status(first));
        }
    }

    pub(super) fn is_failing(&self, activity: Activity) -> bool {
        self.failing.borrow().contains_key(&activity)
    }

    /// `None`: there is nothing to report yet.
    pub(super) fn report(&self) -> Option<ReportRequest> {
        let error = self.failing.borrow().values().next().cloned();
        let is_restorable = self.is_restorable.get();
        if error.is_none() && is_restorable.is_none() {
            return None;
        }
        let age = |past: PastInstant| u64::try_from(past.age().as_millis()).unwrap_or(u64::MAX);
        let recovery_point = if self.is_failing(Activity::Replaying) {
            self.snapshot.get()
        } else {
            self.sent.get()
        };
        let recovery_point = recovery_point.filter(|_| is_restorable != Some(false));
        Some(ReportRequest {
            recovery_point_age_milliseconds: recovery_point.map(age),
            snapshot_age_milliseconds: self.snapshot.get().map(age),
            error: error.unwrap_or_default(),
            is_recovery_key_unverified: self.is_recovery_key_unverified.get(),
            ..ReportRequest::default()
        })
    }
}
