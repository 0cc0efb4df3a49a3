//! What each request is about. Fields are named one by one, so that no value or password can get
//! into a record.

use std::borrow::Cow;

use bytes::Bytes;

use etcd_base::keys::prefix_end;
use etcd_base::pb::archivepb::*;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::health::*;
use etcd_base::pb::inspectpb::*;
use etcd_base::pb::v3electionpb::*;
use etcd_base::pb::v3lockpb::*;
use etcd_base::secrets::without_secrets;
use etcd_member::node::Meter;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc) enum Class {
    Admin,
    Login,
    Write,
    Read,
    /// Keep-alives, health checks and the like, which are only recorded if they are denied.
    Routine,
}

pub(in crate::rpc) struct Subject {
    pub(super) class: Class,
    pub(super) accesses: Vec<KeyAccess>,
    /// Whether it touches keys that the request does not name.
    pub(super) may_touch_any_key: bool,
    pub(super) lease: i64,
    pub(super) details: Vec<(&'static str, String)>,
    /// The branch that contains each transaction, in the order of the request; `None` for the outer
    /// one.
    txns: Vec<Option<Branch>>,
    /// The branches that ran, if one of them is nested.
    pub(super) branches: Vec<String>,
}

/// A position in [`Subject::txns`], and whether the conditions of that transaction must hold.
type Branch = (usize, bool);

pub(super) struct KeyAccess {
    /// Within a transaction, what it is and the branches that lead to it, separated by dots.
    pub(super) operation: &'static str,
    pub(super) branch: Cow<'static, str>,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    /// Whether the response depends on what is stored there.
    pub(super) is_read: bool,
    /// `None`: it always runs.
    within: Option<Branch>,
    pub(super) has_run: bool,
}

impl Subject {
    fn new(class: Class) -> Self {
        Self {
            class,
            accesses: Vec::new(),
            may_touch_any_key: false,
            lease: 0,
            details: Vec::new(),
            txns: Vec::new(),
            branches: Vec::new(),
        }
    }

    fn range(mut self, key: &Bytes, range_end: &Bytes) -> Self {
        self.add(
            "",
            (None, &"".into()),
            (key, range_end),
            self.class == Class::Read,
        );
        self
    }

    fn returns_previous(mut self, prev_kv: bool) -> Self {
        self.accesses
            .iter_mut()
            .for_each(|access| access.is_read = prev_kv);
        self
    }

    fn key(self, key: &Bytes) -> Self {
        self.range(key, &Bytes::new())
    }

    fn prefix(self, prefix: &Bytes) -> Self {
        self.range(prefix, &prefix_end(prefix).into())
    }

    /// The keys of a lock or an election.
    fn queue(self, name: &[u8]) -> Self {
        self.prefix(&[name, b"/"].concat().into())
    }

    fn leader(self, leader: Option<&LeaderKey>) -> Self {
        self.key(&leader.map(|leader| leader.key.clone()).unwrap_or_default())
    }

    fn any_key(self) -> Self {
        Self {
            may_touch_any_key: true,
            ..self
        }
    }

    fn lease(self, lease: i64) -> Self {
        Self { lease, ..self }
    }

    fn with(mut self, name: &'static str, value: &(impl ToString + ?Sized)) -> Self {
        self.details.push((name, value.to_string()));
        self
    }

    fn at(self, revision: i64) -> Self {
        if revision > 0 {
            self.with("at_revision", &revision)
        } else {
            self
        }
    }

    fn member(self, id: u64) -> Self {
        self.with("member", &format!("{id:x}"))
    }

    fn peer_urls(self, urls: &[String]) -> Self {
        let urls = urls.iter().map(
            |url| match url.split_once("://").zip(url.rsplit_once('@')) {
                Some(((scheme, _), (_, host))) => format!("{scheme}://{host}"),
                None => url.clone(),
            },
        );
        self.with(
            "peer_urls",
            &without_secrets(&urls.collect::<Vec<_>>().join(",")),
        )
    }

    fn add(
        &mut self,
        operation: &'static str,
        (within, branch): (Option<Branch>, &Cow<'static, str>),
        (key, range_end): (&Bytes, &Bytes),
        is_read: bool,
    ) {
        self.accesses.push(KeyAccess {
            operation,
            branch: branch.clone(),
            key: key.clone(),
            range_end: range_end.clone(),
            is_read,
            within,
            has_run: true,
        });
    }

    fn add_txn(&mut self, txn: &TxnRequest, outer: (Option<Branch>, &Cow<'static, str>)) {
        let position = self.txns.len();
        self.txns.push(outer.0);
        for compare in &txn.compare {
            self.add("Compare", outer, (&compare.key, &compare.range_end), true);
        }
        for (succeeded, ops) in [(true, &txn.success), (false, &txn.failure)] {
            let branch = (
                Some((position, succeeded)),
                &branch_name(outer.1, succeeded),
            );
            for op in ops.iter().filter_map(|op| op.request.as_ref()) {
                match op {
                    Request::RequestRange(range) => {
                        self.add("Range", branch, (&range.key, &range.range_end), true)
                    }
                    Request::RequestPut(put) => {
                        self.add("Put", branch, (&put.key, &Bytes::new()), put.prev_kv)
                    }
                    Request::RequestDeleteRange(delete) => {
                        self.add(
                            "DeleteRange",
                            branch,
                            (&delete.key, &delete.range_end),
                            delete.prev_kv,
                        );
                    }
                    Request::RequestTxn(nested) => self.add_txn(nested, branch),
                }
                if matches!(op, Request::RequestPut(_) | Request::RequestDeleteRange(_)) {
                    self.class = Class::Write;
                }
            }
        }
    }

    /// Marks what has run, given the outcome of each transaction that has, in the order of the
    /// request.
    pub(super) fn resolve(&mut self, outcomes: &[bool]) {
        let mut outcomes = outcomes.iter().copied();
        let mut taken: Vec<Option<(bool, Cow<'static, str>)>> = Vec::with_capacity(self.txns.len());
        for within in &self.txns {
            let outer = match within {
                None => Some(""),
                Some((at, succeeded)) => taken[*at]
                    .as_ref()
                    .filter(|it| it.0 == *succeeded)
                    .map(|it| &*it.1),
            };
            taken.push(
                outer.and_then(|outer| outcomes.next().map(|it| (it, branch_name(outer, it)))),
            );
        }
        for access in &mut self.accesses {
            let is_taken =
                |(at, succeeded): Branch| taken[at].as_ref().is_some_and(|it| it.0 == succeeded);
            access.has_run = access.within.is_none_or(is_taken);
        }
        if taken.iter().flatten().count() > 1 {
            self.branches = taken
                .into_iter()
                .flatten()
                .map(|it| it.1.into_owned())
                .collect();
        }
    }
}

fn branch_name(outer: &str, succeeded: bool) -> Cow<'static, str> {
    let name = if succeeded { "success" } else { "failure" };
    match outer {
        "" => name.into(),
        outer => format!("{outer}.{name}").into(),
    }
}

/// An auditable request. Every RPC needs an entry below to compile.
pub(in crate::rpc) trait Audited {
    fn subject(&self) -> Subject;

    /// Passes the first range, or else the first key, to a meter.
    fn describe(&self, meter: &Meter) {
        let accesses = self.subject().accesses;
        let range = accesses.iter().find(|access| !access.range_end.is_empty());
        if let Some(access) = range.or(accesses.first()) {
            meter.describe(&access.key, &access.range_end);
        }
    }
}

macro_rules! subjects {
    ($($class:ident { $($($request:ident)|+ $(=> |$subject:ident, $it:ident| $describe:expr)?;)+ })+) => {
        $($(subjects!(@each $class [$($request)+] ($(|$subject, $it| $describe)?));)+)+
    };
    (@each $class:ident [$($request:ident)+] $describe:tt) => {
        $(subjects!(@one $class $request $describe);)+
    };
    (@one $class:ident $request:ident ($(|$subject:ident, $it:ident| $describe:expr)?)) => {
        impl Audited for $request {
            fn subject(&self) -> Subject {
                let subject = Subject::new(Class::$class);
                $(let ($subject, $it) = (subject, self);
                let subject = $describe;)?
                subject
            }
        }
    };
}

subjects! {
    Write {
        PutRequest => |subject, it| subject.key(&it.key).lease(it.lease).returns_previous(it.prev_kv);
        DeleteRangeRequest => |subject, it| subject.range(&it.key, &it.range_end).returns_previous(it.prev_kv);
        LeaseGrantRequest => |subject, it| subject.lease(it.id);
        LeaseRevokeRequest => |subject, it| subject.lease(it.id).any_key();
        LockRequest | CampaignRequest => |subject, it| subject.queue(&it.name).lease(it.lease);
        UnlockRequest => |subject, it| subject.key(&it.key);
        ProclaimRequest | ResignRequest => |subject, it| subject.leader(it.leader.as_ref());
    }
    Read {
        RangeRequest => |subject, it| subject.range(&it.key, &it.range_end).at(it.revision);
        WatchCreateRequest => |subject, it| subject.range(&it.key, &it.range_end).at(it.start_revision);
        LeaderRequest => |subject, it| subject.queue(&it.name);
        LeaseTimeToLiveRequest => |subject, it| Subject { may_touch_any_key: it.keys, ..subject.lease(it.id) };
        UsageRequest => |subject, it| subject.range(&it.key, &it.range_end);
        ChangeTimesRequest => |subject, it| subject.range(&it.key, &it.range_end).at(it.start_revision);
        LevelRequest => |subject, it| subject.prefix(&it.prefix);
        HistoryRequest => |subject, it| subject.key(&it.key);
        SearchRequest | LeasesRequest | RevisionAtRequest | SpaceRequest => |subject, _it| subject.any_key();
        AuthUserGetRequest => |subject, it| subject.with("target_user", &it.name);
        AuthRoleGetRequest => |subject, it| subject.with("role", &it.role);
        ExplainRequest => |subject, it| subject.key(&it.key).with("target_user", &it.user);
        LeaseLeasesRequest | MemberListRequest | HashRequest | HashKvRequest | AuthStatusRequest | AuthUserListRequest | AuthRoleListRequest
            | ClientsRequest | QuotasRequest | ScrubRequest;
    }
    Admin {
        CompactionRequest => |subject, it| subject.at(it.revision);
        MemberAddRequest => |subject, it| subject.peer_urls(&it.peer_ur_ls);
        MemberUpdateRequest => |subject, it| subject.member(it.id).peer_urls(&it.peer_ur_ls);
        MemberRemoveRequest | MemberPromoteRequest => |subject, it| subject.member(it.id);
        MoveLeaderRequest => |subject, it| subject.member(it.target_id);
        DowngradeRequest => |subject, it| subject.with("action", it.action().as_str_name()).with("version", &it.version);
        AlarmRequest => |subject, it| if it.action == alarm_request::AlarmAction::Get as i32 {
Subject::new(Class::Routine)
} else {
subject.with("action", it.action().as_str_name()).with("alarm", it.alarm().as_str_name()).member(it.member_id)
};
        AuthUserAddRequest | AuthUserDeleteRequest | AuthUserChangePasswordRequest => |subject, it| subject.with("target_user", &it.name);
        AuthUserGrantRoleRequest => |subject, it| subject.with("target_user", &it.user).with("role", &it.role);
        AuthUserRevokeRoleRequest => |subject, it| subject.with("target_user", &it.name).with("role", &it.role);
        AuthRoleAddRequest => |subject, it| subject.with("role", &it.name);
        AuthRoleDeleteRequest => |subject, it| subject.with("role", &it.role);
        AuthRoleRevokePermissionRequest => |subject, it| subject.with("role", &it.role).range(&it.key, &it.range_end);
        AuthRoleGrantPermissionRequest => |subject, it| match &it.perm {
            Some(perm) => subject.with("role", &it.name).with("permission", perm.perm_type().as_str_name()).range(&perm.key, &perm.range_end),
            None => subject.with("role", &it.name),
        };
        AuthEnableRequest | AuthDisableRequest | DefragmentRequest | SnapshotRequest | FollowRequest;
    }
    Login {
        AuthenticateRequest | LogoutRequest;
    }
    Routine {
        LeaseKeepAliveRequest => |subject, it| subject.lease(it.id);
        StatusRequest | SessionRequest | OverviewRequest | SamplesRequest | BackupsRequest | BarrierRequest | ReportRequest
        | HostsRequest | SettingsRequest
            | HealthCheckRequest | HealthListRequest;
    }
}

impl Audited for TxnRequest {
    fn subject(&self) -> Subject {
        let mut subject = Subject::new(Class::Read);
        subject.add_txn(self, (None, &"".into()));
        subject
    }
}

/// An auditable response.
pub(in crate::rpc) trait Outcome {
    /// The revision of the response; 0 if it has none.
    fn revision(&self) -> i64 {
        0
    }

    /// Whether the conditions were met, for a transaction and then for each nested one that ran.
    fn outcomes(&self) -> Vec<bool> {
        Vec::new()
    }

    /// The ID of the granted lease.
    fn lease(&self) -> Option<i64> {
        None
    }
}

macro_rules! outcomes {
    (with $($with:ident)+; without $($without:ty),+) => {
        $(impl Outcome for $with {
            fn revision(&self) -> i64 {
                self.header.unwrap_or_default().revision
            }
        })+
        $(impl Outcome for $without {})+
    };
}

outcomes! {
    with PutResponse DeleteRangeResponse CompactionResponse LeaseRevokeResponse LeaseTimeToLiveResponse LockResponse UnlockResponse
        CampaignResponse ProclaimResponse ResignResponse LeaderResponse MemberAddResponse MemberRemoveResponse MemberUpdateResponse
        MemberPromoteResponse AlarmResponse AuthenticateResponse AuthEnableResponse AuthDisableResponse AuthUserAddResponse
        AuthUserDeleteResponse AuthUserChangePasswordResponse AuthUserGrantRoleResponse AuthUserRevokeRoleResponse AuthRoleAddResponse
        AuthRoleDeleteResponse AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse UsageResponse LevelResponse SearchResponse
        HistoryResponse;
    without (), MemberListResponse, StatusResponse, DefragmentResponse, HashResponse, HashKvResponse, MoveLeaderResponse, DowngradeResponse,
        AuthStatusResponse, AuthUserGetResponse, AuthUserListResponse, AuthRoleGetResponse, AuthRoleListResponse, RevisionAtResponse,
        SpaceResponse, SessionResponse, ExplainResponse, LeasesResponse, OverviewResponse, SamplesResponse, BackupsResponse, ClientsResponse,
        HostsResponse, LogoutResponse, ChangeTimesResponse, SettingsResponse,
        QuotasResponse, ScrubResponse, BarrierResponse, ReportResponse, HealthCheckResponse, HealthListResponse
}

impl Outcome for LeaseGrantResponse {
    fn revision(&self) -> i64 {
        self.header.unwrap_or_default().revision
    }

    fn lease(&self) -> Option<i64> {
        Some(self.id)
    }
}
