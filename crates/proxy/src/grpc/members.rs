//! The member list served to clients. It lists proxies instead of members, so that endpoint sync
//! does not bypass them.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Status;

use super::encoded::Encoded;
use super::namespace::Namespace;
use etcd_base::pb::etcdserverpb::{
    Member, MemberListResponse, PutRequest, RangeRequest, ResponseHeader,
};
use etcd_client::{Client, Error, Session, prefix_end};

/// Pause before a lost registration is renewed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for looking up the other proxies, well below the 5 s that clients allow for a member
/// list.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for asking the cluster for a current header. Upstream's proxy responds at once, even if
/// its cluster hangs. Its list of proxies has no response header.
const HEADER_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) struct Members {
    /// `--advertise-client-url`; empty: clients see the cluster's members.
    pub(super) advertised: String,
    /// The key below which all proxies register, as the cluster knows it.
    pub(super) registry: Option<Bytes>,
    pub(super) host_name: String,
    pub(super) client: Client,
    /// The header of the cluster's latest member list. Some clients check the cluster ID of every
    /// response.
    header: Mutex<Option<ResponseHeader>>,
    /// The result of the latest successful look-up.
    proxies: Mutex<Vec<Member>>,
}

/// A registration, in the format of etcd's naming library.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Registration {
    op: u8,
    addr: String,
    /// JSON in JSON.
    metadata: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Metadata {
    name: String,
}

impl Members {
    /// `prefix`: see `--resolver-prefix`; may be empty.
    pub(super) fn new(
        client: Client,
        advertised: String,
        prefix: &str,
        namespace: &Namespace,
    ) -> Self {
        let registry = (!prefix.is_empty()).then(|| {
            let key = Bytes::from(format!("{prefix}/"));
            namespace.range(&key, &Bytes::new()).0
        });
        let host_name = nix::unistd::gethostname().unwrap_or_default();
        Self {
            advertised,
            registry,
            host_name: host_name.to_string_lossy().into_owned(),
            client,
            header: Mutex::default(),
            proxies: Mutex::default(),
        }
    }

    /// Whether clients see proxies.
    pub(super) fn are_proxies(&self) -> bool {
        !self.advertised.is_empty()
    }

    /// All registered proxies, or only this one. `of_cluster` is the cluster's own member list,
    /// which supplies the header.
    pub(super) async fn list(
        &self,
        of_cluster: impl Future<Output = Result<MemberListResponse, Status>>,
    ) -> Result<Encoded, Status> {
        let of_cluster = tokio::time::timeout(HEADER_TIMEOUT, of_cluster);
        let (of_cluster, members) = tokio::join!(of_cluster, self.registered());
        // Clients must find the proxies while the cluster is unreachable, too.
        if let Ok(Ok(MemberListResponse { header, .. })) = of_cluster {
            *self.header.lock() = header;
        }
        if let Ok(members) = members {
            *self.proxies.lock() = members;
        }
        let mut members = self.proxies.lock().clone();
        if members.is_empty() {
            members.push(member(self.host_name.clone(), self.advertised.clone()));
        }
        let response = MemberListResponse {
            header: *self.header.lock(),
            members,
        };
        Ok(Encoded(response.encode_to_vec().into()))
    }

    async fn registered(&self) -> Result<Vec<Member>, Error> {
        let Some(registry) = &self.registry else {
            return Ok(Vec::new());
        };
        let request = RangeRequest {
            key: registry.clone(),
            range_end: prefix_end(registry).into(),
            serializable: true,
            ..Default::default()
        };
        let deadline = Some(Instant::now() + LOOK_UP_TIMEOUT);
        let found = self.client.range(request, deadline).await?.kvs.into_iter();
        let registrations = found.filter_map(|pair| {
            let registration: Registration = serde_json::from_slice(&pair.fields().value).ok()?;
            let metadata = serde_json::from_str(&registration.metadata);
            let Metadata { name } = metadata.unwrap_or_default();
            Some(member(name, registration.addr))
        });
        Ok(registrations.collect())
    }

    /// Keeps this proxy registered.
    pub(super) async fn register(&self, ttl_seconds: i64) {
        let Some(registry) = &self.registry else {
            return;
        };
        loop {
            match Session::start(&self.client, ttl_seconds).await {
                Ok(session) => {
                    let registering = async {
                        // With the same lease: a put that has failed may still be applied after the
                        // next one.
                        while let Err(error) = self.put_registration(registry, &session).await {
                            tracing::warn!(%error, "failed to create a session");
                            tokio::time::sleep(RETRY_PAUSE).await;
                        }
                        tracing::info!(
                            addr = self.advertised,
                            "lease-ttl" = ttl_seconds,
                            "registered session with lease"
                        );
                        std::future::pending().await
                    };
                    tokio::select! {
                        () = session.lost() => {}
                        () = registering => {}
                    }
                    tracing::warn!("session expired; possible network partition or server restart");
                    tracing::warn!("creating a new session to rejoin");
                }
                Err(error) => tracing::warn!(%error, "failed to create a session"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn put_registration(&self, registry: &[u8], session: &Session) -> Result<(), Error> {
        let metadata = Metadata {
            name: self.host_name.clone(),
        };
        let text = |error: serde_json::Error| Error::Local(error.to_string());
        let registration = Registration {
            op: 0,
            addr: self.advertised.clone(),
            metadata: serde_json::to_string(&metadata).map_err(text)?,
        };
        let put = PutRequest {
            key: [registry, self.advertised.as_bytes()].concat().into(),
            value: serde_json::to_vec(&registration).map_err(text)?.into(),
            lease: session.lease(),
            ..Default::default()
        };
        self.client.put(put, None).await.map(drop)
    }
}

fn member(name: String, client_url: String) -> Member {
    Member {
        name,
        client_ur_ls: vec![client_url],
        ..Default::default()
    }
}
