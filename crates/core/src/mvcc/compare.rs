//! The conditions of a transaction.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::MvccError;
use super::leaf::{Found, Head};
use super::range::KeyRange;
use super::read::StateReader;
use super::record::fields;
use etcd_base::pb::etcdserverpb::Compare;
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

/// Whether all conditions are met.
pub(super) fn hold(reader: &StateReader<'_>, compares: &[Compare]) -> Result<bool, MvccError> {
    for compare in compares {
        if !holds(reader, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a condition is met for every key in its range. An empty range counts as one missing key: its metadata is 0,
/// and no condition on its value is met.
fn holds(reader: &StateReader<'_>, compare: &Compare) -> Result<bool, MvccError> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    let mut missing = true;
    let broken = reader.tree.walk(&range, reader.revision, 0, |found| {
        missing = false;
        match key_holds(reader, compare, &found) {
            Ok(true) => ControlFlow::Continue(()),
            other => ControlFlow::Break(other),
        }
    });
    match broken {
        ControlFlow::Break(result) => result,
        ControlFlow::Continue(()) if !missing => Ok(true),
        ControlFlow::Continue(()) if target(compare) == Some(CompareTarget::Value) => Ok(false),
        ControlFlow::Continue(()) => Ok(result(compare, number(compare, None))),
    }
}

fn key_holds(
    reader: &StateReader<'_>,
    compare: &Compare,
    found: &Found<'_>,
) -> Result<bool, MvccError> {
    let value = match target(compare) {
        Some(CompareTarget::Value) => {
            let record = reader.record(found.revision, reader.revision)?;
            let wanted = match &compare.target_union {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            };
            fields(found.revision, &record)?.value.as_ref().cmp(wanted)
        }
        _ => number(compare, Some(found)),
    };
    Ok(result(compare, value))
}

/// Compares metadata, which is 0 for a missing key. At the current revision the index has all of it.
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
