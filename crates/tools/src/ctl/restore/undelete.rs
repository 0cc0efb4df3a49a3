//! `--undelete`: finds the last deletion of a key, and plans the return of what it has removed.
//!
//! The deletion of a Kubernetes object begins when it is marked as terminating, and takes its
//! dependents along.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use super::kubernetes::cascade::{self, Cascade};
use super::kubernetes::object::{Metadata, is_object, is_terminating};
use super::plan::{Planner, Precondition, RestorePlan, RestorePolicy, SkipReason, Wanted};
use crate::past::{
    PastSource, Registry, Selector, StateOrigin, Writable, describe_period, shown_time,
};
use etcd_archive::{ChangeCoverage, ChangeQuery, KeyChange, Moment, Period, Target};
use etcd_base::go::quote;
use etcd_cli::exit::Failure;

/// After this long without a deletion, the garbage collector has finished with an owner.
const QUIET_MILLISECONDS: i64 = 10_000;
/// How long it takes at most for all dependents of an owner.
const CASCADE_MILLISECONDS_MAX: i64 = 3_600_000;

/// `accepts_earlier`: a deletion will do although the source may lack a later one.
pub(super) async fn plan(
    source: &PastSource,
    cluster: &impl Writable,
    key: &Bytes,
    accepts_earlier: bool,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let registry = &policy.registry;
    let is_present = cluster.get(key).await?.is_some();
    let first = last_deletion(source, key, registry, is_present, accepts_earlier).await?;
    let mut plan = RestorePlan::new(StateOrigin {
        kind: source.kind(),
        revision: first.revision - 1,
        time: None,
    });
    let mut note = format!("The deletion began at revision {}", first.revision);
    note.extend(shown_time(first.time).map(|time| format!(", {time}")));
    note.extend((!first.user.is_empty()).then(|| format!(", by the user {}", quote(&first.user))));
    plan.notes.push(note);
    let value = first
        .previous
        .as_ref()
        .map(|it| &it.value[..])
        .unwrap_or_default();
    let wanted = match registry.path(key).filter(|_| is_object(value)) {
        None => vec![Wanted::new(
            key,
            first.previous.as_ref(),
            Precondition::Always,
        )],
        Some(path)
            if (path.is_namespace() || path.is_definition()) && Metadata::of(value).is_none() =>
        {
            return Err(Failure::error(format!(
                "{} is encrypted, so it does not show when its deletion began: find its first change with `etcdctl history`, and use --undo",
                quote(key)
            )));
        }
        Some(_) => {
            let state = source.state_before(&first).await?;
            let cascade = cascade::of(&state, cluster, registry, key).await?;
            drop(state);
            with_encrypted(source, cascade, &first, registry).await?
        }
    };
    Planner::new(cluster, policy, &mut plan)
        .add_all(wanted)
        .await?;
    Ok(plan)
}

/// The change with which it began.
async fn last_deletion(
    source: &PastSource,
    key: &Bytes,
    registry: &Registry,
    is_present: bool,
    accepts_earlier: bool,
) -> Result<KeyChange, Failure> {
    source.timeline_of(Target::Latest).await?;
    let is_ending = |value: &[u8]| registry.contains(key) && is_terminating(value);
    let (selectors, mut coverage) = ([Selector::exact(key.clone())], ChangeCoverage::default());
    let mut has_ended = false;
    for since in source.beginnings() {
        let (mut first, mut is_back) = (None, false);
        let mut note = |change: KeyChange| {
            if change.is_discarded {
                return Ok(());
            }
            is_back = change.pair.as_ref().is_some_and(|it| !is_ending(&it.value));
            has_ended |= !is_back;
            if !is_back
                && change
                    .previous
                    .as_ref()
                    .is_some_and(|it| !is_ending(&it.value))
            {
                first = Some(change);
            }
            Ok(())
        };
        let query = ChangeQuery {
            selects: &|it| it == key,
            period: Period { since, until: None },
            needs_previous: true,
        };
        coverage = source.changes(&selectors, query, None, &mut note).await?;
        if is_back && !is_present && !accepts_earlier {
            return Err(Failure::error(format!(
                "the {} ends before the last deletion of {}: {}",
                source.kind(),
                quote(key),
                source.alternative()
            )));
        }
        let Some(first) = first else { continue };
        let mut periods = coverage.periods.iter();
        let own =
            periods.rfind(|it| it.timeline == first.timeline && it.after_revision < first.revision);
        let doubt = coverage
            .fault
            .unwrap_or("the archive has a gap after it".to_owned());
        return match own.is_none_or(|it| !it.has_end).then_some(doubt) {
            Some(doubt) if !accepts_earlier => Err(Failure::error(format!(
                "{} was deleted at revision {}, but perhaps again later, because {doubt}: add --accept-earlier to undo that deletion",
                quote(key),
                first.revision
            ))),
            _ => Ok(first),
        };
    }
    let periods = Vec::from_iter(coverage.periods.iter().map(describe_period));
    let what = if has_ended {
        "only the end of the deletion"
    } else {
        "no deletion"
    };
    let mut message = format!("the {} has {what} of {}", source.kind(), quote(key));
    message
        .extend((!periods.is_empty()).then(|| format!("; it covers {}", periods.join(", and "))));
    message.extend(coverage.fault.map(|fault| format!("; {fault}")));
    Err(Failure::error(format!(
        "{message}. Check the key with `etcdctl history --deleted --prefix`, or {}",
        source.alternative()
    )))
}

/// Adds the encrypted objects that were deleted along with the others. They hide their owners.
async fn with_encrypted(
    source: &PastSource,
    cascade: Cascade,
    first: &KeyChange,
    registry: &Registry,
) -> Result<Vec<Wanted>, Failure> {
    let Cascade {
        mut certain,
        possible,
        owns_encrypted,
    } = cascade;
    if possible.is_empty() {
        return Ok(certain);
    }
    let keys = certain
        .iter()
        .chain(possible.iter().filter_map(|it| it.first()));
    let keys = HashSet::<Bytes>::from_iter(keys.map(|it| it.key.clone()));
    let mut times = HashMap::new();
    let began = first.time.latest;
    let query = ChangeQuery {
        selects: &|key| keys.contains(key),
        period: Period {
            since: Some(Moment::Revision(first.revision)),
            until: (began != 0).then_some(Moment::Time(began + CASCADE_MILLISECONDS_MAX)),
        },
        needs_previous: false,
    };
    let mut note = |change: KeyChange| {
        if change.pair.is_none() {
            times
                .entry(Bytes::copy_from_slice(&change.key))
                .or_insert(change.time);
        }
        Ok(())
    };
    let whole = [Selector::prefix(registry.0.clone())];
    source
        .changes(&whole, query, first.timeline, &mut note)
        .await?;
    let ends = certain.iter().filter_map(|it| times.get(&it.key));
    let mut end = ends.map(|time| time.latest).fold(began, i64::max);
    let timed = possible
        .into_iter()
        .filter_map(|it| Some((*times.get(&it.first()?.key)?, it)));
    let mut timed = Vec::from_iter(timed);
    timed.sort_by_key(|(time, _)| time.earliest);
    for (time, mut objects) in timed {
        if time.earliest > end + QUIET_MILLISECONDS && end != 0 {
            break;
        }
        end = end.max(time.latest);
        if owns_encrypted {
            objects[0].precondition = Precondition::GoneAlongside;
        } else {
            objects.truncate(1);
            objects[0].precondition = Precondition::Never(SkipReason::OwnerUnknown);
        }
        certain.extend(objects);
    }
    certain.sort_by(|a, b| a.key.cmp(&b.key));
    certain.dedup_by(|a, b| a.key == b.key);
    Ok(certain)
}
