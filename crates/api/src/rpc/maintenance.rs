//! The Maintenance service, except for snapshots.

use std::sync::Arc;
use std::time::Instant;

use tonic::Status;

use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::downgrade_request::DowngradeAction;
use etcd_base::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use etcd_base::pb::inspectpb::{ScrubRequest, ScrubResponse};
use etcd_base::pb::membershippb::DowngradeInfoSetRequest;
use etcd_base::types::MemberId;
use etcd_core::auth::Right;
use etcd_core::machine::{Command, Response};
use etcd_http::grpc::Context;
use etcd_member::node::{NodeError, Role};
use etcd_platform::metrics::{self, GaugeGuard};
use etcd_storage::store::Hashing;

impl Services {
    pub(super) async fn alarm(
        &self,
        context: &Context,
        request: AlarmRequest,
    ) -> Result<AlarmResponse, Status> {
        let action = AlarmAction::try_from(request.action);
        // `etcdctl endpoint health` lists the alarms.
        if action == Ok(AlarmAction::Get) && self.node.is_read_replica() {
            self.admit_replica(context)?;
            self.caller(context).await?;
            self.node.read_index().await?;
            return Ok(AlarmResponse {
                header: self.header(),
                alarms: self.node.view().alarms.list(request.alarm),
            });
        }
        self.check_call(context)?;
        if action != Ok(AlarmAction::Get) {
            let caller = self.caller(context).await?;
            self.check_right(&caller, Right::Root)?;
        }
        if action.is_err() {
            return Err(status::unknown_alarm_action(request.action));
        }
        self.propose(context, Command::Alarm(request)).await
    }

    pub(super) async fn status(
        &self,
        context: &Context,
        _: StatusRequest,
    ) -> Result<StatusResponse, Status> {
        self.admit_learner(context)?;
        self.caller(context).await?;
        let status = self.node.status_response();
        let mut errors = Vec::new();
        if status.leader == 0 {
            errors.push("etcdserver: no leader".to_owned());
        }
        let alarms = self.node.view().alarms.list(AlarmType::None as i32);
        errors.extend(alarms.iter().map(alarm_text));
        Ok(StatusResponse { errors, ..status })
    }

    /// The storage version, which follows the cluster version; empty until that is decided.
    pub(super) fn storage_version(&self) -> String {
        let view = self.node.view();
        let version = view.membership.storage_version();
        version.unwrap_or_default().to_owned()
    }

    pub(super) async fn defragment(
        &self,
        context: &Context,
        _: DefragmentRequest,
    ) -> Result<DefragmentResponse, Status> {
        self.caller(context).await?;
        tracing::info!("starting defragment");
        let not_serving = (self.limits.stop_serving_on_defragment).then(|| self.serving.suspend());
        let node = self.node.clone();
        // A task of its own continues if the client gives up.
        let work = tokio::spawn(async move {
            // A compaction acknowledged by another member comes first. Without a leader, there can
            // be none.
            if node.status().leader != 0 {
                let _ = node.read_index().await;
            }
            let result = node.storage.defragment().await;
            drop(not_serving);
            match &result {
                Ok(()) => tracing::info!("finished defragment"),
                Err(error) => tracing::warn!(%error, "failed to defragment"),
            }
            result
        });
        work.await.unwrap_or(Err(NodeError::Stopped))?;
        Ok(DefragmentResponse { header: None })
    }

    pub(super) async fn scrub(
        &self,
        context: &Context,
        _: ScrubRequest,
    ) -> Result<ScrubResponse, Status> {
        self.admit_learner(context)?;
        self.caller(context).await?;
        let scrubbed = self.node.repairs.scrub().await;
        Ok(ScrubResponse {
            header: self.header(),
            ..scrubbed.map_err(|error| status::failed(&*error))?
        })
    }

    pub(super) async fn hash(
        &self,
        context: &Context,
        _: HashRequest,
    ) -> Result<HashResponse, Status> {
        self.caller(context).await?;
        let began = Instant::now();
        let read = self.node.begin_read(&context.meter).await?;
        let view = self.node.storage.freeze(context.remote).await?;
        let header = self.header();
        let _open = GaugeGuard::begin(&metrics::global().open_read_transactions);
        let mut hashing = Hashing::default();
        let hash = loop {
            let frozen = view.get().ok_or_else(status::snapshot_too_slow)?;
            let step = read.step(move |_| (hashing.step(&frozen), hashing));
            let (hash, rest) = step.await?;
            hashing = rest;
            if let Some(hash) = hash.map_err(|error| status::failed(&error))? {
                break hash;
            }
        };
        metrics::global().hash.observe_duration(began.elapsed());
        Ok(HashResponse { header, hash })
    }

    pub(super) async fn hash_kv(
        self: &Arc<Self>,
        context: &Context,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, Status> {
        self.caller(context).await?;
        let began = Instant::now();
        let hash = self
            .node
            .storage
            .hash_kv(&context.meter, request.revision)
            .await?;
        metrics::global()
            .hash_revision
            .observe_duration(began.elapsed());
        Ok(HashKvResponse {
            header: self.header(),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        })
    }

    pub(super) async fn move_leader(
        &self,
        context: &Context,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, Status> {
        self.caller(context).await?;
        let status = self.node.status();
        if status.role != Role::Leader {
            return Err(status::not_leader());
        }
        let target = MemberId(request.target_id);
        let membership = self.node.view().membership.clone();
        if !membership.voters().any(|voter| voter.id == target.0) {
            return Err(status::bad_leader_transferee());
        }
        if target.0 != status.leader {
            self.node.members.transfer_leader(target).await?;
        }
        Ok(MoveLeaderResponse { header: None })
    }

    pub(super) async fn downgrade(
        &self,
        context: &Context,
        request: DowngradeRequest,
    ) -> Result<DowngradeResponse, Status> {
        self.caller(context).await?;
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => {
                self.validate_downgrade(&request.version).await?;
            }
            Ok(DowngradeAction::Enable) => {
                let target = self.validate_downgrade(&request.version).await?;
                self.set_downgrade(context, true, target).await?;
            }
            Ok(DowngradeAction::Cancel) => {
                self.node.read_index().await?;
                if self.node.view().membership.downgrade().enabled {
                    self.set_downgrade(context, false, String::new()).await?;
                }
            }
            Err(_) => return Err(status::unknown_downgrade_action()),
        }
        let view = self.node.view();
        let version = view.membership.version();
        let version = version.ok_or_else(status::no_cluster_version)?;
        let (major_minor, _) = version.rsplit_once('.').unwrap_or((version, ""));
        Ok(DowngradeResponse {
            header: self.header(),
            version: major_minor.to_owned(),
        })
    }

    /// Checks that the given version is a valid target for a downgrade: the minor version before
    /// the cluster's.
    async fn validate_downgrade(&self, version: &str) -> Result<String, Status> {
        let target = semver::Version::parse(version)
            .or_else(|_| semver::Version::parse(&format!("{version}.0")))
            .map_err(|_| status::downgrade_version_format())?;
        self.node.read_index().await?;
        let view = self.node.view();
        if view.membership.witness().is_some() {
            return Err(Status::failed_precondition(
                "etcdserver: etcd does not support a witness: run etcd cluster witness remove first",
            ));
        }
        let cluster = view
            .membership
            .version()
            .and_then(|text| semver::Version::parse(text).ok());
        let cluster = cluster.ok_or_else(status::no_cluster_version)?;
        if !is_downgrade_target(&cluster, &target) {
            return Err(status::downgrade_target());
        }
        if view.membership.downgrade().enabled {
            return Err(status::downgrade_in_progress());
        }
        Ok(semver::Version::new(target.major, target.minor, 0).to_string())
    }

    async fn set_downgrade(
        &self,
        context: &Context,
        enabled: bool,
        ver: String,
    ) -> Result<(), Status> {
        let set = Command::DowngradeInfoSet(DowngradeInfoSetRequest { enabled, ver });
        self.propose::<Response>(context, set).await.map(drop)
    }
}

/// Whether `target` is the minor version before the cluster's, and the data can be converted for
/// it.
fn is_downgrade_target(cluster: &semver::Version, target: &semver::Version) -> bool {
    target.major == cluster.major
        && Some(target.minor) == cluster.minor.checked_sub(1)
        && (target.major, target.minor) >= (3, 5)
}

/// Formats an alarm like etcd.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm);
    let kind = kind.map_or_else(
        |number| number.0.to_string(),
        |kind| kind.as_str_name().to_owned(),
    );
    format!("memberID:{} alarm:{kind}", alarm.member_id)
}

#[cfg(test)]
mod tests {
    use super::is_downgrade_target;

    #[test]
    fn a_downgrade_goes_one_minor_version_down_as_far_as_3_5() {
        let version = |minor| semver::Version::new(3, minor, 0);
        let is_valid = |from, to| is_downgrade_target(&version(from), &version(to));
        assert!(is_valid(7, 6) && is_valid(6, 5));
        assert!(!is_valid(7, 5) && !is_valid(5, 4) && !is_valid(0, 0));
    }
}
