//! The conditions of a transaction.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::MvccError;
use super::leaf::{Found, Head};
use super::range::KeyRange;
use super::read::{BATCH_BYTES, StateReader};
use super::record::fields;
use etcd_base::pb::etcdserverpb::Compare;
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_base::types::Revision;

/// Whether all conditions are met.
pub(super) fn hold(reader: &StateReader<'_>, compares: &[Compare]) -> Result<bool, MvccError> {
    for compare in compares {
        if !holds(reader, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a condition is met for every key in its range. An empty range counts as one missing key:
/// its metadata is 0, and no condition on its value is met.
fn holds(reader: &StateReader<'_>, compare: &Compare) -> Result<bool, MvccError> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    if target(compare) == Some(CompareTarget::Value) {
        return values_hold(reader, compare, &range);
    }
    let mut missing = true;
    let broken = reader.tree.walk(&range, reader.revision, 0, |found| {
        missing = false;
        if result(compare, number(compare, Some(&found))) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    Ok(broken.is_continue() && (!missing || result(compare, number(compare, None))))
}

/// Reads records in batches, which share a transaction of the database.
fn values_hold(
    reader: &StateReader<'_>,
    compare: &Compare,
    range: &KeyRange<'_>,
) -> Result<bool, MvccError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    let broken = reader.tree.walk(range, reader.revision, 0, |found| {
        if batch.len() >= reader.tree.limits.batch_keys || bytes >= BATCH_BYTES {
            match batch_holds(reader, compare, &batch) {
                Ok(true) => batch.clear(),
                other => return ControlFlow::Break(other),
            }
            bytes = 0;
        }
        batch.push(found.revision);
        bytes += u64::from(found.record_bytes);
        ControlFlow::Continue(())
    });
    broken
        .break_value()
        .unwrap_or_else(|| Ok(!batch.is_empty() && batch_holds(reader, compare, &batch)?))
}

fn batch_holds(
    reader: &StateReader<'_>,
    compare: &Compare,
    revisions: &[Revision],
) -> Result<bool, MvccError> {
    let wanted = match &compare.target_union {
        Some(TargetUnion::Value(value)) => value.as_ref(),
        _ => &[],
    };
    // After an error they are read one by one: a corrupt record behind one that fails the condition
    // must not matter.
    let records = (revisions.len() > 1).then(|| reader.values.records(revisions, false).ok());
    let mut records = records.flatten().into_iter().flatten();
    for &revision in revisions {
        let record = records
            .next()
            .flatten()
            .map_or_else(|| reader.record(revision, reader.revision), Ok)?;
        if !result(
            compare,
            fields(revision, &record)?.value.as_ref().cmp(wanted),
        ) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Compares metadata, which is 0 for a missing key. At the current revision the index has all of
/// it.
fn number(compare: &Compare, found: Option<&Found<'_>>) -> Ordering {
    let head = found.and_then(|found| found.head.as_ref());
    let head = |field: fn(&Head) -> i64| head.map_or(0, field);
    let wanted = wanted_number(compare);
    match target(compare) {
        Some(CompareTarget::Version) => head(|head| head.version).cmp(&wanted),
        Some(CompareTarget::Create) => head(|head| head.create_revision).cmp(&wanted),
        Some(CompareTarget::Mod) => head(|head| head.revision.main).cmp(&wanted),
        Some(CompareTarget::Lease) => head(|head| head.lease).cmp(&wanted),
        Some(CompareTarget::Value) | None => Ordering::Equal,
    }
}

/// The number to compare with; 0 if the condition has one of another type.
fn wanted_number(compare: &Compare) -> i64 {
    match (target(compare), &compare.target_union) {
        (Some(CompareTarget::Version), Some(TargetUnion::Version(number)))
        | (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
        | (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
        | (Some(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    }
}

fn target(compare: &Compare) -> Option<CompareTarget> {
    CompareTarget::try_from(compare.target).ok()
}

fn result(compare: &Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
