//! Compares the latest state of an archive with what members show, since a partial copy of an
//! archive can look complete.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use jiff::Timestamp;
use tokio::time::{Instant, timeout};

use super::archive_keys::variable;
use super::recovery_flags::age;
use etcd_archive::Catalog;
use etcd_base::pb::archivepb::FollowRequest;
use etcd_base::pb::etcdserverpb::StatusRequest;
use etcd_base::secrets::without_secrets;
use etcd_base::types::{BoxError, ClusterId};
use etcd_client::{Client, ClientConfig, Credentials, TlsOptions};
use etcd_config::host_root;
use etcd_pki::{PkiStore, names};
use etcd_platform::logging::Logger;
use etcd_platform::logging::{Line, log};

/// Members are usually down during a restore.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// A working archiver has archived every change after this time.
pub const ARCHIVER_LAG_MAX: Duration = Duration::from_secs(15);

/// A revision that a member has applied.
#[derive(Clone, Debug)]
pub struct MemberRevision {
    /// For messages.
    pub member: String,
    pub cluster_id: ClusterId,
    pub revision: i64,
    /// The cluster from whose archive it was restored.
    pub origin: Option<ClusterId>,
}

impl MemberRevision {
    /// Whether a restore is of this member's history. The operator may have selected a timeline
    /// that has ended.
    pub fn is_selected(&self, catalog: &Catalog, selector: Option<&str>) -> bool {
        let mut timelines = catalog.timelines.iter();
        let newest = timelines.rfind(|timeline| timeline.id.cluster_id == self.cluster_id);
        selector
            .is_none_or(|selector| newest.is_some_and(|newest| newest.id.is_selected_by(selector)))
    }

    /// Why the end of an archive is not the latest state.
    pub fn shortfall(&self, revision: i64, time: Timestamp) -> String {
        format!(
            "the archive ends at revision {revision}, {} ago, but {} has revision {}: the archive is a partial copy, or its archiver \
             has stopped",
            age(time),
            self.member,
            self.revision
        )
    }

    /// Whether the archive has this member's cluster, but not its revision.
    pub fn is_ahead_of(&self, catalog: &Catalog) -> bool {
        let timelines = catalog.timelines.iter();
        let mut own = timelines.filter(|it| it.id.cluster_id == self.cluster_id);
        // A timeline without entries lags behind the log that another host archives.
        let logged = own.clone().rfind(|it| !it.is_snapshot_only());
        let revisions = own.next_back().into_iter().chain(logged);
        let revision = revisions.map(|it| it.highest_revision()).max();
        revision.is_some_and(|it| it < self.revision)
    }

    /// Whether it has changes that came after a cluster's revision. An automatic bump at a restore
    /// is no change.
    pub fn is_later_than(&self, cluster_id: ClusterId, revision: i64, bump_unit: i64) -> bool {
        let is_successor = self.origin == Some(cluster_id) && self.revision % bump_unit != 0;
        (self.cluster_id == cluster_id || is_successor) && self.revision > revision
    }
}

/// Queries the members in `ETCDCTL_ENDPOINTS`, or this host's own if `etcd cluster` has set it up.
/// The default endpoint is not used: an unrelated member there could have the same cluster ID.
pub async fn reachable_members(defaults: &[(String, String)]) -> Vec<MemberRevision> {
    let mut variables = defaults.to_vec();
    if variable("ETCDCTL_ENDPOINTS", defaults).is_none() {
        let own = std::fs::read(PkiStore::below(&host_root()).path(names::ENVIRONMENT));
        variables.extend(etcd_config::variables(&own.unwrap_or_default()).unwrap_or_default());
    }
    let endpoints = variable("ETCDCTL_ENDPOINTS", &variables).unwrap_or_default();
    let endpoints = endpoints.split(',').map(str::trim);
    let queries = endpoints.filter(|it| !it.is_empty()).map(async |endpoint| {
        let endpoint = without_secrets(endpoint);
        let error = match timeout(MEMBER_TIMEOUT, query(&endpoint, &variables)).await {
            Ok(Ok(found)) => return Some(found),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timeout".to_owned(),
        };
        let line = Line::warn("cannot ask a member whether it has a later state");
        log(line.with("endpoint", &*endpoint).with("error", error));
        None
    });
    join_all(queries).await.into_iter().flatten().collect()
}

/// Connects to one member. `setting` returns the value of an `ETCDCTL_*` variable.
pub async fn connect(
    endpoint: &str,
    setting: &dyn Fn(&str) -> Option<String>,
) -> Result<Client, BoxError> {
    let text = |name| setting(name).unwrap_or_default();
    let tls = TlsOptions {
        cacert: text("ETCDCTL_CACERT"),
        cert: text("ETCDCTL_CERT"),
        key: text("ETCDCTL_KEY"),
        insecure_transport: text("ETCDCTL_INSECURE_TRANSPORT") != "false",
        insecure_skip_verify: text("ETCDCTL_INSECURE_SKIP_TLS_VERIFY") == "true",
        ..TlsOptions::default()
    };
    let (user, password) = (text("ETCDCTL_USER"), text("ETCDCTL_PASSWORD"));
    let login = if password.is_empty() {
        user.split_once(':')
    } else {
        Some((&*user, &*password))
    };
    let client = Client::connect_once(ClientConfig {
        endpoints: vec![endpoint.to_owned()],
        dial_timeout: MEMBER_TIMEOUT,
        keepalive_time: MEMBER_TIMEOUT,
        keepalive_timeout: MEMBER_TIMEOUT,
        request_bytes_max: ClientConfig::REQUEST_BYTES_MAX,
        response_bytes_max: ClientConfig::RESPONSE_BYTES_MAX,
        tls: tls.load()?,
        proxies: None,
        credentials: login.map_or(Credentials::None, |(user, password)| {
            Credentials::Password {
                user: user.to_owned(),
                password: password.to_owned(),
            }
        }),
        logger: Logger::silent(),
    });
    Ok(client.await?)
}

async fn query(endpoint: &str, variables: &[(String, String)]) -> Result<MemberRevision, BoxError> {
    let client = connect(endpoint, &|name| variable(name, variables)).await?;
    let deadline = Some(Instant::now() + MEMBER_TIMEOUT);
    let header = client.status(StatusRequest {}, deadline).await?.header;
    let header = header.ok_or("the response has no header")?;
    // No entry is stored.
    let request = FollowRequest {
        first_index: 0,
        is_encrypted: true,
    };
    // Upstream etcd and users without the root role do not tell.
    let first = async {
        client
            .follow(request, deadline)
            .await
            .ok()?
            .next()
            .await?
            .ok()
    };
    let origin = first.await.and_then(|response| response.origin);
    Ok(MemberRevision {
        origin: origin.map(|origin| ClusterId(origin.cluster_id)),
        member: format!("the member at {endpoint}"),
        cluster_id: ClusterId(header.cluster_id),
        revision: header.revision,
    })
}
