//! The archiver's connection to one member.

use std::path::Path;
use std::rc::Rc;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::calls::{CALL_MAX, health_read, soon};
use super::upstream::{UpstreamConnection, WalDirectory, is_upstream};
use crate::backup_details::ArchiveDescription;
use crate::ctl::download::download_with;
use crate::global::Spec;
use crate::member_disk::shared_disk;
use etcd_archive::{
    Downloaded, Entries, FollowError, Source, UpstreamMember, index_and_revision, require_headroom,
};
use etcd_base::disk::parent_of;
use etcd_base::pb::archivepb::{
    BackupDetails, BarrierRequest, BarrierResponse, FollowRequest, KnownHash, ReportRequest,
};
use etcd_base::pb::etcdserverpb::{HashKvRequest, StatusRequest};
use etcd_base::pb::inspectpb::BackupsRequest;
use etcd_base::types::ClusterId;
use etcd_client::log::Logger;
use etcd_client::{Client, ClientConfig, Error};

pub(super) struct MemberConnection {
    endpoint: String,
    client: Client,
    /// The name under which it reports; `None`: it does not.
    archiver: Option<String>,
    archive: ArchiveDescription,
    /// `None`: the member streams its log, or there is no WAL directory to read.
    upstream: Option<Rc<UpstreamConnection>>,
}

impl MemberConnection {
    /// Reads the TLS files anew, so a renewed certificate is used.
    pub(super) async fn open(
        spec: &Spec,
        endpoint: &str,
        archiver: Option<String>,
        archive: ArchiveDescription,
        wal: Option<WalDirectory>,
    ) -> Result<Self, String> {
        let config = spec.at(endpoint).config();
        let config = ClientConfig {
            // The archiver reports a failure once, not with each attempt.
            logger: Logger::silent(),
            dial_timeout: CALL_MAX,
            // `HTTPS_PROXY` is for the object store here.
            proxies: None,
            ..config.map_err(|failure| failure.message.unwrap_or_default())?
        };
        let client = Client::connect_once(config).await;
        let client = client.map_err(|error| format!("{endpoint}: {error}"))?;
        let failed = |error| format!("{endpoint}: {error}");
        let upstream = match wal {
            Some(directory) if is_upstream(&client).await.map_err(failed)? => {
                let client = client.clone();
                Some(Rc::new(UpstreamConnection { client, directory }))
            }
            _ => None,
        };
        Ok(Self {
            client,
            endpoint: endpoint.to_owned(),
            // Upstream etcd accepts no reports.
            archiver: archiver.filter(|_| upstream.is_none()),
            archive,
            upstream,
        })
    }

    fn failed(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.endpoint)
    }

    /// A barrier at a member of an earlier release, which has no call for it.
    async fn barrier_by_reads(&self) -> Result<BarrierResponse, Error> {
        self.client.range(health_read(false), soon()).await?;
        let status = self.client.status(StatusRequest {}, soon()).await?;
        Ok(BarrierResponse {
            index: status.raft_applied_index,
            header: self.client.range(health_read(true), soon()).await?.header,
            ..BarrierResponse::default()
        })
    }
}

fn follow_error(endpoint: &str, status: &Status) -> FollowError {
    FollowError::Failed(match status.code() {
        Code::OutOfRange => return FollowError::NotInLog,
        Code::Unimplemented => {
            format!(
                "{endpoint} runs upstream etcd, which does not support WAL streaming: use another endpoint, or run \
                 `etcd archiver setup` on its host"
            )
        }
        Code::PermissionDenied => format!(
            "{endpoint}: {}: the archiver's user needs the root role",
            status.message()
        ),
        _ => format!("{endpoint}: {}", status.message()),
    })
}

#[async_trait(?Send)]
impl Source for MemberConnection {
    async fn barrier(&self) -> Result<BarrierResponse, String> {
        let response = match self.client.barrier(BarrierRequest {}, soon()).await {
            Err(Error::Rpc {
                code: Code::Unimplemented,
                ..
            }) => self.barrier_by_reads().await,
            response => response,
        };
        let response = response.map_err(|error| self.failed(error))?;
        if response
            .header
            .is_some_and(|header| ClusterId(header.cluster_id).is_drill())
        {
            return Err(self.failed("this member is in a drill, whose data must not be archived: run etcd cluster end-drill on its host"));
        }
        Ok(response)
    }

    async fn follow(&self, first_index: u64) -> Result<Entries, FollowError> {
        let request = FollowRequest {
            first_index,
            is_encrypted: self.archive.keys.is_some(),
        };
        // A deadline would apply to the whole stream.
        let opened = timeout(2 * CALL_MAX, self.client.follow(request, None)).await;
        let opened = opened.map_err(|_| self.failed("request timed out"))?;
        let endpoint = self.endpoint.clone();
        let stream = opened.map_err(|status| follow_error(&endpoint, &status))?;
        Ok(stream
            .map_err(move |status| follow_error(&endpoint, &status))
            .boxed_local())
    }

    async fn snapshot(&self, to: &Path, copies: u64) -> Result<Downloaded, String> {
        let admit = |bytes: u64| {
            let (directory, bytes) = (parent_of(to), bytes.saturating_mul(copies));
            // The file is temporary. The archive and the upload queue check their own space.
            let disk = shared_disk(directory).filter(|it| bytes > it.free_bytes / 2);
            require_headroom(disk, bytes)
                .map_err(|error| format!("{}: {error}", directory.display()))
        };
        let saved = download_with(&self.client, None, to, admit).await;
        let began = saved.map_err(|error| self.failed(error))?.began;
        let (index, revision) = index_and_revision(to).map_err(|error| self.failed(error))?;
        if let Some(upstream) = &self.upstream {
            upstream.admit_snapshot(to)?;
        }
        Ok(Downloaded {
            index,
            revision,
            began,
        })
    }

    async fn hash(&self) -> Result<KnownHash, String> {
        let known = self
            .client
            .hash_kv(HashKvRequest { revision: 0 }, None)
            .await;
        let known = known.map_err(|error| self.failed(error))?;
        Ok(KnownHash {
            hash: known.hash,
            revision: known.hash_revision,
            compact_revision: known.compact_revision,
        })
    }

    async fn earlier_neighbours(&self) -> Result<Vec<String>, String> {
        let reports = match self.client.backups(BackupsRequest::default(), soon()).await {
            Err(Error::Rpc {
                code: Code::Unimplemented,
                ..
            }) => return Ok(Vec::new()),
            listed => listed.map_err(|error| self.failed(error))?.backups,
        };
        let location = self.archive.details().location;
        let running = reports
            .iter()
            .filter(|it| !it.is_snapshot_only && it.is_running());
        let earlier = running.filter(|it| it.may_be_at(&location) && !it.follows_retention());
        Ok(earlier.map(|it| it.archiver.clone()).collect())
    }

    async fn report(&self, report: ReportRequest) {
        if let Some(archiver) = self.archiver.clone() {
            let report = ReportRequest {
                archiver,
                details: Some(BackupDetails {
                    timeline: report.details.unwrap_or_default().timeline,
                    ..self.archive.details()
                }),
                ..report
            };
            let _ = self.client.report_backup(report, soon()).await;
        }
    }

    fn upstream(&self) -> Option<Rc<dyn UpstreamMember>> {
        Some(self.upstream.clone()?)
    }
}
