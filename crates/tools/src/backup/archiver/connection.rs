//! The archiver's connection to one member.

use std::path::Path;
use std::rc::Rc;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::calls::{CALL_MAX, SourceError, soon};
use super::upstream::{UpstreamConnection, WalDirectory, is_upstream};
use crate::backup::details::ArchiveDescription;
use crate::backup::download::download_with;
use crate::backup::member_disk::shared_disk;
use crate::global::Spec;
use etcd_archive::{
    Downloaded, Entries, MemberError, Source, UpstreamMember, index_and_revision, require_headroom,
};
use etcd_base::disk::parent_of;
use etcd_base::pb::archivepb::{
    BackupDetails, BarrierRequest, BarrierResponse, FollowRequest, KnownHash, ReportRequest,
};
use etcd_base::pb::etcdserverpb::HashKvRequest;
use etcd_base::types::{BoxError, ClusterId};
use etcd_client::{Client, ClientConfig, Error};
use etcd_platform::logging::Logger;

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
    ) -> Result<Self, SourceError> {
        let config = spec.at(endpoint).config();
        let config = ClientConfig {
            // The archiver reports a failure once, not with each attempt.
            logger: Logger::silent(),
            dial_timeout: CALL_MAX,
            // `HTTPS_PROXY` is for the object store here.
            proxies: None,
            ..config.map_err(SourceError::Tls)?
        };
        let client = Client::connect_once(config).await;
        let client = client.map_err(|error| SourceError::call(endpoint, error))?;
        let failed = |status| SourceError::stream(endpoint, status);
        let upstream = match wal {
            Some(directory) if is_upstream(&client).await.map_err(failed)? => {
                let client = client.clone();
                Some(Rc::new(UpstreamConnection::new(client, directory)))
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

    fn failed(&self, cause: impl Into<BoxError>) -> SourceError {
        SourceError::call(&self.endpoint, cause)
    }
}

fn follow_error(endpoint: &str, status: Status) -> MemberError {
    let error = match status.code() {
        Code::OutOfRange => return MemberError::NotInLog,
        Code::Unimplemented => SourceError::Upstream(endpoint.to_owned()),
        Code::PermissionDenied => {
            SourceError::NotRoot(SourceError::stream(endpoint, status).into())
        }
        _ => SourceError::stream(endpoint, status),
    };
    MemberError::Call(error.into())
}

#[async_trait(?Send)]
impl Source for MemberConnection {
    async fn barrier(&self) -> Result<BarrierResponse, BoxError> {
        let response = match self.client.barrier(BarrierRequest {}, soon()).await {
            Err(Error::Rpc {
                code: Code::Unimplemented,
                ..
            }) => Err(SourceError::Upstream(self.endpoint.clone())),
            response => response.map_err(|error| self.failed(error)),
        }?;
        if response
            .header
            .is_some_and(|header| ClusterId(header.cluster_id).is_drill())
        {
            return Err(SourceError::Drill(self.endpoint.clone()).into());
        }
        Ok(response)
    }

    async fn follow(&self, first_index: u64) -> Result<Entries, MemberError> {
        let request = FollowRequest {
            first_index,
            is_encrypted: self.archive.keys.is_some(),
        };
        // A deadline would apply to the whole stream.
        let opened = timeout(2 * CALL_MAX, self.client.follow(request, None)).await;
        let endpoint = self.endpoint.clone();
        let timed_out = |_| MemberError::Call(SourceError::TimedOut(endpoint.clone()).into());
        let opened = opened.map_err(timed_out)?;
        let stream = opened.map_err(|status| follow_error(&endpoint, status))?;
        Ok(stream
            .map_err(move |status| follow_error(&endpoint, status))
            .boxed_local())
    }

    async fn snapshot(&self, to: &Path, copies: u64) -> Result<Downloaded, BoxError> {
        let admit = |bytes: u64| {
            let directory = parent_of(to);
            let bytes = bytes.saturating_mul(copies);
            // The file is temporary. The archive and the upload queue check their own space.
            let disk = shared_disk(directory).filter(|it| bytes > it.free_bytes / 2);
            Ok(
                require_headroom(disk, bytes).map_err(|cause| SourceError::NoRoom {
                    directory: directory.to_owned(),
                    cause,
                })?,
            )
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

    async fn hash(&self) -> Result<KnownHash, BoxError> {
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
