//! Compacts early, if permitted, when the database approaches its quota, and disarms the NOSPACE
//! alarm once space is available.

use std::time::Duration;

use crate::node::shared::Shared;
use crate::node::tasks::compaction::compact;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::types::{MemberId, RestoreId};
use etcd_core::reaction::early_compaction::{self, EarlyCompaction, Fill, SAMPLES, SizeSample};
use etcd_core::reaction::space_alarm::{self, AlarmSource, AlarmVerdict, CommitHistory, has_room};

/// The interval of [`Fill::samples`].
const INTERVAL: Duration = Duration::from_secs(1);

/// Never ends.
pub(crate) async fn run(proposals: Proposals) {
    let shared = &proposals.shared;
    let quota_bytes = shared.settings.quota_bytes.unwrap_or(i64::MAX);
    let (mut samples, mut commits) = (Vec::new(), CommitHistory::default());
    loop {
        Box::pin(record_end_of_alarm(&proposals)).await;
        tokio::time::sleep(INTERVAL).await;
        let view = shared.view();
        samples.insert(
            0,
            SizeSample {
                size_bytes: view.size_bytes,
                tombstone_bytes: view.tombstone_bytes as i64,
                revision: view.mvcc.revision(),
            },
        );
        samples.truncate(SAMPLES);
        let fill = Fill {
            quota_bytes,
            samples: &samples,
            history_bytes: view.mvcc.everything().total().history_bytes as i64,
            has_alarm: alarms(shared).any(|(_, source)| source != AlarmSource::Operator),
        };
        // Neither pending entries of an earlier leader nor pruning may be about to make room.
        let is_settled =
            view.counted_bytes == view.size_bytes && view.applied_term == shared.status().led_term;
        drop(view);
        if is_settled
            && let EarlyCompaction::Compact { revision_max } = early_compaction::judge(fill)
        {
            compact_early(&proposals, fill, revision_max).await;
        }
        end_alarms(&proposals, quota_bytes, &mut commits).await;
    }
}

/// Removes up to the older half of the history's bytes. Only where history is compacted
/// automatically: elsewhere clients may need it.
async fn compact_early(proposals: &Proposals, fill: Fill<'_>, revision_max: i64) {
    let (shared, settings) = (&proposals.shared, &proposals.shared.settings);
    let view = shared.view().mvcc.clone();
    if settings.auto_compaction.is_none()
        || !settings.compacts_early
        || !shared.is_leader()
        || revision_max <= view.compact_revision()
    {
        return;
    }
    let found = tokio::task::spawn_blocking(move || view.revision_freeing_half()).await;
    let Ok(Some(revision)) = found else {
        return;
    };
    let revision = revision.min(revision_max);
    tracing::warn!(
        revision,
        "current-db-size-bytes" = shared.view().size_bytes,
        "history-bytes" = fill.history_bytes,
        "quota-size-bytes" = fill.quota_bytes,
        fix = "raise --quota-backend-bytes or lower --auto-compaction-retention; --auto-compaction-early=false turns this off",
        "compacting history earlier than configured because the database is approaching its quota"
    );
    compact(proposals, revision, true).await;
}

fn alarms(shared: &Shared) -> impl Iterator<Item = (MemberId, AlarmSource)> {
    let alarms = shared.view().alarms.list(AlarmType::Nospace as i32);
    let members = alarms.into_iter().map(|it| MemberId(it.member_id));
    members.map(|member| (member, source(shared, member)))
}

fn source(shared: &Shared, member: MemberId) -> AlarmSource {
    let (identity, membership) = (&shared.identity, &shared.view().membership);
    // A restore forgets the former members. Without a quota, an unknown ID is more likely the
    // operator's choice.
    let has_quota = shared.settings.quota_bytes.is_some();
    let may_be_former = membership.is_removed(member)
        || has_quota && member.0 != 0 && identity.restore_id.is_some_and(RestoreId::is_of_snapshot);
    if member == identity.member_id {
        // Without a quota, only a full disk makes a member raise one.
        let had_cause = has_quota || shared.repairs.state().has_disk_alarm;
        if had_cause && shared.has_raised_no_space() {
            AlarmSource::ThisMember
        } else {
            AlarmSource::Operator
        }
    } else if shared.is_connected(member) {
        AlarmSource::ConnectedMember
    } else if membership.member(member).is_some() || may_be_former {
        AlarmSource::AbsentMember
    } else {
        AlarmSource::Operator
    }
}

async fn end_alarms(proposals: &Proposals, quota_bytes: i64, commits: &mut CommitHistory) {
    let shared = &proposals.shared;
    if alarms(shared).next().is_none() {
        *commits = CommitHistory::default();
        return;
    }
    // A member that is behind sees past alarms and sizes.
    if shared.status().leader == 0 || proposals.read_index().await.is_err() {
        return;
    }
    let stalled = commits.stalled_members(&proposals.replication().await.unwrap_or_default());
    for (member, mut source) in alarms(shared) {
        if source == AlarmSource::ConnectedMember && stalled.contains(&member) {
            source = AlarmSource::AbsentMember;
        }
        let size_bytes = shared.view().size_bytes;
        // A learner raises no alarm, but may have one from upstream etcd or from old data.
        let has_space = !shared.is_voter()
            || has_room(size_bytes, quota_bytes) && !shared.disk_space.blocks_writes();
        if space_alarm::judge(source, has_space, shared.is_leader()) == AlarmVerdict::Disarm {
            tracing::info!(
                "member-id" = %member,
                "current-db-size-bytes" = size_bytes,
                "quota-size-bytes" = quota_bytes,
                "the database is below its quota again; disarming alarm"
            );
            proposals
                .set_alarm(AlarmAction::Deactivate, AlarmType::Nospace, member)
                .await;
        }
    }
}

/// Records that this member has no alarm, so that one which appears in its name is known to be the
/// operator's.
async fn record_end_of_alarm(proposals: &Proposals) {
    let (shared, repairs) = (&proposals.shared, &proposals.shared.repairs);
    let is_over = || !shared.has_raised_no_space() && !shared.disk_space.blocks_writes();
    // The alarm may be in an entry that is not applied yet.
    if !repairs.state().has_raised_no_alarm
        && is_over()
        && shared.status().leader != 0
        && proposals.read_index_from_raft().await.is_ok()
        && let Ok(_exclusive) = repairs.raising_alarm.try_write()
        && is_over()
    {
        repairs.update(|state| (state.has_raised_no_alarm, state.has_disk_alarm) = (true, false));
    }
}
