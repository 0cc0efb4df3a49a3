//! `--discovery URL`: the protocol of discovery.etcd.io, which etcd had up to 3.6.
//!
//! The URL is a directory of etcd's v2 API. `_config/size` says how many members the cluster will
//! have, and each member creates a key with its ID and the value `name=url,…`. The first ones to
//! register are the cluster. An unreachable service is retried indefinitely.

#[cfg(test)]
mod tests;

use std::fmt::Write;
use std::time::Duration;

use backon::Retryable;
use tokio::time::sleep;

use super::backoff::pauses;
use super::v2_client::{RequestError, V2Client};
use etcd_base::types::MemberId;
use etcd_config::{Config, DiscoveryUrl, InitialCluster};
use etcd_core::membership::member_id;
use etcd_platform::logging::GoDuration;

/// Minimum interval between reads, for services whose watches return at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: size key is bad")]
    BadSize,
    #[error("discovery: cluster is full")]
    Full,
    #[error("discovery: found duplicate id")]
    DuplicateId,
    #[error("discovery: found duplicate name")]
    DuplicateName,
    #[error("discovery: invalid URL: {0}")]
    InvalidPeerUrl(String),
    #[error("discovery: bad discovery endpoint: {0}")]
    BadEndpoint(String),
    #[error("discovery: {0}")]
    BadProxy(String),
    #[error("{0}")]
    Unavailable(String),
}

impl UrlError {
    pub(crate) fn has_fix_by_member_change(&self) -> bool {
        matches!(self, Self::Full | Self::DuplicateId)
    }

    pub(crate) fn fix(&self) -> &'static str {
        match self {
            Self::SizeNotFound | Self::BadSize | Self::BadEndpoint(_) => {
                "--discovery must be the URL of a token, whose key _config/size has the number of members"
            }
            Self::Full => {
                "add this member with etcdctl member add, or use a new discovery URL for a new cluster"
            }
            Self::DuplicateId => {
                "a member with these peer URLs has already registered: use a new discovery URL for a new cluster, or \
                 etcdctl member replace for a member that has lost its data"
            }
            Self::DuplicateName => {
                "give each member a unique name; if both have registered, use a new discovery URL"
            }
            Self::InvalidPeerUrl(_) => {
                "give each member unique, valid peer URLs, and use a new discovery URL"
            }
            Self::BadProxy(_) => "correct the URL of the discovery proxy",
            Self::Unavailable(_) => {
                "check the network, and set a discovery proxy if this host needs one"
            }
        }
    }
}

impl From<RequestError> for UrlError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Unavailable(reason) => Self::Unavailable(reason),
            RequestError::Rejected(reason) => Self::BadEndpoint(reason),
            RequestError::BadProxy(reason) => Self::BadProxy(reason),
        }
    }
}

fn invalid_peer_url(error: impl ToString) -> UrlError {
    UrlError::InvalidPeerUrl(error.to_string())
}

/// A member's ID and its `name=url,…`.
#[derive(PartialEq, Eq)]
struct Registration {
    id: String,
    peers: String,
}

impl Registration {
    fn new(id: MemberId, own: &InitialCluster) -> Self {
        Self {
            id: id.to_string(),
            peers: own.to_string(),
        }
    }

    fn name(&self) -> &str {
        self.peers.split('=').next().unwrap_or_default()
    }
}

/// The content of the directory.
struct Registry {
    size: usize,
    /// In the order of registration; at most `size`.
    members: Vec<Registration>,
    index: u64,
}

impl Registry {
    async fn read(client: &V2Client<'_>) -> Result<Self, UrlError> {
        let size = client
            .get("/_config/size")
            .await?
            .ok_or(UrlError::SizeNotFound)?;
        let size = size
            .value
            .parse()
            .ok()
            .filter(|size| *size > 0)
            .ok_or(UrlError::BadSize)?;
        let mut directory = client.get("").await?.ok_or(UrlError::SizeNotFound)?;
        directory.nodes.sort_by_key(|node| node.created_index);
        let members = directory.nodes.into_iter().map(|node| Registration {
            id: node.key.rsplit('/').next().unwrap_or_default().to_owned(),
            peers: node.value,
        });
        Ok(Self {
            size,
            members: members
                .filter(|member| member.id != "_config")
                .take(size)
                .collect(),
            index: directory.read_index,
        })
    }

    fn is_complete(&self) -> bool {
        self.members.len() == self.size
    }

    /// Whether a starting member may proceed. Checked before it registers, so that a mistake does
    /// not spoil the token.
    ///
    /// It may resume its own registration only while the cluster is incomplete. After that it may
    /// have voted, and lost its data.
    fn check_registration(&self, own: &Registration) -> Result<(), UrlError> {
        match self.members.iter().find(|member| member.id == own.id) {
            Some(known) if known == own && !self.is_complete() => Ok(()),
            Some(_) => Err(UrlError::DuplicateId),
            None if self.is_complete() => Err(UrlError::Full),
            None if self
                .members
                .iter()
                .any(|member| member.name() == own.name()) =>
            {
                Err(UrlError::DuplicateName)
            }
            None => Ok(()),
        }
    }

    /// The cluster, once it is complete.
    fn cluster(&self, own: &Registration) -> Result<InitialCluster, UrlError> {
        match self.members.iter().find(|member| member.id == own.id) {
            Some(known) if known == own => {}
            Some(_) => return Err(UrlError::DuplicateId),
            None => return Err(UrlError::Full),
        }
        let peers: Vec<_> = self
            .members
            .iter()
            .map(|member| member.peers.as_str())
            .collect();
        let cluster = InitialCluster::parse(&peers.join(",")).map_err(invalid_peer_url)?;
        if cluster.members().len() != self.size {
            return Err(UrlError::DuplicateName);
        }
        cluster.check_duplicates().map_err(invalid_peer_url)?;
        Ok(cluster)
    }
}

/// Registers this member, whose `name=url,…` is `own`, and waits for the others.
pub(crate) async fn join(
    url: &DiscoveryUrl,
    id: MemberId,
    own: &InitialCluster,
) -> Result<InitialCluster, UrlError> {
    let client = V2Client::new(url)?;
    let own = Registration::new(id, own);
    let read = || retry(url, "cluster status check", || Registry::read(&client));
    read().await?.check_registration(&own)?;
    let key = format!("/{id}");
    let create = || async { Ok(client.create(&key, &own.peers).await?) };
    if !retry(url, "register member itself", create).await? {
        tracing::warn!(
            "discovery-url" = %url.server,
            "self" = own.id,
            "resuming an earlier registration; if it is another host's, give each member its own peer URLs"
        );
    }
    let mut found = 0;
    loop {
        let registry = read().await?;
        if registry.is_complete() {
            let cluster = registry.cluster(&own)?;
            tracing::info!(
                "discovery-url" = %url.server,
                "found-peers" = registry.size,
                "found all needed peers from discovery server"
            );
            return Ok(cluster);
        }
        if std::mem::replace(&mut found, registry.members.len()) != found {
            tracing::info!(
                "discovery-url" = %url.server,
                "found-peers" = found,
                "needed-peers" = registry.size - found,
                "found peers from discovery server; waiting for more"
            );
        }
        tokio::join!(client.wait(registry.index), sleep(POLL_INTERVAL));
    }
}

async fn retry<T, F>(url: &DiscoveryUrl, step: &str, request: impl Fn() -> F) -> Result<T, UrlError>
where
    F: Future<Output = Result<T, UrlError>>,
{
    let log = |error: &UrlError, pause: Duration| {
        tracing::warn!(
            url = %url.server,
            reason = step,
            %error,
            backoff = %GoDuration::from(pause),
            "retry connecting to discovery service"
        );
    };
    let is_transient = |error: &UrlError| matches!(error, UrlError::Unavailable(_));
    request.retry(pauses()).when(is_transient).notify(log).await
}

/// Lists the registered members in `text`, without registering. Fails if this member could not
/// join, which the text then explains.
pub(super) async fn explain(
    url: &DiscoveryUrl,
    config: &Config,
    text: &mut String,
) -> Result<(), UrlError> {
    let peer_urls = &config.cluster.advertise_peer_urls;
    let texts: Vec<_> = peer_urls.iter().map(ToString::to_string).collect();
    let own = InitialCluster::of(&config.member.name, peer_urls);
    let own = Registration::new(member_id(&texts, &url.text), &own);
    let admitted: Result<(), UrlError> = async {
        let client = V2Client::new(url)?;
        let registry = Registry::read(&client).await?;
        let count = registry.members.len();
        let size = registry.size;
        let _ = writeln!(
            text,
            "{}: {count} of {size} members have registered",
            url.text
        );
        for member in &registry.members {
            let remark = if *member == own { " (this member)" } else { "" };
            let _ = writeln!(
                text,
                "  {} {}{remark}",
                member.id.escape_debug(),
                member.peers.escape_debug()
            );
        }
        registry.check_registration(&own)
    }
    .await;
    let _ = match &admitted {
        Ok(()) => writeln!(text, "This member can join as {} {}", own.id, own.peers),
        Err(error) => writeln!(
            text,
            "This member cannot bootstrap: {error}\n  fix: {}",
            error.fix()
        ),
    };
    admitted
}
