//! Clients see one history, in real time order.
//!
//! No search is needed, because every response carries its linearization point, the revision:
//!
//! 1. The applied writes in log order are the history, the same on every member; each response must
//!    be what the history says at its revision, and no request is in the history twice.
//! 2. What returned before an operation was called has no larger revision than it; for a write that
//!    changed something, a smaller one. What an operation saw was called before it returned.
//! 3. A write whose client gave up may be in the history or not; its value is unique, so the reads
//!    show which.
//!
//! Watchers receive the same history: every revision once, complete and in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use etcd_base::pb::{Event, EventType, KeyValue};
use etcd_core::machine::{Applied, ApplyError, Response};
use etcd_storage::store::Change;

use super::Verdict;
use crate::client::{ClientResponse, Operation};
use crate::random::Micros;
use crate::request::{Outcome, value};

/// What an entry did.
#[derive(Debug, PartialEq)]
struct Done {
    request: u64,
    outcome: Outcome,
    result: Result<Response, ApplyError>,
    changes: Option<Arc<[Change]>>,
}

impl Done {
    /// The keys that were changed, with their values unless they were deleted.
    fn changes(&self) -> impl Iterator<Item = (&Bytes, Option<Bytes>)> {
        let changes = self.changes.iter().flat_map(|changes| changes.iter());
        changes.map(|Change { row, record, .. }| {
            let value = (!row.tombstone).then(|| value(&KeyValue::from_encoded(record.clone())));
            (&row.key, value)
        })
    }
}

#[derive(Default)]
pub(crate) struct Linearizable {
    /// The effects of entries, by index.
    history: BTreeMap<u64, Done>,
    by_request: BTreeMap<u64, u64>,
    by_revision: BTreeMap<i64, u64>,
    operations: Vec<Operation>,
}

impl Linearizable {
    /// A member applies an entry.
    pub(crate) fn applies(
        &mut self,
        index: u64,
        request: u64,
        applied: Applied,
        outcome: Outcome,
    ) -> Verdict {
        let done = Done {
            request,
            outcome,
            result: applied.result,
            changes: applied.changes,
        };
        if let Some(known) = self.history.get(&index) {
            return if *known == done {
                Ok(())
            } else {
                Err(format!(
                    "linearizable: entry {index} is applied as {done:?} and as {known:?}"
                ))
            };
        }
        if done.outcome.has_changed {
            self.by_revision.insert(done.outcome.revision, index);
        }
        self.history.insert(index, done);
        match self.by_request.insert(request, index) {
            Some(first) if request != 0 => Err(format!(
                "linearizable: request {request} is at {first} and at {index}"
            )),
            _ => Ok(()),
        }
    }

    /// Whether a watcher that has received everything before revision `next` must receive these
    /// events now.
    pub(crate) fn is_next(&self, next: &mut i64, heard: &[Event]) -> Verdict {
        let mut heard = heard.iter().map(pair);
        while heard.len() > 0 {
            let done = self.by_revision.get(next);
            let Some(done) = done.and_then(|index| self.history.get(index)) else {
                return Err(format!("watch: nothing was changed at revision {next}"));
            };
            for (key, value) in done.changes() {
                let found = heard.next();
                if found != Some((key.clone(), value)) {
                    return Err(format!(
                        "watch: heard {found:?} for revision {next}, which is {done:?}"
                    ));
                }
            }
            *next += 1;
        }
        Ok(())
    }

    /// An operation has ended, with a response or a timeout.
    pub(crate) fn ends(&mut self, operation: Operation) {
        self.operations.push(operation);
    }

    /// The numbers of operations with and without a response.
    pub(crate) fn count(&self) -> (usize, usize) {
        let has_response = |operation: &&Operation| operation.returned.is_some();
        let responded = self.operations.iter().filter(has_response).count();
        (responded, self.operations.len() - responded)
    }

    /// Checks every operation after the run.
    pub(crate) fn check(&self) -> Verdict {
        self.check_responses()?;
        self.check_real_time()
    }

    fn check_responses(&self) -> Verdict {
        let mut values: BTreeMap<&Bytes, Vec<(i64, Option<Bytes>)>> = BTreeMap::new();
        for done in self.history.values() {
            for (key, value) in done.changes() {
                let values = values.entry(key).or_default();
                values.push((done.outcome.revision, value));
            }
        }
        let value_at = |key: &Bytes, revision: i64| {
            let changes = values.get(key).map_or(&[][..], Vec::as_slice);
            let at = changes.partition_point(|(changed, _)| *changed <= revision);
            at.checked_sub(1).and_then(|at| changes[at].1.clone())
        };
        for operation in &self.operations {
            let Some((_, response)) = &operation.returned else {
                continue;
            };
            match response {
                ClientResponse::Wrote(outcome) => {
                    let applied = self.by_request.get(&operation.id);
                    let applied = applied.and_then(|index| self.history.get(index));
                    if applied.is_none_or(|known| known.outcome != *outcome) {
                        return Err(format!(
                            "linearizable: {operation:?} is acknowledged, but the history has {applied:?}"
                        ));
                    }
                }
                ClientResponse::Read(seen) => {
                    let expected = value_at(&operation.key, seen.revision);
                    if expected != seen.value {
                        return Err(format!(
                            "linearizable: {operation:?} should have seen {expected:?} at its revision"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn check_real_time(&self) -> Verdict {
        // Latest call among the writes up to each revision: those that gave up count as well.
        let called: BTreeMap<u64, Micros> = self
            .operations
            .iter()
            .map(|operation| (operation.id, operation.called))
            .collect();
        let mut latest_call = BTreeMap::new();
        let mut latest = 0;
        for done in self
            .history
            .values()
            .filter(|done| done.outcome.has_changed)
        {
            latest = latest.max(called.get(&done.request).copied().unwrap_or(0));
            latest_call.insert(done.outcome.revision, latest);
        }

        // In order of time; at equal times calls come before returns, which is the lenient reading.
        let mut moments = Vec::new();
        for (at, operation) in self.operations.iter().enumerate() {
            if let Some((returned, response)) = &operation.returned {
                moments.push((operation.called, false, at, response));
                moments.push((*returned, true, at, response));
            }
        }
        moments.sort_by_key(|&(time, is_return, at, _)| (time, is_return, at));
        let mut newest_returned = (0, None);
        for (time, is_return, at, response) in moments {
            let operation = &self.operations[at];
            let (revision, has_changed) = match response {
                ClientResponse::Wrote(outcome) => (outcome.revision, outcome.has_changed),
                ClientResponse::Read(seen) => (seen.revision, false),
            };
            if is_return {
                if revision > newest_returned.0 {
                    newest_returned = (revision, Some(operation));
                }
                let seen = latest_call
                    .range(..=revision)
                    .next_back()
                    .map_or(0, |(_, &call)| call);
                if seen > time {
                    return Err(format!(
                        "linearizable: {operation:?} saw a write of the future"
                    ));
                }
            } else if revision < newest_returned.0 + i64::from(has_changed) {
                return Err(format!(
                    "linearizable: {operation:?} is older than {:?}, which had returned before",
                    newest_returned.1
                ));
            }
        }
        Ok(())
    }
}

/// The key of an event, and its value unless it was deleted.
fn pair(event: &Event) -> (Bytes, Option<Bytes>) {
    let event = event.fields();
    let is_put = event.r#type() == EventType::Put;
    let pair = event.kv.map(|pair| pair.fields()).unwrap_or_default();
    (pair.key, is_put.then_some(pair.value))
}
