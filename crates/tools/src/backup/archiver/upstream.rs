//! The archiver's connection to an upstream etcd member on this host, whose WAL it reads (ADR 65).

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tonic::{Code, Status};

use super::calls::{SourceError, soon};
use crate::backup::reader::FileReader;
use crate::backup::required_encryption::requires_encryption;
use etcd_archive::{UnusableWal, UpstreamMember, check_wal};
use etcd_base::disk::{Disk, RealDisk};
use etcd_base::pb::archivepb::FollowRequest;
use etcd_base::pb::etcdserverpb::{
    AuthRoleGetRequest, RangeRequest, StatusRequest, StatusResponse,
};
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::BoxError;
use etcd_client::{Client, Error, text};
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_core::machine::{Command, Request};
use etcd_storage::wal::Metadata;

/// Interval between queries for the role that requires encryption, once it has been seen. Each adds
/// an entry to the member's log.
const ROLE_INTERVAL: Duration = Duration::from_secs(10);

/// What the connections of one archiver share.
#[derive(Clone)]
pub(super) struct WalDirectory {
    pub(super) path: PathBuf,
    pub(super) reader: Option<FileReader>,
    /// A file that exists once an entry or a snapshot has shown the role that requires encryption.
    /// `None`: the archive is encrypted.
    pub(super) role_marker: Option<PathBuf>,
}

pub(super) struct UpstreamConnection {
    client: Client,
    directory: WalDirectory,
    /// The entry after those that were admitted. If entries are skipped, as by a new timeline, one
    /// of them may have added the role that requires encryption.
    next_index: Cell<u64>,
}

/// Checks that an archiver could read this WAL directory of the member that a client is connected
/// to. The outer error says that the member does not respond.
pub async fn check_upstream(
    client: Client,
    wal_dir: &Path,
) -> Result<Result<Metadata, UnusableWal>, BoxError> {
    let directory = WalDirectory {
        path: wal_dir.to_owned(),
        reader: None,
        role_marker: None,
    };
    check_wal(&UpstreamConnection::new(client, directory)).await
}

/// Whether a member lacks the service that streams its log.
pub(super) async fn is_upstream(client: &Client) -> Result<bool, Status> {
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
        Err(status) => Err(status),
    }
}

impl UpstreamConnection {
    pub(super) fn new(client: Client, directory: WalDirectory) -> Self {
        Self {
            client,
            directory,
            next_index: Cell::new(0),
        }
    }

    fn endpoint(&self) -> String {
        self.client.endpoints().join(",")
    }

    fn failed(&self, error: Error) -> SourceError {
        let is_denied = error.is(text::PERMISSION_DENIED);
        match SourceError::call(&self.endpoint(), error) {
            error if is_denied => SourceError::NotRoot(error.into()),
            error => error,
        }
    }

    /// Fails if this snapshot must not be archived.
    pub(super) fn admit_snapshot(&self, path: &Path) -> Result<(), BoxError> {
        match &self.directory.role_marker {
            Some(marker) if requires_encryption(path)? => Err(encryption_required(marker).into()),
            _ => Ok(()),
        }
    }
}

/// Records that the role exists, and returns the error for it.
fn encryption_required(marker: &Path) -> SourceError {
    match fs::write(marker, "\n") {
        Ok(()) => SourceError::EncryptionRequired,
        Err(source) => SourceError::Marker {
            path: marker.to_owned(),
            source,
        },
    }
}

#[async_trait(?Send)]
impl UpstreamMember for UpstreamConnection {
    async fn status(&self) -> Result<StatusResponse, BoxError> {
        let status = self.client.status(StatusRequest {}, soon()).await;
        status.map_err(|error| self.failed(error).into())
    }

    async fn linearizable_read(&self) -> Result<(), BoxError> {
        let cheapest = RangeRequest {
            key: "health".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let read = self.client.range(cheapest, soon()).await;
        read.map(drop).map_err(|error| self.failed(error).into())
    }

    async fn closed(&self) -> BoxError {
        self.client.closed().await;
        SourceError::Closed(self.endpoint()).into()
    }

    fn wal(&self) -> (Arc<dyn Disk>, PathBuf) {
        let path = self.directory.path.clone();
        match self.directory.reader.clone() {
            Some(reader) => (Arc::new(reader), path),
            None => (Arc::new(RealDisk), path),
        }
    }

    async fn admit(&self, entries: &[Entry]) -> Result<(), BoxError> {
        let (Some(marker), Some(first), Some(last)) =
            (&self.directory.role_marker, entries.first(), entries.last())
        else {
            return Ok(());
        };
        let has_skipped = first.index > self.next_index.get();
        let admitted = || {
            self.next_index
                .set(self.next_index.get().max(last.index.saturating_add(1)))
        };
        let mut commands = entries.iter().filter_map(Request::of_entry);
        let adds_role = |request: Request| matches!(request.command, Command::AuthRoleAdd(add) if add.name == ENCRYPTION_ROLE);
        match fs::metadata(marker).and_then(|it| it.modified()) {
            Ok(seen) if seen.elapsed().is_ok_and(|it| it < ROLE_INTERVAL) => {
                return Err(SourceError::EncryptionRequired.into());
            }
            Err(_) if !has_skipped && !commands.any(adds_role) => {
                admitted();
                return Ok(());
            }
            _ => {}
        }
        let role = ENCRYPTION_ROLE.to_owned();
        match self
            .client
            .role_get(AuthRoleGetRequest { role }, soon())
            .await
        {
            Ok(_) => Err(encryption_required(marker).into()),
            Err(error) if error.is("etcdserver: role name not found") => {
                // If it remains, the member is asked again.
                let _ = fs::remove_file(marker);
                admitted();
                Ok(())
            }
            Err(error) => Err(self.failed(error).into()),
        }
    }
}
