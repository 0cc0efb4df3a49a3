//! Requests to the cluster as the user `root`, with this host's administrator certificate.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::host::{Host, Outcome};
use crate::host::network::reach;
use etcd_base::pb::authpb::Permission;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::types::ClusterId;
use etcd_client::{Client, ClientConfig, Credentials, Deadline, Error, TlsOptions, text};
use etcd_core::membership::Votes;
use etcd_pki::{ClusterMember, PkiState, PkiStore, names};
use etcd_platform::logging::Logger;

/// Timeout for connecting to one member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one attempt. A removal first drains the member's clients.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A wait is reported to the operator once it has lasted this long.
const REPORT_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn connect(store: &PkiStore, endpoint: &str) -> Result<Client, Error> {
    let path = |name| store.path(name).display().to_string();
    let tls = TlsOptions {
        cacert: path(names::SERVER_CA),
        cert: path(names::ADMIN_CERT),
        key: path(names::ADMIN_KEY),
        ..TlsOptions::default()
    };
    Client::connect_once(ClientConfig {
        endpoints: vec![endpoint.to_owned()],
        dial_timeout: DIAL_TIMEOUT,
        keepalive_time: ATTEMPT_TIMEOUT,
        keepalive_timeout: ATTEMPT_TIMEOUT,
        request_bytes_max: ClientConfig::REQUEST_BYTES_MAX,
        response_bytes_max: ClientConfig::RESPONSE_BYTES_MAX,
        tls: tls.load()?,
        proxies: None,
        credentials: Credentials::None,
        logger: Logger::silent(),
    })
    .await
}

/// Connects to a member, and fails if the member is in a drill. TLS cannot detect a drill, which
/// keeps production's certificates.
async fn connect_to_production(store: &PkiStore, endpoint: &str) -> Result<Client, Error> {
    let client = connect(store, endpoint).await?;
    // Every member serves this without a quorum or a permission. Learners refuse it, and so does a
    // drill on another host.
    let listed = client
        .member_list(
            pb::MemberListRequest {
                linearizable: false,
            },
            deadline(),
        )
        .await;
    let header = match unless(text::NOT_SUPPORTED_FOR_LEARNER, listed)? {
        Some(listed) => listed.header,
        None => {
            (client.status(pb::StatusRequest {}, deadline()).await.ok()).and_then(|it| it.header)
        }
    };
    if header.is_some_and(|it| ClusterId(it.cluster_id).is_drill()) {
        return Err(Error::Local(format!("{endpoint} is in a drill")));
    }
    Ok(client)
}

pub(super) fn deadline() -> Deadline {
    Some(Instant::now() + ATTEMPT_TIMEOUT)
}

/// The members, as confirmed by a quorum.
pub(super) async fn members(client: &Client) -> Result<Vec<ClusterMember>, Error> {
    let listed = client
        .member_list(pb::MemberListRequest { linearizable: true }, deadline())
        .await?;
    Ok(listed.members.into_iter().map(member).collect())
}

pub(super) fn member(wire: pb::Member) -> ClusterMember {
    ClusterMember {
        id: wire.id,
        name: wire.name,
        peer_urls: wire.peer_ur_ls,
        client_urls: wire.client_ur_ls,
        is_learner: wire.is_learner,
    }
}

/// A member's name, or its ID if it has not started.
pub(super) fn label(member: &ClusterMember) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        member.name.clone()
    }
}

fn other_voters(id: u64, members: &[ClusterMember]) -> impl Iterator<Item = &ClusterMember> {
    members
        .iter()
        .filter(move |member| member.id != id && !member.is_learner)
}

async fn unreachable(members: impl Iterator<Item = &ClusterMember>) -> Vec<String> {
    let probes =
        members.map(async |member| reach(&member.peer_urls).await.err().map(|_| label(member)));
    join_all(probes).await.into_iter().flatten().collect()
}

/// Maps one expected error to `None`.
pub(super) fn unless<T>(expected: &str, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is(expected) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) const USER_NOT_FOUND: &str = "etcdserver: user name not found";
pub(super) const ROLE_NOT_FOUND: &str = "etcdserver: role name not found";

pub(super) struct Api<'a> {
    host: &'a Host,
    endpoints: Vec<String>,
    timeout: Duration,
}

impl<'a> Api<'a> {
    /// A client that tries this host's member first, then the others.
    pub(super) fn new(host: &'a Host, state: &PkiState) -> Self {
        let mut api = Self::of_others(host, state);
        api.endpoints
            .splice(0..0, state.own().map(|own| own.details.client_url.clone()));
        api
    }

    /// A client for all members except this host's.
    pub(super) fn of_others(host: &'a Host, state: &PkiState) -> Self {
        let hosts = state.registry.current_hosts();
        let others = hosts.filter(|(id, it)| *id != state.host_key.id() && it.prepared);
        Self {
            host,
            endpoints: others.map(|(_, it)| it.client_url.clone()).collect(),
            timeout: host.timeout(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.endpoints.is_empty()
    }

    /// Uses the long timeout, for requests that wait for other members to start.
    pub(super) fn with_long_timeout(self) -> Self {
        let timeout = self.host.long_timeout();
        Self { timeout, ..self }
    }

    /// Tries the members in turn until `request` succeeds or the timeout expires. It must be safe
    /// to repeat.
    pub(super) async fn call<T>(
        &self,
        what: &str,
        request: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> Outcome<T> {
        let began = Instant::now();
        loop {
            // A member's error response is more informative than a connection failure.
            let (mut response, mut unreachable) = (None, Error::NoEndpoints);
            for endpoint in &self.endpoints {
                match Box::pin(connect_to_production(&self.host.store, endpoint)).await {
                    Ok(client) => match Box::pin(request(&client)).await {
                        Ok(result) => return Ok(result),
                        Err(error) if error.is(text::PERMISSION_DENIED) => {
                            return Err(
                                format!("{error}: the user root needs the role root").into()
                            );
                        }
                        Err(error) if error.is(text::NOT_SUPPORTED_FOR_LEARNER) => {}
                        Err(error) => response = Some(error),
                    },
                    // A local error, such as "is in a drill", must not replace an earlier
                    // endpoint's error.
                    Err(Error::Local(_) | Error::Connect(_))
                        if !matches!(unreachable, Error::NoEndpoints) => {}
                    Err(error) => unreachable = error,
                }
            }
            let error = response.unwrap_or(unreachable);
            if began.elapsed() >= self.timeout || self.is_empty() {
                return Err(format!(
                    "gave up waiting {what}: {error}. See etcdctl doctor on a member"
                )
                .into());
            }
            if began.elapsed() >= REPORT_DELAY {
                self.host.report.waiting(format!("{what}: {error}"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn members(&self) -> Outcome<Vec<ClusterMember>> {
        self.call("for a quorum", async |client| members(client).await)
            .await
    }

    /// Waits until the members that remain after a removal would have a quorum.
    pub(super) async fn require_removable(&self, id: u64, known: &[ClusterMember]) -> Outcome {
        let remaining = other_voters(id, known).count();
        self.call("for the cluster to allow the removal", async |_| {
            let down = unreachable(other_voters(id, known)).await;
            if down.is_empty() || Votes::new(remaining - down.len(), remaining).have_quorum() {
                return Ok(());
            }
            let down = down.join(", ");
            Err(Error::Local(format!(
                "it would lose the quorum; start or replace {down} first"
            )))
        })
        .await
    }

    /// Removes a member. On failure, the error names the other voters in `known` that are
    /// unreachable.
    pub(super) async fn remove_member(&self, id: u64, known: &[ClusterMember]) -> Outcome {
        let remove = async |client: &Client| {
            if members(client).await?.iter().any(|it| it.id == id) {
                client
                    .member_remove(pb::MemberRemoveRequest { id }, deadline())
                    .await?;
            }
            Ok::<_, Error>(())
        };
        self.call("for the cluster to allow the removal", async |client| {
            let Err(error) = remove(client).await else {
                return Ok(());
            };
            let down = unreachable(other_voters(id, known)).await;
            if down.is_empty() {
                return Err(error);
            }
            Err(Error::Local(format!(
                "{error}; start or replace {} first",
                down.join(", ")
            )))
        })
        .await
    }

    pub(super) async fn update_member(&self, id: u64, urls: &[String]) -> Outcome {
        self.call("for a quorum", async |client| {
            let peer_ur_ls = urls.to_vec();
            client
                .member_update(pb::MemberUpdateRequest { id, peer_ur_ls }, deadline())
                .await
                .map(drop)
        })
        .await
    }

    pub(super) async fn is_auth_enabled(&self) -> Outcome<bool> {
        let status = async |client: &Client| {
            client
                .auth_status(pb::AuthStatusRequest {}, deadline())
                .await
        };
        Ok(self.call("for a quorum", status).await?.enabled)
    }

    /// A user's roles; `None`: there is no such user.
    pub(super) async fn roles_of(&self, user: &str) -> Outcome<Option<Vec<String>>> {
        self.call("for a quorum", async |client| {
            let request = pb::AuthUserGetRequest {
                name: user.to_owned(),
            };
            Ok(
                unless(USER_NOT_FOUND, client.user_get(request, deadline()).await)?
                    .map(|it| it.roles),
            )
        })
        .await
    }

    /// Without a password, the user can only authenticate with a certificate. Returns false if the
    /// user exists.
    pub(super) async fn add_user(&self, name: &str, password: Option<&str>) -> Outcome<bool> {
        self.call("for a quorum", async |client| {
            let request = pb::AuthUserAddRequest {
                name: name.to_owned(),
                password: password.unwrap_or_default().to_owned(),
                options: Some(etcd_base::pb::authpb::UserAddOptions {
                    no_password: password.is_none(),
                }),
                ..Default::default()
            };
            unless(
                "etcdserver: user name already exists",
                client.user_add(request, deadline()).await,
            )
            .map(|added| added.is_some())
        })
        .await
    }

    /// A role's permissions; `None`: there is no such role.
    pub(super) async fn permissions_of(&self, role: &str) -> Outcome<Option<Vec<Permission>>> {
        self.call("for a quorum", async |client| {
            let role = role.to_owned();
            let found = client.role_get(pb::AuthRoleGetRequest { role }, deadline());
            Ok(unless(ROLE_NOT_FOUND, found.await)?.map(|it| it.perm))
        })
        .await
    }

    pub(super) async fn grant_permission(&self, role: &str, permission: &Permission) -> Outcome {
        self.call("for a quorum", async |client| {
            let request = pb::AuthRoleGrantPermissionRequest {
                name: role.to_owned(),
                perm: Some(permission.clone()),
            };
            let granted = client.role_grant_permission(request, deadline());
            granted.await.map(drop)
        })
        .await
    }

    /// Succeeds if the role exists.
    pub(super) async fn add_role(&self, role: &str) -> Outcome {
        self.call("for a quorum", async |client| {
            let name = role.to_owned();
            let added = client.role_add(pb::AuthRoleAddRequest { name }, deadline());
            unless("etcdserver: role name already exists", added.await).map(drop)
        })
        .await
    }

    /// Creates the role if necessary.
    pub(super) async fn grant_role(&self, user: &str, role: &str) -> Outcome {
        self.add_role(role).await?;
        self.call("for a quorum", async |client| {
            let (user, role) = (user.to_owned(), role.to_owned());
            client
                .user_grant_role(pb::AuthUserGrantRoleRequest { user, role }, deadline())
                .await
                .map(drop)
        })
        .await
    }
}
