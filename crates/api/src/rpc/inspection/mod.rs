//! The Inspection service, which etcd does not have: what `etcdctl usage` and the console show.
//!
//! It serves this member's local state and reveals nothing that callers could not read otherwise.
//! Expensive requests run in steps on the threads for long reads.

mod hosts;
mod leases;
mod revision_at;
mod revision_search;
mod tenants;

use std::time::{Duration, Instant};

use tonic::Status;

use super::services::Services;
use crate::rpc::caller::{Credentials, token_text};
use crate::rpc::status;
use crate::rpc::tokens::TokenKind;
use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::inspectpb::{
    Backup, BackupsRequest, BackupsResponse, ExplainRequest, ExplainResponse, HistoryRequest,
    HistoryResponse, LevelRequest, LevelResponse, LogoutRequest, LogoutResponse, OverviewRequest,
    OverviewResponse, SamplesRequest, SamplesResponse, SearchRequest, SearchResponse,
    SessionRequest, SessionResponse, SettingsRequest, SettingsResponse, SpaceRequest,
    SpaceResponse, UsageRequest, UsageResponse,
};
use etcd_core::auth::{Access, Caller, Right};
use etcd_core::mvcc::{KeyRange, Visible};
use etcd_http::grpc::Context;

/// After this time a search responds with what it has found so far.
const SEARCH_TIME: Duration = Duration::from_millis(50);

impl Services {
    pub(super) async fn usage(
        &self,
        context: &Context,
        request: UsageRequest,
    ) -> Result<UsageResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let range_end = &request.range_end;
        let auth = self.node.view().auth.clone();
        auth.check(&caller, Access::Read, &request.key, range_end)
            .map_err(status::of)?;
        let range = KeyRange::new(&request.key, range_end);
        let mut quotas = self.readable_quotas(&caller);
        quotas.retain(|quota| {
            range.contains(&quota.prefix) || request.key.starts_with(&quota.prefix)
        });
        let response = self.node.usage(&context.meter, request).await?;
        let header = self.header();
        Ok(UsageResponse {
            header,
            quotas,
            ..response
        })
    }

    /// Identifies the caller of a request that learners also serve.
    async fn inspection_caller(&self, context: &Context) -> Result<Caller, Status> {
        self.admit_learner(context)?;
        self.caller(context).await
    }

    /// The part of the current state that the caller may read.
    async fn visible(&self, context: &Context) -> Result<Visible, Status> {
        let caller = self.inspection_caller(context).await?;
        let view = self.node.view();
        Ok(view
            .mvcc
            .visible(view.auth.readable(&caller).map_err(status::of)?))
    }

    pub(super) async fn level(
        &self,
        context: &Context,
        request: LevelRequest,
    ) -> Result<LevelResponse, Status> {
        let visible = self.visible(context).await?;
        let read = self.node.begin_read(&context.meter).await?;
        let response = read.step(move |_| visible.level(&request)).await?;
        let header = self.header();
        Ok(LevelResponse { header, ..response })
    }

    pub(super) async fn search(
        &self,
        context: &Context,
        request: SearchRequest,
    ) -> Result<SearchResponse, Status> {
        let visible = self.visible(context).await?;
        let read = self.node.begin_read(&context.meter).await?;
        let (began, mut goes_on) = (Instant::now(), !request.next.is_empty());
        let mut search = read.step(move |_| visible.search(request)).await?;
        while goes_on && began.elapsed() < SEARCH_TIME {
            (goes_on, search) = read.step(move |_| (search.step(), search)).await?;
        }
        let header = self.header();
        let response = search.finish();
        Ok(SearchResponse { header, ..response })
    }

    pub(super) async fn history(
        &self,
        context: &Context,
        request: HistoryRequest,
    ) -> Result<HistoryResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let view = self.node.view();
        let check = |access| view.auth.check(&caller, access, &request.key, &[]);
        check(Access::Read).map_err(status::of)?;
        let is_writable = check(Access::Write).is_ok();
        let read = self.node.begin_read(&context.meter).await?;
        let (mvcc, key) = (view.mvcc.clone(), request.key.clone());
        let versions = read.step(move |_| mvcc.versions(&key, request.limit as usize));
        let mut response = versions.await?.map_err(status::of)?;
        let revision = view.mvcc.revision();
        for version in &mut response.versions {
            version.time = self.sampler.time_of(version.revision, revision);
        }
        Ok(HistoryResponse {
            header: self.header_at(revision),
            is_writable,
            ..response
        })
    }

    pub(super) async fn space(
        &self,
        context: &Context,
        _: SpaceRequest,
    ) -> Result<SpaceResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let view = self.node.view();
        view.auth
            .check(&caller, Access::Read, ALL_KEYS, ALL_KEYS)
            .map_err(status::of)?;
        let everything = view.mvcc.everything();
        let read = self.node.begin_read(&context.meter).await?;
        let sums = read.step(move |_| (everything.total(), everything.largest()));
        let (usage, largest) = sums.await?;
        let compact_revision = view.mvcc.compact_revision();
        let unsigned = |bytes| u64::try_from(bytes).unwrap_or(0);
        let progress = self.node.defragmentation_progress();
        let (defragment_copied, defragment_total) = progress.unwrap_or_default();
        Ok(SpaceResponse {
            defragment_copied,
            defragment_total,
            header: self.header(),
            size: unsigned(view.size_bytes),
            quota: unsigned(self.limits.quota_bytes.unwrap_or(0)),
            usage: Some(usage),
            compact_revision,
            compact_time: self.sampler.time_of(compact_revision, view.mvcc.revision()),
            largest,
        })
    }

    pub(super) async fn session(
        &self,
        context: &Context,
        _: SessionRequest,
    ) -> Result<SessionResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        Ok(SessionResponse {
            is_authentication_enabled: self.node.is_auth_enabled(),
            user: caller.name().to_owned(),
            member: self.node.identity().name.clone(),
            has_leader: self.node.status().leader != 0,
        })
    }

    pub(super) async fn logout(
        &self,
        context: &Context,
        _: LogoutRequest,
    ) -> Result<LogoutResponse, Status> {
        self.inspection_caller(context).await?;
        let (credentials, mut response) = (Credentials::of(context), LogoutResponse::default());
        if let (TokenKind::Simple, Some(token)) = (&self.limits.token_kind, credentials.token()) {
            self.node.end_token(token_text(token)).await?;
            response.unreached_members = self.node.end_token_elsewhere(token).await;
        }
        Ok(response)
    }

    /// Users may ask about themselves.
    pub(super) async fn explain(
        &self,
        context: &Context,
        request: ExplainRequest,
    ) -> Result<ExplainResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let auth = self.node.view().auth.clone();
        if request.user != caller.name() {
            auth.check_right(&caller, Right::Root).map_err(status::of)?;
        }
        let role = |access| auth.permitting_role(&request.user, access, &request.key);
        let [reading, writing] = [Access::Read, Access::Write].map(role);
        Ok(ExplainResponse {
            reading: reading.map_err(status::of)?.unwrap_or_default().to_owned(),
            writing: writing.map_err(status::of)?.unwrap_or_default().to_owned(),
        })
    }

    pub(super) async fn overview(
        &self,
        context: &Context,
        _: OverviewRequest,
    ) -> Result<OverviewResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let Some(diagnose) = &self.diagnose else {
            return Err(Status::unimplemented(
                "etcdserver: cluster diagnostics are not available on this server",
            ));
        };
        let auth = self.node.view().auth.clone();
        let sees_keys = auth.check(&caller, Access::Read, ALL_KEYS, ALL_KEYS);
        let response = diagnose(sees_keys.is_ok()).await;
        let header = self.header();
        Ok(OverviewResponse { header, ..response })
    }

    pub(super) async fn samples(
        &self,
        context: &Context,
        request: SamplesRequest,
    ) -> Result<SamplesResponse, Status> {
        self.inspection_caller(context).await?;
        let samples = self.sampler.samples(request.after);
        Ok(SamplesResponse { samples })
    }

    /// The settings name users and prefixes, and show what is not audited.
    pub(super) async fn settings(
        &self,
        context: &Context,
        _: SettingsRequest,
    ) -> Result<SettingsResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let auth = self.node.view().auth.clone();
        auth.check(&caller, Access::Read, ALL_KEYS, ALL_KEYS)
            .map_err(status::of)?;
        Ok(self.node.settings_response())
    }

    pub(super) async fn backups(
        &self,
        context: &Context,
        _: BackupsRequest,
    ) -> Result<BackupsResponse, Status> {
        let caller = self.inspection_caller(context).await?;
        let mut backups = self.node.backups().all().to_vec();
        let auth = self.node.view().auth.clone();
        if auth
            .check(&caller, Access::Read, ALL_KEYS, ALL_KEYS)
            .is_err()
        {
            backups.iter_mut().for_each(Backup::conceal_error);
        }
        Ok(BackupsResponse { backups })
    }
}
