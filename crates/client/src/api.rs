//! Every unary call of the API by name, with etcd's rule for retrying it.

use super::call::{Method, Repeat, has_passed, reworded, within};
use super::{Client, Deadline, Error};
use bytes::Bytes;
use etcd_base::pb::EncodedRangeResponse;
use etcd_base::pb::archivepb::{
    BarrierRequest, BarrierResponse, FollowRequest, FollowResponse, ReportRequest, ReportResponse,
};
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::inspectpb::{
    BackupsRequest, BackupsResponse, ClientsRequest, ClientsResponse, LevelRequest, LevelResponse,
    QuotasRequest, QuotasResponse, SamplesRequest, SamplesResponse, ScrubRequest, ScrubResponse,
    SpaceRequest, SpaceResponse, UsageRequest, UsageResponse,
};
use etcd_base::pb::inspectpb::{
    ChangeTimesRequest, ChangeTimesResponse, RevisionAtRequest, RevisionAtResponse,
    SettingsRequest, SettingsResponse,
};
use tonic::{Status, Streaming};

macro_rules! calls {
    ($package:literal;
     $($name:ident $repeat:ident $path:literal $request:ident => $response:ident;)+) => {
        impl Client {
            $(
                #[doc = concat!("`", $path, "`.")]
                pub async fn $name(
                    &self,
                    request: $request,
                    deadline: Deadline,
                ) -> Result<$response, Error> {
                    let method = Method {
                        path: concat!("/", $package, ".", $path),
                        repeat: Repeat::$repeat,
                    };
                    self.unary(method, request, deadline).await
                }
            )+
        }
    };
}

calls! {
    "etcdserverpb";
    range Safe "KV/Range" RangeRequest => RangeResponse;
    range_encoded Safe "KV/Range" RangeRequest => EncodedRangeResponse;
    put Unsent "KV/Put" PutRequest => PutResponse;
    delete_range Unsent "KV/DeleteRange" DeleteRangeRequest => DeleteRangeResponse;
    txn Unsent "KV/Txn" TxnRequest => TxnResponse;
    compact Unsent "KV/Compact" CompactionRequest => CompactionResponse;

    lease_grant Safe "Lease/LeaseGrant" LeaseGrantRequest => LeaseGrantResponse;
    lease_revoke Safe "Lease/LeaseRevoke" LeaseRevokeRequest => LeaseRevokeResponse;
    lease_time_to_live Safe "Lease/LeaseTimeToLive"
        LeaseTimeToLiveRequest => LeaseTimeToLiveResponse;
    lease_leases Safe "Lease/LeaseLeases" LeaseLeasesRequest => LeaseLeasesResponse;

    member_list Safe "Cluster/MemberList" MemberListRequest => MemberListResponse;
    member_add Unsent "Cluster/MemberAdd" MemberAddRequest => MemberAddResponse;
    // The responses to these are encoded like a list of the members, which is what they contain.
    member_remove Unsent "Cluster/MemberRemove" MemberRemoveRequest => MemberListResponse;
    member_update Unsent "Cluster/MemberUpdate" MemberUpdateRequest => MemberListResponse;
    member_promote Unsent "Cluster/MemberPromote" MemberPromoteRequest => MemberListResponse;

    alarm Safe "Maintenance/Alarm" AlarmRequest => AlarmResponse;
    status Safe "Maintenance/Status" StatusRequest => StatusResponse;
    hash_kv Safe "Maintenance/HashKV" HashKvRequest => HashKvResponse;
    move_leader Safe "Maintenance/MoveLeader" MoveLeaderRequest => MoveLeaderResponse;
    defragment Unsent "Maintenance/Defragment" DefragmentRequest => DefragmentResponse;
    downgrade Unsent "Maintenance/Downgrade" DowngradeRequest => DowngradeResponse;

    auth_enable Unsent "Auth/AuthEnable" AuthEnableRequest => AuthEnableResponse;
    auth_disable Unsent "Auth/AuthDisable" AuthDisableRequest => AuthDisableResponse;
    auth_status Unsent "Auth/AuthStatus" AuthStatusRequest => AuthStatusResponse;
    authenticate Unsent "Auth/Authenticate" AuthenticateRequest => AuthenticateResponse;
    user_add Unsent "Auth/UserAdd" AuthUserAddRequest => AuthUserAddResponse;
    user_get Safe "Auth/UserGet" AuthUserGetRequest => AuthUserGetResponse;
    user_list Safe "Auth/UserList" AuthUserListRequest => AuthUserListResponse;
    user_delete Unsent "Auth/UserDelete" AuthUserDeleteRequest => AuthUserDeleteResponse;
    user_change_password Unsent "Auth/UserChangePassword"
        AuthUserChangePasswordRequest => AuthUserChangePasswordResponse;
    user_grant_role Unsent "Auth/UserGrantRole"
        AuthUserGrantRoleRequest => AuthUserGrantRoleResponse;
    user_revoke_role Unsent "Auth/UserRevokeRole"
        AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse;
    role_add Unsent "Auth/RoleAdd" AuthRoleAddRequest => AuthRoleAddResponse;
    role_get Safe "Auth/RoleGet" AuthRoleGetRequest => AuthRoleGetResponse;
    role_list Safe "Auth/RoleList" AuthRoleListRequest => AuthRoleListResponse;
    role_delete Unsent "Auth/RoleDelete" AuthRoleDeleteRequest => AuthRoleDeleteResponse;
    role_grant_permission Unsent "Auth/RoleGrantPermission"
        AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse;
    role_revoke_permission Unsent "Auth/RoleRevokePermission"
        AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse;
}

// Extensions that upstream etcd lacks.
calls! {
    "inspectpb";
    usage Safe "Inspection/Usage" UsageRequest => UsageResponse;
    revision_at Safe "Inspection/RevisionAt" RevisionAtRequest => RevisionAtResponse;
    change_times Safe "Inspection/ChangeTimes" ChangeTimesRequest => ChangeTimesResponse;
    space Safe "Inspection/Space" SpaceRequest => SpaceResponse;
    level Safe "Inspection/Level" LevelRequest => LevelResponse;
    samples Safe "Inspection/Samples" SamplesRequest => SamplesResponse;
    backups Safe "Inspection/Backups" BackupsRequest => BackupsResponse;
    clients Safe "Inspection/Clients" ClientsRequest => ClientsResponse;
    quotas Safe "Inspection/Quotas" QuotasRequest => QuotasResponse;
    scrub Safe "Inspection/Scrub" ScrubRequest => ScrubResponse;
    settings Safe "Inspection/Settings" SettingsRequest => SettingsResponse;
}

calls! {
    "archivepb";
    barrier Unsent "Archive/Barrier" BarrierRequest => BarrierResponse;
    report_backup Unsent "Archive/Report" ReportRequest => ReportResponse;
}

impl Client {
    /// Reads a single key.
    pub async fn get(
        &self,
        key: impl Into<Bytes>,
        deadline: Deadline,
    ) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        self.range(request, deadline).await
    }

    /// `KV/RangeStream`, with its chunks reassembled.
    pub async fn range_stream(
        &self,
        request: RangeRequest,
        deadline: Deadline,
    ) -> Result<RangeResponse, Error> {
        let method = Method {
            path: "/etcdserverpb.KV/RangeStream",
            repeat: Repeat::Unsent,
        };
        let chunks = async {
            let mut stream: Streaming<RangeStreamResponse> =
                self.server_stream(method, request, deadline).await?;
            let mut whole = RangeResponse::default();
            while let Some(chunk) = stream.message().await.map_err(reworded)? {
                let Some(mut chunk) = chunk.range_response else {
                    continue;
                };
                whole.kvs.append(&mut chunk.kvs);
                whole.header = chunk.header.or(whole.header);
                whole.more |= chunk.more;
                whole.count = whole.count.max(chunk.count);
            }
            Ok(whole)
        };
        let result: Result<_, Status> = within(deadline, chunks).await?;
        result.map_err(|status| Error::from_status(&status, has_passed(deadline)))
    }

    /// `Archive/Follow`: streams committed entries. Upstream etcd lacks this RPC.
    pub async fn follow(
        &self,
        request: FollowRequest,
        deadline: Deadline,
    ) -> Result<Streaming<FollowResponse>, Status> {
        let method = Method {
            path: "/archivepb.Archive/Follow",
            repeat: Repeat::Safe,
        };
        self.server_stream(method, request, deadline).await
    }

    /// `Maintenance/Snapshot`: streams the database of one member.
    pub async fn snapshot(
        &self,
        deadline: Deadline,
    ) -> Result<Streaming<SnapshotResponse>, Status> {
        let method = Method {
            path: "/etcdserverpb.Maintenance/Snapshot",
            repeat: Repeat::Safe,
        };
        self.server_stream(method, SnapshotRequest {}, deadline)
            .await
    }
}
