//! The errors of directories and object stores. Each is shown as one line without secrets.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use jiff::SignedDuration;

use super::response::ErrorResponse;
use crate::encryption::DecryptionError;
use etcd_base::go::escape_controls;
use etcd_platform::diagnostic::shell_path;
use etcd_platform::tls::TlsError;

/// Why an operation failed, by what that says about the file.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The store responded that this file does not exist.
    #[error(transparent)]
    Missing(AccessError),
    /// The file cannot be decrypted with the right key.
    #[error("{name} {source}")]
    Corrupt {
        name: String,
        source: DecryptionError,
    },
    /// The reader has none of the file's keys: says nothing about the file.
    #[error("{name} {source}")]
    MissingKey {
        name: String,
        source: DecryptionError,
    },
    /// Anything else: says nothing about the file.
    #[error(transparent)]
    Unavailable(AccessError),
}

impl From<BucketError> for StorageError {
    fn from(error: BucketError) -> Self {
        Self::Unavailable(error.into())
    }
}

/// What a file system or an object store has reported.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}: the disk is full, and no partial file was kept; free some space")]
    DiskFull(io::Error),
    #[error(transparent)]
    Vanished(VanishedLocation),
    #[error("cannot delete {0}")]
    Undeletable(io::Error),
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

/// A directory for backups is not what it was.
#[derive(Debug, thiserror::Error)]
pub struct VanishedLocation {
    pub(super) directory: PathBuf,
    /// The file by which the host remembers it.
    pub(super) record: Option<PathBuf>,
}

impl fmt::Display for VanishedLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = escape_controls(self.directory.as_os_str().as_encoded_bytes());
        write!(
            f,
            "the backups in {directory} have vanished: mount their file system. If they have moved or are gone for good, "
        )?;
        if let Some(record) = &self.record {
            write!(f, "run rm {} and ", shell_path(record))?;
        }
        write!(f, "restart the service, or repeat the command")
    }
}

/// Why a location cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    #[error("no location for the archive was given")]
    Empty,
    #[error(
        "{}: specify a directory, or a URL that begins with s3://, gs:// or az://",
        escape_controls(url)
    )]
    UnknownScheme { url: String },
    #[error("the location must be an s3://, gs:// or az:// URL")]
    NotABucket,
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

/// A failure of one bucket.
#[derive(Debug, thiserror::Error)]
#[error("{}", escape_controls(&format!("{url}: {problem}")))]
pub struct BucketError {
    /// Without secrets.
    pub(super) url: String,
    pub(super) problem: Box<BucketProblem>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum BucketProblem {
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// No client could be built.
    #[error(transparent)]
    NoClient(Cause),
    #[error("{cause}; the credentials are in {}", remedies.credentials)]
    InvalidCredentials {
        cause: Cause,
        remedies: &'static Remedies,
    },
    #[error(transparent)]
    InvalidPath(#[from] object_store::path::Error),
    /// The thread or the task for a request has failed.
    #[error(transparent)]
    Runtime(io::Error),
    #[error("cannot {0}: {1}")]
    Failed(Action, Cause),
    #[error("cannot {action}: {cause}; its parts remain because it could not be aborted: {abort}")]
    NotAborted {
        action: Action,
        cause: Cause,
        abort: Cause,
    },
    #[error(
        "cannot read {name}: {cause}; without the permission to list the bucket, this can also mean that {name} is missing"
    )]
    DeniedOrMissing { name: String, cause: Cause },
    #[error("{name} is larger than 64 KiB")]
    TooLarge { name: String },
    #[error("{}: {source}", path.display())]
    NoLocalCopy { path: PathBuf, source: io::Error },
}

/// Why the URL or a variable of an object store is invalid. No case holds a value, which may be a
/// secret in the wrong place.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingError {
    #[error("{name} {defect}")]
    Variable { name: String, defect: &'static str },
    #[error("{variable}: {source}")]
    CaFile {
        variable: &'static str,
        source: TlsError,
    },
    #[error("{variable} must be the path of the key file: {source}")]
    KeyFile {
        variable: &'static str,
        source: io::Error,
    },
    #[error("not the URL of a bucket: {0}")]
    Url(#[from] url::ParseError),
    #[error("the URL names no bucket")]
    NoBucket,
    #[error("the bucket's name has a character that is not allowed")]
    BucketName,
}

/// What a request was for. The texts continue "cannot".
#[derive(Clone, Debug)]
pub(super) enum Action {
    List,
    Find(String),
    Read(String),
    Write(String),
    Abort(String),
    Delete(String),
    DeleteBatch { first: String, count: usize },
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List => write!(f, "list the archive"),
            Self::Find(name) => write!(f, "find {name}"),
            Self::Read(name) => write!(f, "read {name}"),
            Self::Write(name) => write!(f, "write {name}"),
            Self::Abort(name) => write!(f, "abort the upload of {name}"),
            Self::Delete(name) => write!(f, "delete {name}"),
            Self::DeleteBatch { first, count } => {
                write!(f, "delete {count} files starting at {first}")
            }
        }
    }
}

/// Why an action failed. Secrets have been removed from what the store or its client said.
#[derive(Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error(
        "there are no credentials: set {}, or {}={} to use those of this machine's role",
        .0.credentials, .0.metadata_variable, .0.metadata_address
    )]
    NoCredentials(&'static Remedies),
    #[error("the database would be sent to {host} unencrypted: use https://, or allow it with {}", remedies.allows_http)]
    Unencrypted {
        host: String,
        remedies: &'static Remedies,
    },
    #[error("{} ({response})", advice(response, remedies))]
    Refused {
        response: ErrorResponse,
        remedies: &'static Remedies,
    },
    #[error(
        "this machine's clock is wrong: it is {} minutes {} the store's ({response})",
        (ahead.as_secs().abs() + 30) / 60,
        if ahead.is_negative() { "behind" } else { "ahead of" }
    )]
    WrongClock {
        response: ErrorResponse,
        ahead: SignedDuration,
    },
    #[error("{message}: {trusted}")]
    UnknownAuthority {
        message: String,
        trusted: TrustedCas,
    },
    /// The message of the HTTP client or of the crate `object_store`.
    #[error("{message}")]
    Client { message: String },
    #[error("the store keeps sending the same page")]
    RepeatedPage,
    #[error("it was replaced during the download; try again")]
    Replaced,
    #[error("got {received} of {size} bytes")]
    Truncated { received: u64, size: u64 },
    #[error("{}: {source}", path.display())]
    LocalFile { path: PathBuf, source: io::Error },
    #[error("the upload was stopped")]
    Stopped,
    #[error("timeout")]
    AbortTimeout,
    #[error("no response within {0:?}; check the network and the store")]
    NoResponse(Duration),
}

/// Which CAs were trusted in vain, each with the variable that names others.
#[derive(Debug, thiserror::Error)]
pub(super) enum TrustedCas {
    #[error("the store's CA is not in the file that {0} names")]
    Named(&'static str),
    #[error("set {0} to a file with the store's CA certificate")]
    System(&'static str),
    #[error("this machine has no CA certificates: install the package ca-certificates, or set {0}")]
    None(&'static str),
}

/// The settings of a provider that messages name.
#[derive(Debug)]
pub(super) struct Remedies {
    pub(super) credentials: &'static str,
    pub(super) allows_http: &'static str,
    pub(super) ca_variable: &'static str,
    /// The variable that must name the instance metadata service, which provides role credentials.
    pub(super) metadata_variable: &'static str,
    pub(super) metadata_address: &'static str,
}

fn advice(response: &ErrorResponse, remedies: &Remedies) -> String {
    let credentials = remedies.credentials;
    let advice = match (response.code.as_str(), response.status.as_u16()) {
        _ if response.is_missing_file() => "the file does not exist",
        _ if response.is_immutable() => {
            "the bucket is immutable: a retention policy, a hold or a lock protects the file"
        }
        ("NoSuchBucket" | "ContainerNotFound", _) => {
            "there is no such bucket: create it, or correct its name"
        }
        ("RequestTimeTooSkewed", _) => "this machine's clock is wrong",
        ("AuthorizationHeaderMalformed" | "PermanentRedirect" | "IncorrectEndpoint", _) => {
            "the bucket is in another region: set AWS_REGION"
        }
        ("SignatureDoesNotMatch" | "InvalidAccessKeyId", _) => &format!("{credentials} are wrong"),
        ("AccessDenied" | "AuthorizationPermissionMismatch", _) | (_, 401 | 403) => &format!(
            "access denied: check {credentials}, their permissions and the bucket's policy"
        ),
        _ if response.is_transient() => "the object store is overloaded, full or unavailable",
        _ => "the object store refused the request",
    };
    advice.to_owned()
}
