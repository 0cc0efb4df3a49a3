//! The archiver's connection to an upstream etcd member on this host, whose WAL it reads (ADR 65).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tonic::Code;

use super::calls::{health_read, soon};
use etcd_archive::{UpstreamMember, check_wal};
use etcd_base::disk::{Disk, RealDisk};
use etcd_base::pb::archivepb::FollowRequest;
use etcd_base::pb::etcdserverpb::{AuthRoleGetRequest, StatusRequest, StatusResponse};
use etcd_base::pb::raftpb::Entry;
use etcd_client::{Client, Error, text};
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_core::machine::{Command, Request};
use etcd_storage::bbolt::{BboltError, File};
use etcd_storage::store::Bucket;
use etcd_storage::wal::Metadata;

/// Interval between queries for the role that requires encryption, once it has been seen. Each adds
/// an entry to the member's log.
const ROLE_INTERVAL: Duration = Duration::from_secs(10);

/// What the connections of one archiver share.
#[derive(Clone)]
pub(super) struct WalDirectory {
    pub(super) path: PathBuf,
    /// A file that exists once an entry or a snapshot has shown the role that requires encryption.
    /// `None`: the archive is encrypted.
    pub(super) role_marker: Option<PathBuf>,
}

pub(super) struct UpstreamConnection {
    pub(super) client: Client,
    pub(super) directory: WalDirectory,
}

/// Checks that an archiver could read this WAL directory of the member that a client is connected
/// to. The outer error says that the member does not respond.
pub async fn check_upstream(
    client: Client,
    wal_dir: &Path,
) -> Result<Result<Metadata, String>, String> {
    let directory = WalDirectory {
        path: wal_dir.to_owned(),
        role_marker: None,
    };
    check_wal(&UpstreamConnection { client, directory }).await
}

/// Whether a member lacks the service that streams its log.
pub(super) async fn is_upstream(client: &Client) -> Result<bool, String> {
    let request = FollowRequest {
        first_index: 0,
        is_encrypted: true,
    };
    // With TLS, upstream etcd opens the stream and sends its error in place of the first response.
    let first = async { client.follow(request, soon()).await?.message().await };
    match first.await {
        Ok(_) => Ok(false),
        Err(status) if status.code() == Code::Unimplemented => Ok(true),
        Err(status) if status.code() == Code::PermissionDenied => Ok(false),
        Err(status) => Err(status.message().to_owned()),
    }
}

impl UpstreamConnection {
    fn failed(&self, error: Error) -> String {
        let endpoint = self.client.endpoints().join(",");
        if error.is(text::PERMISSION_DENIED) {
            return format!("{endpoint}: {error}: the archiver's user needs the root role");
        }
        format!("{endpoint}: {error}")
    }

    /// Fails if this snapshot must not be archived.
    pub(super) fn admit_snapshot(&self, path: &Path) -> Result<(), String> {
        match &self.directory.role_marker {
            Some(marker) if has_role(path).map_err(|error| error.to_string())? => {
                Err(encryption_required(marker))
            }
            _ => Ok(()),
        }
    }
}

fn has_role(snapshot: &Path) -> Result<bool, BboltError> {
    let (file, name) = (File::open(&RealDisk, snapshot)?, ENCRYPTION_ROLE.as_bytes());
    let Some(roles) = file.find_bucket(Bucket::AuthRoles.name())? else {
        return Ok(false);
    };
    let mut rows = file.rows_from(&roles, name);
    Ok(rows.next()?.is_some_and(|(key, _)| key == name))
}

/// Records that the role exists, and returns the error for it.
fn encryption_required(marker: &Path) -> String {
    match fs::write(marker, "\n") {
        Ok(()) => refusal(),
        Err(error) => format!("{}: {error}", marker.display()),
    }
}

fn refusal() -> String {
    format!(
        "this cluster requires encrypted backups: run `etcd archiver setup` with --backup-recipient and a new location, or \
         `etcdctl role delete {ENCRYPTION_ROLE}`"
    )
}

#[async_trait(?Send)]
impl UpstreamMember for UpstreamConnection {
    async fn status(&self) -> Result<StatusResponse, String> {
        let status = self.client.status(StatusRequest {}, soon()).await;
        status.map_err(|error| self.failed(error))
    }

    async fn linearizable_read(&self) -> Result<(), String> {
        let read = self.client.range(health_read(false), soon()).await;
        read.map(drop).map_err(|error| self.failed(error))
    }

    async fn closed(&self) -> String {
        self.client.closed().await;
        self.failed(Error::Local("the connection was closed".to_owned()))
    }

    fn wal(&self) -> (Arc<dyn Disk>, PathBuf) {
        (Arc::new(RealDisk), self.directory.path.clone())
    }

    async fn admit(&self, entries: &[Entry]) -> Result<(), String> {
        let Some(marker) = &self.directory.role_marker else {
            return Ok(());
        };
        let mut commands = entries.iter().filter_map(Request::of_entry);
        let adds_role = |request: Request| matches!(request.command, Command::AuthRoleAdd(add) if add.name == ENCRYPTION_ROLE);
        match fs::metadata(marker).and_then(|it| it.modified()) {
            Ok(seen) if seen.elapsed().is_ok_and(|it| it < ROLE_INTERVAL) => return Err(refusal()),
            Err(_) if !commands.any(adds_role) => return Ok(()),
            _ => {}
        }
        let role = ENCRYPTION_ROLE.to_owned();
        match self
            .client
            .role_get(AuthRoleGetRequest { role }, soon())
            .await
        {
            Ok(_) => Err(encryption_required(marker)),
            Err(error) if error.is("etcdserver: role name not found") => {
                // If it remains, the member is asked again.
                let _ = fs::remove_file(marker);
                Ok(())
            }
            Err(error) => Err(self.failed(error)),
        }
    }
}
