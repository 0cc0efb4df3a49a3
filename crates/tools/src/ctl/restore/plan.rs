//! Compares the source with the cluster, page by page.
//!
//! The plan holds the values to be written, because the history that they come from may be
//! compacted while the user reads the difference. Keys that are equal are only counted, except
//! in a Kubernetes namespace, whose controllers may delete them during the restore.

use std::cmp::Ordering;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use super::cluster::{Readable, Writable, is_too_large};
use super::selection::Selector;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_cli::exit::Failure;
use etcd_client::Error;

/// Number of keys in the first page. Pages grow from there, since the size of the values is not
/// known yet.
const FIRST_PAGE_KEYS: i64 = 2;
/// Upstream etcd counts the rest of the range for every page, so small pages would take quadratic
/// time.
const PAGE_KEYS_MAX: i64 = 8192;
/// Size of a page above which the next one is smaller.
const PAGE_BYTES: usize = 8 << 20;

/// What the user has allowed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestorePolicy {
    pub(super) deletes_newer: bool,
    /// Whether keys whose lease is gone are restored without one.
    pub(super) detaches: bool,
    /// Whether the keys are those of a Kubernetes namespace. Its plan also holds those that are
    /// equal.
    pub(super) is_namespace: bool,
}

/// What is to be done about a key that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestoreAction {
    Create,
    Update,
    Delete,
    /// It did not exist at the target, and stays.
    Keep,
    /// Its lease is gone.
    Skip,
    /// It does not differ, and is only tracked.
    Unchanged,
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    /// Not attempted, or without a response.
    Pending,
    Done,
    /// Another client has changed the key since it was compared.
    Conflict,
    /// The key's lease has expired since the key was compared.
    LeaseExpired,
    /// It exceeds a size limit even in a transaction of its own.
    TooLarge,
    /// It was restored, and Kubernetes has deleted it again.
    Lost,
}

/// A key that differs.
#[derive(Clone, Debug)]
pub(super) struct Difference {
    pub(super) key: Bytes,
    pub(super) action: RestoreAction,
    /// The key's `mod_revision` in the cluster; 0: it is absent.
    pub(super) seen_revision: i64,
    /// The latest revision at which the cluster is known to have had the restored key.
    pub(super) intact_revision: i64,
    /// Its `create_revision` in the source.
    pub(super) create_revision: i64,
    /// The value to write.
    pub(super) value: Bytes,
    /// Its lease in the source; 0: none.
    pub(super) lease: i64,
    pub(super) is_lease_gone: bool,
    /// The length of its value in the cluster.
    pub(super) seen_value_bytes: Option<usize>,
    pub(super) status: WriteStatus,
}

impl Difference {
    pub(super) fn is_write(&self) -> bool {
        use RestoreAction::{Create, Delete, Update};
        matches!(self.action, Create | Update | Delete)
    }

    pub(super) fn grows(&self) -> bool {
        self.seen_value_bytes
            .is_none_or(|seen| self.value.len() > seen)
    }

    pub(super) fn lease_to_write(&self) -> i64 {
        if self.is_lease_gone { 0 } else { self.lease }
    }
}

#[derive(Debug, Default)]
pub(super) struct RestorePlan {
    /// The keys that differ, in key order.
    pub(super) differences: Vec<Difference>,
    /// Number of keys that are as the source has them.
    pub(super) unchanged: u64,
    /// The selectors for which the source has no key.
    pub(super) empty: Vec<Selector>,
    /// Whether a write has been sent.
    pub(super) was_started: bool,
}

impl RestorePlan {
    pub(super) fn writes(&self) -> usize {
        self.differences.iter().filter(|it| it.is_write()).count()
    }
}

/// `selection` is disjoint and in order.
pub(super) async fn compare(
    source: &impl Readable,
    cluster: &impl Writable,
    selection: &[Selector],
    policy: RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let mut plan = RestorePlan::default();
    let mut leases = HashMap::from([(0, true)]);
    for selector in selection {
        let (mut earlier, mut current) =
            (Pager::new(source, selector), Pager::new(cluster, selector));
        if earlier.peek().await?.is_none() {
            // The selectors of a namespace are not typed, so they have no mistakes.
            let is_typed = !policy.is_namespace;
            if policy.deletes_newer && is_typed && current.peek().await?.is_some() {
                return Err(Failure::error(format!(
                    "the source has no {selector}, so --delete-newer would delete all of them: check the key and the target, or use `etcdctl del`"
                )));
            }
            plan.empty.push(selector.clone());
        }
        loop {
            let order = match (earlier.peek().await?, current.peek().await?) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(was), Some(is)) => was.key.cmp(&is.key),
            };
            let was = order.is_le().then(|| earlier.page.pop_front()).flatten();
            let is = order.is_ge().then(|| current.page.pop_front()).flatten();
            let lease = was.as_ref().map_or(0, |was| was.lease);
            // A lease with a key exists.
            let is_attached = is.as_ref().is_some_and(|is| is.lease == lease);
            if !is_attached && !leases.contains_key(&lease) {
                leases.insert(lease, cluster.has_lease(lease).await?);
            }
            let is_lease_gone = !is_attached && !leases[&lease];
            let found = difference(was, is, is_lease_gone, policy);
            if found
                .as_ref()
                .is_none_or(|it| it.action == RestoreAction::Unchanged)
            {
                plan.unchanged += 1;
            }
            plan.differences.extend(found);
        }
    }
    if plan.empty.len() == selection.len() {
        let selectors: Vec<_> = selection.iter().map(Selector::to_string).collect();
        return Err(Failure::error(format!(
            "nothing to restore: the source has no {}; check the key and the target",
            selectors.join(" and no ")
        )));
    }
    Ok(plan)
}

fn difference(
    was: Option<KeyValueFields>,
    is: Option<KeyValueFields>,
    is_lease_gone: bool,
    policy: RestorePolicy,
) -> Option<Difference> {
    let action = match (&was, &is) {
        (None, _) if policy.deletes_newer => RestoreAction::Delete,
        (None, _) => RestoreAction::Keep,
        (Some(_), _) if is_lease_gone && !policy.detaches => RestoreAction::Skip,
        (Some(_), None) => RestoreAction::Create,
        (Some(was), Some(is)) => {
            let lease = if is_lease_gone { 0 } else { was.lease };
            if is.value == was.value && is.lease == lease {
                policy.is_namespace.then_some(RestoreAction::Unchanged)?
            } else {
                RestoreAction::Update
            }
        }
    };
    let (value, lease) = match &was {
        Some(was) if action != RestoreAction::Skip => (&was.value[..], was.lease),
        was => (&[][..], was.as_ref().map_or(0, |was| was.lease)),
    };
    let seen_revision = is.as_ref().map_or(0, |is| is.mod_revision);
    // Copied, or they would keep their whole page in memory.
    Some(Difference {
        key: Bytes::copy_from_slice(&was.as_ref().or(is.as_ref())?.key),
        action,
        seen_value_bytes: is.as_ref().map(|is| is.value.len()),
        seen_revision,
        intact_revision: seen_revision,
        create_revision: was.as_ref().map_or(0, |was| was.create_revision),
        value: Bytes::copy_from_slice(value),
        lease,
        is_lease_gone,
        status: WriteStatus::Pending,
    })
}

/// The keys of a selector in order.
pub(super) struct Pager<'a, R> {
    keys: &'a R,
    page: VecDeque<KeyValueFields>,
    /// The request for the next page, if there is one.
    next: Option<RangeRequest>,
}

impl<'a, R: Readable> Pager<'a, R> {
    pub(super) fn new(keys: &'a R, selector: &Selector) -> Self {
        let first = RangeRequest {
            key: selector.key.clone(),
            range_end: selector.range_end(),
            limit: FIRST_PAGE_KEYS,
            ..RangeRequest::default()
        };
        Self {
            keys,
            page: VecDeque::new(),
            next: Some(first),
        }
    }

    /// Reads no values.
    pub(super) fn of_keys(keys: &'a R, selector: &Selector) -> Self {
        let mut pager = Self::new(keys, selector);
        pager.next = pager.next.map(|first| RangeRequest {
            keys_only: true,
            ..first
        });
        pager
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValueFields>, Error> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    async fn peek(&mut self) -> Result<Option<&KeyValueFields>, Error> {
        while self.page.is_empty()
            && let Some(mut request) = self.next.take()
        {
            match self.keys.range(request.clone()).await {
                Ok(response) => {
                    self.page = response
                        .kvs
                        .into_iter()
                        .map(KeyValue::into_fields)
                        .collect();
                    let Some(last) = self.page.back().filter(|_| response.more) else {
                        break;
                    };
                    request.key = [&last.key[..], &[0]].concat().into();
                    let sizes = self.page.iter().map(|it| it.key.len() + it.value.len());
                    request.limit = if sizes.sum::<usize>() > PAGE_BYTES {
                        (request.limit / 2).max(1)
                    } else {
                        (request.limit * 2).min(PAGE_KEYS_MAX)
                    };
                }
                // Large values after many small ones also show as a timeout.
                Err(error)
                    if request.limit > 1
                        && (is_too_large(&error) || error == Error::DeadlineExceeded) =>
                {
                    request.limit = (request.limit / 16).max(1);
                }
                Err(error) => return Err(error),
            }
            self.next = Some(request);
        }
        Ok(self.page.front())
    }
}
