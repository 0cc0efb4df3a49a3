//! Queries that a member without data sends to running members: the member list and the versions of
//! their cluster.
//!
//! All members are queried at the same time, so that unreachable ones delay the start only once. As
//! in etcd, the first usable response in the order of their URLs counts. The log lines are etcd's.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use http::{HeaderMap, StatusCode};
use semver::Version;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use etcd_base::go::quote;
use etcd_base::types::{BoxError, ClusterId, MemberId, RestoreId};
use etcd_config::COMPATIBLE_VERSION;
use etcd_core::membership::Member;
use etcd_peer::{RESTORE_ID, known_restore_id, question};
use etcd_platform::net::{HttpClient, Url};

/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long the other members are waited for once one has responded.
const PEERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The oldest cluster version a member can join.
const CLUSTER_VERSION_MIN: Version = Version::new(3, 0, 0);

/// Why no member has described its cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnknownCluster {
    #[error("could not retrieve cluster information from the given URLs")]
    NoResponse,
    #[error("failed to get raft cluster member(s) from the given URLs")]
    NoMembers,
}

/// A request that has failed, in the words of Go's client.
#[derive(Debug, thiserror::Error)]
#[error("Get {}: {cause}", quote(address))]
struct QueryError {
    address: String,
    cause: QueryFailure,
}

#[derive(Debug, thiserror::Error)]
enum QueryFailure {
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    #[error(transparent)]
    Transport(io::Error),
    #[error("unexpected response with status {0}: {1}")]
    Body(StatusCode, serde_json::Error),
}

/// A cluster as described by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunningCluster {
    pub(super) id: ClusterId,
    /// The members, sorted by ID.
    pub(super) members: Vec<Member>,
    /// The snapshot from which it was restored. `None`: its members do not know.
    pub(super) restore_id: Option<RestoreId>,
    /// Members that have run, as any of those that responded knows.
    published: BTreeSet<MemberId>,
}

/// The JSON format of upstream etcd, known from its error texts.
impl std::fmt::Display for RunningCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let members = self.members.iter().map(|member| {
            format!(
                "&{{ID:{} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
                MemberId(member.id),
                member.peer_urls.join(" "),
                member.is_learner,
                member.name,
                member.client_urls.join(" ")
            )
        });
        let members = members.collect::<Vec<_>>().join(" ");
        write!(
            f,
            "{{ClusterID:{} Members:[{members}] RemovedMemberIDs:[]}}",
            self.id
        )
    }
}

/// Queries the members behind these URLs. Only a joining member needs a response, and learns which
/// members did not respond.
///
/// A member that lags behind may not know yet which members have run, and etcd does not know the
/// restore ID. Those that respond soon after the first one are therefore considered as well.
pub(super) async fn ask_members(
    http: &HttpClient,
    urls: &[Url],
    limit: Duration,
    is_joining: bool,
) -> Result<RunningCluster, UnknownCluster> {
    let timed_out = &CancellationToken::new();
    let asked = urls.iter().map(|url| async move {
        let response = get::<Vec<Member>>(http, url, "/members", limit);
        let response = timed_out.run_until_cancelled(response).await;
        (format!("{url}/members"), response)
    });
    let mut asked: FuturesOrdered<_> = asked.collect();
    let mut found: Option<RunningCluster> = None;
    let mut restore_ids = Vec::new();
    loop {
        let next = match found {
            Some(_) => tokio::time::timeout(PEERS_TIMEOUT, asked.next()).await,
            None => Ok(asked.next().await),
        };
        let (address, response) = match next {
            Ok(Some((address, Some(response)))) => (address, response),
            Ok(None) => break,
            // Responses may be queued behind a member that hangs.
            Ok(Some((_, None))) | Err(_) => {
                timed_out.cancel();
                continue;
            }
        };
        let (headers, mut members) = match response {
            Ok(response) => response,
            Err(error) => {
                if is_joining && found.is_none() {
                    tracing::warn!(address, %error, "failed to get cluster response");
                }
                continue;
            }
        };
        let header = headers.get("x-etcd-cluster-id");
        let header = header.and_then(|id| id.to_str().ok()).unwrap_or_default();
        let Ok(id) = u64::from_str_radix(header, 16) else {
            tracing::warn!(address, header, "failed to parse cluster ID");
            continue;
        };
        if found.is_none() && members.is_empty() {
            return Err(UnknownCluster::NoMembers);
        }
        members.sort_by_key(|member| member.id);
        let published = members.iter().filter(|member| member.is_published());
        let published: Vec<_> = published.map(|member| MemberId(member.id)).collect();
        let cluster = found.get_or_insert_with(|| RunningCluster {
            id: ClusterId(id),
            members,
            restore_id: Some(RestoreId::default()),
            published: BTreeSet::new(),
        });
        if cluster.id == ClusterId(id) {
            cluster.published.extend(published);
            if headers.contains_key(RESTORE_ID) {
                restore_ids.push(known_restore_id(&headers));
            }
        }
    }
    let mut found = found.ok_or(UnknownCluster::NoResponse)?;
    if !restore_ids.is_empty() {
        found.restore_id = {
            let known = restore_ids.into_iter().flatten();
            known.min_by_key(|id| *id == RestoreId::ANY)
        };
    } else if is_joining {
        // Other members of that cluster may have been restored.
        found.restore_id = Some(RestoreId::ANY);
    }
    Ok(found)
}

#[derive(Deserialize)]
struct Versions {
    #[serde(default)]
    etcdcluster: String,
}

impl RunningCluster {
    /// Whether this member has voted, or acknowledged entries, so that it must not start without
    /// its data. A learner never has.
    pub(super) fn has_participated(&self, id: MemberId) -> bool {
        let member = self.members.iter().find(|member| member.id == id.0);
        member.is_some_and(|member| !member.is_learner) && self.published.contains(&id)
    }

    /// Whether a member of this version may join: at least one member must report a compatible
    /// cluster version, and none an incompatible one.
    pub(super) async fn accepts_this_version(
        &self,
        own: MemberId,
        http: &HttpClient,
        limit: Duration,
    ) -> bool {
        let others = || self.members.iter().filter(move |member| member.id != own.0);
        let versions = others().map(|member| async move {
            let versions = ask_member::<Versions>(http, member, "/version", limit).await;
            (MemberId(member.id), versions)
        });
        let is_downgrading = async {
            let asked = others().map(|member| async move {
                let enabled = ask_member(http, member, "/downgrade/enabled", limit).await;
                (MemberId(member.id), enabled)
            });
            let mut asked: FuturesOrdered<_> = asked.collect();
            while let Some((member, enabled)) = asked.next().await {
                match enabled {
                    Some(enabled) => return enabled,
                    None => tracing::warn!(
                        "remote-member-id" = %member,
                        "failed to get downgrade enabled status"
                    ),
                }
            }
            false
        };
        let versions = futures_util::future::join_all(versions);
        let (versions, is_downgrading) = tokio::join!(versions, is_downgrading);
        let (oldest, newest) = version_window(is_downgrading);
        let mut fits = false;
        for (member, versions) in versions {
            let Some(versions) = versions else {
                tracing::warn!("remote-member-id" = %member, "failed to get version");
                continue;
            };
            let text = versions.etcdcluster;
            let Ok(version) = Version::parse(&text) else {
                tracing::warn!(
                    "remote-member-id" = %member,
                    "remote-member-cluster-version" = text,
                    "failed to parse cluster version of remote member"
                );
                continue;
            };
            if version < oldest {
                tracing::warn!(
                    "remote-member-id" = %member,
                    "remote-member-cluster-version" = text,
                    "minimum-cluster-version-supported" = %oldest,
                    "cluster version of remote member is not compatible; too low"
                );
                return false;
            }
            if version > newest {
                tracing::warn!(
                    "remote-member-id" = %member,
                    "remote-member-cluster-version" = text,
                    "maximum-cluster-version-supported" = %newest,
                    "cluster version of remote member is not compatible; too high"
                );
                return false;
            }
            fits = true;
        }
        fits
    }
}

/// The cluster versions that a member of this release can join. During a downgrade, only the next
/// higher version is accepted, so that members of the version being left cannot join.
fn version_window(is_downgrading: bool) -> (Version, Version) {
    let own = Version::parse(COMPATIBLE_VERSION).unwrap_or(CLUSTER_VERSION_MIN);
    if is_downgrading {
        let above = Version::new(own.major, own.minor + 1, 0);
        (above.clone(), above)
    } else {
        (CLUSTER_VERSION_MIN, Version::new(own.major, own.minor, 0))
    }
}

/// Queries a member, trying its URLs in turn.
async fn ask_member<T: DeserializeOwned>(
    http: &HttpClient,
    member: &Member,
    path: &'static str,
    limit: Duration,
) -> Option<T> {
    for text in &member.peer_urls {
        let error: BoxError = match Url::parse(text) {
            Ok(url) => match get(http, &url, path, limit).await {
                Ok((_, response)) => return Some(response),
                Err(error) => error.into(),
            },
            Err(error) => error.into(),
        };
        tracing::warn!(
            address = format!("{text}{path}"),
            "remote-member-id" = %MemberId(member.id),
            %error,
            "failed to reach the peer URL"
        );
    }
    None
}

/// Headers and JSON body of a response.
async fn get<T: DeserializeOwned>(
    http: &HttpClient,
    url: &Url,
    path: &'static str,
    limit: Duration,
) -> Result<(HeaderMap, T), QueryError> {
    let failed = |cause| QueryError {
        address: format!("{url}{path}"),
        cause,
    };
    let response = http.ask(url, question(path), RESPONSE_BYTES_MAX);
    let response = tokio::time::timeout(limit, response).await;
    let response = response.map_err(|_| failed(QueryFailure::Timeout))?;
    let response = response.map_err(|error| failed(QueryFailure::Transport(error)))?;
    let (head, body) = response.into_parts();
    let body = serde_json::from_slice(&body);
    let body = body.map_err(|error| failed(QueryFailure::Body(head.status, error)))?;
    Ok((head.headers, body))
}
