//! Compacts early, if permitted, when the database approaches its quota, and disarms the NOSPACE alarm once space is
//! available.

use std::time::Duration;

use crate::node::proposals::Proposals;
use crate::node::shared::Shared;
use crate::node::tasks::compaction::compact;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::types::MemberId;

/// Interval at which the size is compared.
const INTERVAL: Duration = Duration::from_secs(1);
/// Share of the quota below which writes are accepted again. With less room, the next ones would raise the alarm again.
const ROOM_PERCENT: i64 = 90;
/// Share of the quota from which a database counts as nearly full if it would fill within [`EARLY_INTERVALS`].
const EARLY_PERCENT: i64 = 75;
/// Number of intervals over which growth is extrapolated. From [`ROOM_PERCENT`] on, any growth counts.
const EARLY_INTERVALS: i64 = 10;
/// Share of the quota that history must take to be worth losing.
const HISTORY_PERCENT_MIN: i64 = 1;

/// Never ends.
pub(crate) async fn run(proposals: Proposals) {
    let shared = &proposals.shared;
    let quota_bytes = shared.settings.quota_bytes.unwrap_or(i64::MAX);
    let mut earlier_bytes = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let view = shared.view();
        let size_bytes = view.size_bytes;
        let fill = Fill {
            quota_bytes,
            size_bytes,
            growth_bytes: size_bytes - earlier_bytes.replace(size_bytes).unwrap_or(size_bytes),
            history_bytes: view.mvcc.everything().total().history_bytes as i64,
            has_alarm: view
                .alarms
                .list(AlarmType::Nospace as i32)
                .into_iter()
                .next()
                .is_some(),
        };
        drop(view);
        if fill.needs_compaction() && compact_early(&proposals, fill).await {
            // Writers may refill within one interval what this has freed.
            earlier_bytes = Some(size_bytes - fill.history_bytes / 2);
        }
        // Without a quota, an alarm that no full disk has caused is the operator's.
        let (has_quota, repairs) = (quota_bytes < i64::MAX, &shared.repairs);
        if !fill.has_alarm && !shared.disk_space.blocks_writes() {
            repairs.update(|state| state.has_disk_alarm = false);
        } else if size_bytes < fill.percent(ROOM_PERCENT)
            && (has_quota || repairs.state().has_disk_alarm)
        {
            end_alarms(&proposals, quota_bytes).await;
        }
    }
}

/// How full the database is.
#[derive(Clone, Copy, Debug)]
struct Fill {
    quota_bytes: i64,
    size_bytes: i64,
    /// Growth in the last interval.
    growth_bytes: i64,
    /// What a compaction of everything would free.
    history_bytes: i64,
    has_alarm: bool,
}

impl Fill {
    fn percent(self, percent: i64) -> i64 {
        self.quota_bytes / 100 * percent
    }

    /// Whether writes are about to be rejected, or are, and a compaction helps.
    fn needs_compaction(self) -> bool {
        let room_bytes = self.percent(ROOM_PERCENT);
        let helps = if self.has_alarm {
            self.size_bytes >= room_bytes && self.size_bytes - self.history_bytes < room_bytes
        } else if self.size_bytes >= room_bytes {
            self.growth_bytes > 0
        } else {
            self.size_bytes >= self.percent(EARLY_PERCENT)
                && self.size_bytes + EARLY_INTERVALS * self.growth_bytes >= self.quota_bytes
        };
        helps && self.history_bytes >= self.percent(HISTORY_PERCENT_MIN)
    }
}

/// Removes the older half of the history's bytes. Only where history is compacted automatically: elsewhere clients may need it.
/// Returns whether it is gone.
async fn compact_early(proposals: &Proposals, fill: Fill) -> bool {
    let settings = &proposals.shared.settings;
    if settings.auto_compaction.is_none()
        || !settings.compacts_early
        || !proposals.shared.is_leader()
    {
        return false;
    }
    let view = proposals.shared.view().mvcc.clone();
    let found = tokio::task::spawn_blocking(move || view.revision_freeing_half()).await;
    let Ok(Some(revision)) = found else {
        return false;
    };
    tracing::warn!(
        revision,
        "current-db-size-bytes" = fill.size_bytes,
        "history-bytes" = fill.history_bytes,
        "quota-size-bytes" = fill.quota_bytes,
        fix = "raise --quota-backend-bytes or lower --auto-compaction-retention; --auto-compaction-early=false turns this off",
        "compacting history earlier than configured because the database is approaching its quota"
    );
    compact(proposals, revision, true).await
}

async fn end_alarms(proposals: &Proposals, quota_bytes: i64) {
    let shared = &proposals.shared;
    let view = shared.view();
    for alarm in view.alarms.list(AlarmType::Nospace as i32) {
        let member = MemberId(alarm.member_id);
        if is_judged_here(shared, member) && !shared.disk_space.blocks_writes() {
            tracing::info!(
                "member-id" = %member,
                "current-db-size-bytes" = view.size_bytes,
                "quota-size-bytes" = quota_bytes,
                "the database is below its quota again; disarming alarm"
            );
            proposals
                .set_alarm(AlarmAction::Deactivate, AlarmType::Nospace, member)
                .await;
        }
    }
}

/// Whether this member decides about an alarm. Each decides about its own: quotas may differ, and upstream etcd's file does not
/// shrink. The leader decides for unreachable members, which raise the alarm again if necessary.
fn is_judged_here(shared: &Shared, member: MemberId) -> bool {
    member == shared.identity.member_id || shared.is_leader() && !shared.is_connected(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_compaction_runs_only_if_it_keeps_writes_possible() {
        for (size_bytes, growth_bytes, history_bytes, has_alarm, expected) in [
            (800, 0, 400, false, false),
            (800, 5, 400, false, false),
            (800, 20, 400, false, true),
            (800, 500, 0, false, false),
            (500, 400, 400, false, false),
            (950, 0, 400, false, false),
            (950, 1, 400, false, true),
            (950, 1, 9, false, false),
            (1_000, 0, 400, true, true),
            (1_000, 0, 50, true, false),
            (850, 0, 400, true, false),
        ] {
            let fill = Fill {
                quota_bytes: 1_000,
                size_bytes,
                growth_bytes,
                history_bytes,
                has_alarm,
            };
            assert_eq!(fill.needs_compaction(), expected, "{fill:?}");
        }
    }
}
