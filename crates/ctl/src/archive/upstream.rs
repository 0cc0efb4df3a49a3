//! The archiver's connection to an upstream etcd member on this host, whose WAL it reads (ADR 65).

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use tonic::Code;

use super::connection::{health_read, soon};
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

/// What the connections of one archiver share.
#[derive(Clone)]
pub(super) struct WalDirectory {
    pub(super) path: PathBuf,
    /// Whether an entry or a snapshot has shown the role that requires encryption. Asking for it
    /// without a reason would add an entry to the log. `None`: the archive is encrypted.
    pub(super) has_seen_role: Option<Rc<Cell<bool>>>,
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
        has_seen_role: None,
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
        match &self.directory.has_seen_role {
            Some(seen) if has_role(path).map_err(|error| error.to_string())? => {
                seen.set(true);
                Err(encryption_required())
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

fn encryption_required() -> String {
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

    fn wal(&self) -> (Arc<dyn Disk>, PathBuf) {
        (Arc::new(RealDisk), self.directory.path.clone())
    }

    async fn admit(&self, entries: &[Entry]) -> Result<(), String> {
        let Some(seen) = &self.directory.has_seen_role else {
            return Ok(());
        };
        let mut commands = entries.iter().filter_map(Request::of_entry);
        let adds_role = |request: Request| matches!(request.command, Command::AuthRoleAdd(add) if add.name == ENCRYPTION_ROLE);
        if !seen.get() && !commands.any(adds_role) {
            return Ok(());
        }
        let role = ENCRYPTION_ROLE.to_owned();
        match self
            .client
            .role_get(AuthRoleGetRequest { role }, soon())
            .await
        {
            Ok(_) => Err(encryption_required()),
            Err(error) if error.is("etcdserver: role name not found") => Ok(seen.set(false)),
            Err(error) => Err(self.failed(error)),
        }
    }
}
