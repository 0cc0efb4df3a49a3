//! [`SpaceAlarm`]: the NOSPACE alarm that this member raises by itself.

use std::sync::Arc;

use crate::node::observer::Observer;
use crate::node::repair::state::RepairTracker;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::types::MemberId;
use etcd_platform::logging::message_id;

pub(crate) struct SpaceAlarm {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    tracker: Arc<RepairTracker>,
    quota_bytes: Option<i64>,
}

impl SpaceAlarm {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        tracker: Arc<RepairTracker>,
        quota_bytes: Option<i64>,
    ) -> Self {
        Self {
            observer,
            proposals,
            tracker,
            quota_bytes,
        }
    }

    /// Whether this member, and not the operator, has raised an alarm in its name.
    pub(crate) fn is_raised(&self) -> bool {
        self.observer.has_no_space_alarm() && !self.tracker.state().has_raised_no_alarm
    }

    /// A learner keeps applying instead: it must not stop the voters.
    pub(crate) async fn raise_for_quota(&self) {
        if !self.observer.is_voter() {
            return;
        }
        // Log it only for the first rejected call.
        if !self.observer.view().alarms.is_raised(AlarmType::Nospace) {
            tracing::warn!(
                message_id = message_id::QUOTA_EXCEEDED,
                "quota-size-bytes" = self.quota_bytes.unwrap_or_default(),
                "message exceeded backend quota; raising alarm"
            );
        }
        self.raise().await;
    }

    /// Also records that the member, not an operator, has raised it, so that it can be disarmed
    /// when space is available again.
    pub(crate) async fn raise(&self) {
        // Hold the lock until the entry is applied, so that an alarm that is not active yet is not
        // mistaken for a cleared one.
        let _raising = self.tracker.raising_alarm.read().await;
        self.tracker
            .update(|state| state.has_raised_no_alarm = false);
        self.tracker.save_in_background().await;
        self.set(AlarmAction::Activate, self.observer.id()).await;
    }

    pub(crate) async fn disarm(&self, member: MemberId) {
        self.set(AlarmAction::Deactivate, member).await;
    }

    async fn set(&self, action: AlarmAction, member: MemberId) {
        self.proposals
            .set_alarm(action, AlarmType::Nospace, member)
            .await;
    }
}
