//! The Cluster service: lists members and changes the membership.

use tonic::Status;

use super::caller::Credentials;
use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::{
    Member as WireMember, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use etcd_base::types::MemberId;
use etcd_core::membership::{ConfigurationChange, Member, member_id};
use etcd_http::grpc::Context;
use etcd_platform::net::Url;

impl Services {
    pub(super) async fn member_list(
        &self,
        context: &Context,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        self.caller(context).await?;
        if request.linearizable {
            self.node.read_index().await?;
        }
        Ok(MemberListResponse {
            header: self.header_at(0),
            members: self.members(),
        })
    }

    pub(super) async fn member_add(
        &self,
        context: &Context,
        request: MemberAddRequest,
    ) -> Result<MemberAddResponse, Status> {
        let peer_urls = checked(request.peer_ur_ls)?;
        // The time is part of the ID, so that a member added again with the same URLs gets a new
        // one, also within a second.
        let seconds = jiff::Timestamp::now().as_second();
        let membership = self.node.view().membership.clone();
        let mut ids = (seconds..).map(|seconds| member_id(&peer_urls, &seconds.to_string()));
        let id = ids
            .find(|id| !membership.is_removed(*id))
            .unwrap_or_default();
        let member = Member {
            id: id.0,
            peer_urls,
            is_learner: request.is_learner,
            awaits_promotion: request.is_learner && request.promote,
            ..Member::default()
        };
        let added = member.to_wire();
        self.change_members(context, ConfigurationChange::Add(member))
            .await?;
        Ok(MemberAddResponse {
            header: self.header_at(0),
            member: Some(added),
            members: self.members(),
        })
    }

    pub(super) async fn member_remove(
        &self,
        context: &Context,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Status> {
        let id = MemberId(request.id);
        self.change_members(context, ConfigurationChange::Remove(id))
            .await?;
        Ok(MemberRemoveResponse {
            header: self.header_at(0),
            members: self.members(),
        })
    }

    pub(super) async fn member_update(
        &self,
        context: &Context,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Status> {
        // An unknown member is rejected as such, whatever its URLs are.
        let membership = self.node.view().membership.clone();
        if membership.member(MemberId(request.id)).is_some() {
            // etcd does not check this, and permanently fails with a member without URLs.
            checked(request.peer_ur_ls.clone())?;
        }
        let member = Member {
            id: request.id,
            peer_urls: request.peer_ur_ls,
            ..Member::default()
        };
        self.change_members(context, ConfigurationChange::Update(member))
            .await?;
        Ok(MemberUpdateResponse {
            header: self.header_at(0),
            members: self.members(),
        })
    }

    pub(super) async fn member_promote(
        &self,
        context: &Context,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, Status> {
        self.caller(context).await?;
        let credentials = Credentials::of(context);
        let promoted = self
            .node
            .members
            .promote_learner(MemberId(request.id), credentials.token());
        promoted.await?;
        Ok(MemberPromoteResponse {
            header: self.header_at(0),
            members: self.members(),
        })
    }

    async fn change_members(
        &self,
        context: &Context,
        change: ConfigurationChange,
    ) -> Result<(), Status> {
        self.caller(context).await?;
        Ok(self.node.members.change(change).await?)
    }

    fn members(&self) -> Vec<WireMember> {
        let membership = &self.node.view().membership;
        membership.members().map(Member::to_wire).collect()
    }
}

/// Validates and sorts peer URLs.
fn checked(urls: Vec<String>) -> Result<Vec<String>, Status> {
    let parsed: Result<Vec<_>, _> = urls.iter().map(|url| Url::parse(url)).collect();
    match parsed {
        Ok(parsed) if !parsed.is_empty() && parsed.iter().all(Url::is_portable) => {
            let mut urls: Vec<_> = parsed.iter().map(Url::to_string).collect();
            urls.sort_unstable();
            Ok(urls)
        }
        _ => Err(status::invalid_member_urls()),
    }
}
