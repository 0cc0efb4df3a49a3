//! Compacts early, if permitted, when the database approaches its quota, and disarms the NOSPACE
//! alarm once space is available.

use std::sync::Arc;
use std::time::Duration;

use crate::node::disk_space::DiskSpace;
use crate::node::observer::Observer;
use crate::node::repair::state::RepairTracker;
use crate::node::space_alarm::SpaceAlarm;
use crate::node::tasks::compaction::Compactor;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::types::{MemberId, RestoreId};
use etcd_core::reaction::early_compaction::{self, EarlyCompaction, Fill, SAMPLES, SizeSample};
use etcd_core::reaction::space_alarm::{self, AlarmSource, AlarmVerdict, CommitHistory, has_room};

/// The interval of [`Fill::samples`].
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct QuotaMonitor {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) compactor: Compactor,
    pub(crate) space_alarm: Arc<SpaceAlarm>,
    pub(crate) tracker: Arc<RepairTracker>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) quota_bytes: Option<i64>,
    /// Only where history is compacted automatically: elsewhere clients may need it.
    pub(crate) compacts_early: bool,
}

impl QuotaMonitor {
    /// Never ends.
    pub(crate) async fn run(self) {
        let quota_bytes = self.quota_bytes.unwrap_or(i64::MAX);
        let mut samples = Vec::new();
        let mut commits = CommitHistory::default();
        loop {
            Box::pin(self.record_end_of_alarm()).await;
            tokio::time::sleep(INTERVAL).await;
            let view = self.observer.view();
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
                has_alarm: self
                    .alarms()
                    .any(|(_, source)| source != AlarmSource::Operator),
            };
            // Neither pending entries of an earlier leader nor pruning may be about to make room.
            let is_settled = view.counted_bytes == view.size_bytes
                && view.applied_term == self.observer.status().led_term;
            drop(view);
            if is_settled
                && let EarlyCompaction::Compact { revision_max } = early_compaction::judge(fill)
            {
                self.compact_early(fill, revision_max).await;
            }
            self.end_alarms(quota_bytes, &mut commits).await;
        }
    }

    /// Removes up to the older half of the history's bytes.
    async fn compact_early(&self, fill: Fill<'_>, revision_max: i64) {
        let view = self.observer.view().mvcc.clone();
        if !self.compacts_early
            || !self.observer.is_leader()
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
            "current-db-size-bytes" = self.observer.view().size_bytes,
            "history-bytes" = fill.history_bytes,
            "quota-size-bytes" = fill.quota_bytes,
            fix = "raise --quota-backend-bytes or lower --auto-compaction-retention; --auto-compaction-early=false turns this off",
            "compacting history earlier than configured because the database is approaching its quota"
        );
        self.compactor.compact(revision, true).await;
    }

    fn alarms(&self) -> impl Iterator<Item = (MemberId, AlarmSource)> {
        let alarms = self.observer.view().alarms.list(AlarmType::Nospace as i32);
        let members = alarms.into_iter().map(|it| MemberId(it.member_id));
        members.map(|member| (member, self.source(member)))
    }

    fn source(&self, member: MemberId) -> AlarmSource {
        let identity = &self.observer.identity;
        let membership = &self.observer.view().membership;
        // A restore forgets the former members. Without a quota, an unknown ID is more likely the
        // operator's choice.
        let has_quota = self.quota_bytes.is_some();
        let may_be_former = membership.is_removed(member)
            || has_quota
                && member.0 != 0
                && identity.restore_id.is_some_and(RestoreId::is_of_snapshot);
        if member == identity.member_id {
            // Without a quota, only a full disk makes a member raise one.
            let had_cause = has_quota || self.tracker.state().has_disk_alarm;
            if had_cause && self.space_alarm.is_raised() {
                AlarmSource::ThisMember
            } else {
                AlarmSource::Operator
            }
        } else if self.observer.is_connected(member) {
            AlarmSource::ConnectedMember
        } else if membership.member(member).is_some() || may_be_former {
            AlarmSource::AbsentMember
        } else {
            AlarmSource::Operator
        }
    }

    async fn end_alarms(&self, quota_bytes: i64, commits: &mut CommitHistory) {
        if self.alarms().next().is_none() {
            *commits = CommitHistory::default();
            return;
        }
        // A member that is behind sees past alarms and sizes.
        if self.observer.status().leader == 0 || self.proposals.read_index().await.is_err() {
            return;
        }
        let stalled =
            commits.stalled_members(&self.proposals.replication().await.unwrap_or_default());
        for (member, mut source) in self.alarms() {
            if source == AlarmSource::ConnectedMember && stalled.contains(&member) {
                source = AlarmSource::AbsentMember;
            }
            let size_bytes = self.observer.view().size_bytes;
            // A learner raises no alarm, but may have one from upstream etcd or from old data.
            let has_space = !self.observer.is_voter()
                || has_room(size_bytes, quota_bytes) && !self.disk_space.blocks_writes();
            if space_alarm::judge(source, has_space, self.observer.is_leader())
                == AlarmVerdict::Disarm
            {
                tracing::info!(
                    "member-id" = %member,
                    "current-db-size-bytes" = size_bytes,
                    "quota-size-bytes" = quota_bytes,
                    "the database is below its quota again; disarming alarm"
                );
                self.space_alarm.disarm(member).await;
            }
        }
    }

    /// Records that this member has no alarm, so that one which appears in its name is known to be
    /// the operator's.
    async fn record_end_of_alarm(&self) {
        let tracker = &self.tracker;
        let is_over = || !self.space_alarm.is_raised() && !self.disk_space.blocks_writes();
        // The alarm may be in an entry that is not applied yet.
        if !tracker.state().has_raised_no_alarm
            && is_over()
            && self.observer.status().leader != 0
            && self.proposals.read_index_from_raft().await.is_ok()
            && let Ok(_exclusive) = tracker.raising_alarm.try_write()
            && is_over()
        {
            tracker
                .update(|state| (state.has_raised_no_alarm, state.has_disk_alarm) = (true, false));
        }
    }
}
