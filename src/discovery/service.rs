//! Bootstrap through a discovery service: each member writes its URLs there, and waits until there
//! are enough.
//!
//! The keys are etcd's, below `/_etcd/registry/<token>`: `_config/size` says how many members the
//! cluster will have, and `members/<id>` holds `name=url,…` of each. The first members to register
//! form the cluster. An unresponsive service is retried indefinitely.

use std::collections::BTreeSet;
use std::time::Duration;

use backon::Retryable;
use tokio::time::{Instant, sleep};

use super::backoff::{FIRST_PAUSE, pauses};
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::types::MemberId;
use etcd_client::{Client, ClientConfig, Credentials, Deadline, Error, prefix_end};
use etcd_config::{DiscoveryService, InitialCluster};
use etcd_platform::logging::Logger;
use etcd_platform::logging::{GoDuration, Line, emit};

/// Why discovery failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    #[error("failed to join discovery cluster ({0})")]
    NotJoined(RegistryError),
    /// Two members have a URL in common.
    #[error("discovery cluster {0} has duplicate url")]
    DuplicateUrl(InitialCluster),
}

/// A failure of the service, or invalid data in it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// The settings allow no connection, or the login has failed.
    #[error(transparent)]
    Connect(#[from] Error),
    /// A request has failed, and is repeated.
    #[error(transparent)]
    Unavailable(Error),
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: size key is bad")]
    BadSize,
    #[error("discovery: cluster is full")]
    Full,
    #[error("discovery: found duplicate name {0:?}: give each member a unique --name")]
    DuplicateName(String),
    #[error("discovery: invalid peer URL")]
    InvalidPeerUrl,
}

/// Registers this member, whose `name=url,…` is `own`, and waits for the others.
pub(crate) async fn join(
    service: &DiscoveryService,
    member: MemberId,
    own: &InitialCluster,
) -> Result<InitialCluster, DiscoveryError> {
    let endpoints = service.endpoints.join(",");
    let line = |line: Line| {
        line.with("discovery-token", service.token.as_str())
            .with("discovery-endpoints", endpoints.as_str())
    };
    let joined = async {
        let client = Client::connect(client_config(service)?).await?;
        let prefix = key_prefix(&service.token);
        let registry = Registry {
            client,
            own_key: format!("{prefix}/members/{member}"),
            prefix,
            request_timeout: service.request_timeout,
            line: &line,
        };
        registry.join(&own.to_string()).await
    };
    match joined.await {
        Ok(cluster) => {
            let text = "discovery joined cluster successfully";
            emit(line(Line::info(text)).with("cluster", cluster.as_str()));
            parse(&cluster)
        }
        Err(error) => {
            let text = "discovery failed to join cluster";
            emit(
                line(Line::error(text))
                    .with("cluster", "")
                    .display("error", &error),
            );
            Err(DiscoveryError::NotJoined(error))
        }
    }
}

/// The prefix of a token's keys. etcd joins it like a path.
fn key_prefix(token: &str) -> String {
    let mut segments = vec!["_etcd", "registry"];
    for segment in token.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Members with the same name would count as one, with an ID that neither of them has.
fn check_names(members: &[&str]) -> Result<(), RegistryError> {
    let mut names = BTreeSet::new();
    for (name, _) in members.iter().filter_map(|member| member.split_once('=')) {
        if !names.insert(name) {
            return Err(RegistryError::DuplicateName(name.to_owned()));
        }
    }
    Ok(())
}

fn client_config(service: &DiscoveryService) -> Result<ClientConfig, Error> {
    let (user, password) = match service.user.split_once(':') {
        Some((user, password)) if service.password.is_empty() => (user, password),
        _ => (service.user.as_str(), service.password.as_str()),
    };
    let credentials = if !service.auth_token.is_empty() {
        Credentials::Token(service.auth_token.clone())
    } else if user.is_empty() || password.is_empty() {
        Credentials::None
    } else {
        Credentials::Password {
            user: user.to_owned(),
            password: password.to_owned(),
        }
    };
    Ok(ClientConfig {
        endpoints: service.endpoints.clone(),
        dial_timeout: service.dial_timeout,
        keepalive_time: service.keepalive_time,
        keepalive_timeout: service.keepalive_timeout,
        request_bytes_max: ClientConfig::REQUEST_BYTES_MAX,
        response_bytes_max: ClientConfig::RESPONSE_BYTES_MAX,
        proxies: None,
        tls: service.tls.load()?,
        credentials,
        // Failed attempts are logged here.
        logger: Logger::silent(),
    })
}

fn parse(cluster: &str) -> Result<InitialCluster, DiscoveryError> {
    let cluster = InitialCluster::parse(cluster)
        .map_err(|_| DiscoveryError::NotJoined(RegistryError::InvalidPeerUrl))?;
    match cluster.check_duplicates() {
        Ok(()) => Ok(cluster),
        Err(_) => Err(DiscoveryError::DuplicateUrl(cluster)),
    }
}

/// The keys of one cluster at the service.
struct Registry<'a> {
    client: Client,
    prefix: String,
    own_key: String,
    request_timeout: Duration,
    line: &'a (dyn Fn(Line) -> Line + Sync),
}

/// The registered members.
struct Registered {
    /// How many members the cluster will have.
    size: usize,
    /// Creation revision, key and `name=url,…`, in the order of registration.
    members: Vec<(i64, String, String)>,
    /// The revision at which they were read.
    revision: i64,
}

impl Registry<'_> {
    /// `name=url,…` of all members.
    async fn join(&self, own: &str) -> Result<String, RegistryError> {
        self.registered().await?;
        self.register(own).await?;
        loop {
            let mut registered = self.registered().await?;
            self.wait_for_others(&mut registered).await;
            if registered.members.len() >= registered.size {
                let members = registered.members.iter().take(registered.size);
                let members: Vec<_> = members.map(|(_, _, member)| member.as_str()).collect();
                check_names(&members)?;
                return Ok(members.join(","));
            }
            // The watch broke.
            self.log_retry("cluster status check", FIRST_PAUSE);
            sleep(FIRST_PAUSE).await;
        }
    }

    /// The registered members, unless the cluster is already full.
    async fn registered(&self) -> Result<Registered, RegistryError> {
        let registered = self.retry("cluster status check", || self.read()).await?;
        let mut first = registered.members.iter().take(registered.size);
        let is_in = first.any(|(_, key, _)| *key == self.own_key);
        if is_in || registered.members.len() < registered.size {
            Ok(registered)
        } else {
            Err(RegistryError::Full)
        }
    }

    /// Reads the size, then the members.
    async fn read(&self) -> Result<Registered, RegistryError> {
        let key = format!("{}/_config/size", self.prefix);
        let response = match self.client.get(key.clone(), self.deadline()).await {
            Ok(response) => response,
            Err(error) => {
                let text = "failed to get cluster size from discovery service";
                self.warn(text, "clusterSizeKey", &key, &error);
                return Err(RegistryError::Unavailable(error));
            }
        };
        let Some(pair) = response.kvs.into_iter().next() else {
            return Err(RegistryError::SizeNotFound);
        };
        let size = String::from_utf8_lossy(&pair.into_fields().value).parse();
        let Some(size) = size.ok().filter(|size: &usize| *size > 0) else {
            return Err(RegistryError::BadSize);
        };

        let key = format!("{}/members", self.prefix);
        let request = pb::RangeRequest {
            key: key.clone().into(),
            range_end: prefix_end(key.as_bytes()).into(),
            ..Default::default()
        };
        match self.client.range(request, self.deadline()).await {
            Ok(response) => {
                let mut registered = Registered {
                    size,
                    members: Vec::new(),
                    revision: response.header.unwrap_or_default().revision,
                };
                for pair in response.kvs {
                    self.add(&mut registered, pair);
                }
                Ok(registered)
            }
            Err(error) => {
                let text = "failed to get cluster members from discovery service";
                self.warn(text, "membersKeyPrefix", &key, &error);
                Err(RegistryError::Unavailable(error))
            }
        }
    }

    async fn register(&self, own: &str) -> Result<(), RegistryError> {
        let put = || async {
            let request = pb::PutRequest {
                key: self.own_key.clone().into(),
                value: own.to_owned().into(),
                ..Default::default()
            };
            let written = self.client.put(request, self.deadline()).await;
            written.map_err(|error| {
                let text = "failed to register members itself to the discovery service";
                self.warn(text, "memberKey", &self.own_key, &error);
                RegistryError::Unavailable(error)
            })
        };
        self.retry("register member itself", put).await?;
        let line = Line::info("register member itself successfully");
        let line = (self.line)(line).with("memberKey", self.own_key.as_str());
        emit(line.with("memberInfo", own));
        Ok(())
    }

    /// Adds members as they register; returns early if the watch ends.
    async fn wait_for_others(&self, registered: &mut Registered) {
        let progress = |text, registered: &Registered| {
            let line = (self.line)(Line::info(text)).with("clusterSize", registered.size as i64);
            emit(line.with("found-peers", registered.members.len() as i64));
        };
        if registered.members.len() >= registered.size {
            return;
        }
        progress("waiting for peers from discovery service", registered);
        let key = format!("{}/members", self.prefix);
        let request = pb::WatchCreateRequest {
            range_end: prefix_end(key.as_bytes()).into(),
            key: key.into(),
            start_revision: registered.revision + 1,
            ..Default::default()
        };
        let mut watcher = self.client.watch(request).await;
        while registered.members.len() < registered.size {
            let Some(response) = watcher.next().await else {
                return;
            };
            for event in response.events {
                self.add(registered, event.into_fields().kv.unwrap_or_default());
            }
        }
        progress("found all needed peers from discovery service", registered);
    }

    fn add(&self, registered: &mut Registered, pair: KeyValue) {
        let pair = pair.into_fields();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let (key, member) = (text(&pair.key), text(&pair.value));
        let line = if !member.contains('=') {
            Line::warn("invalid peer info returned from discovery service")
        } else if registered.members.iter().any(|(_, known, _)| *known == key) {
            Line::warn("found duplicate peer from discovery service")
        } else {
            let member = (pair.create_revision, key.clone(), member.clone());
            registered.members.push(member);
            registered.members.sort_unstable();
            Line::info("found peer from discovery service")
        };
        emit(
            (self.line)(line)
                .with("memberKey", key)
                .with("memberInfo", member),
        );
    }

    fn deadline(&self) -> Deadline {
        Some(Instant::now() + self.request_timeout)
    }

    fn warn(&self, text: &'static str, name: &'static str, key: &str, error: &Error) {
        let line = (self.line)(Line::warn(text)).with(name, key);
        emit(line.display("error", error));
    }

    /// Repeats a request until the service responds.
    async fn retry<T, F>(
        &self,
        step: &'static str,
        request: impl FnMut() -> F,
    ) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        request
            .retry(pauses())
            .when(|error| matches!(error, RegistryError::Unavailable(_)))
            .notify(|_, pause| self.log_retry(step, pause))
            .await
    }

    fn log_retry(&self, step: &'static str, pause: Duration) {
        let line = (self.line)(Line::warn("retry connecting to discovery service"));
        emit(
            line.with("reason", step)
                .display("backoff", GoDuration::from(pause)),
        );
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use etcd_api::test_support::TestMember;
    use etcd_client::TlsOptions;

    fn service(endpoint: &str, token: &str) -> DiscoveryService {
        DiscoveryService {
            token: token.to_owned(),
            endpoints: vec![endpoint.to_owned()],
            dial_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            tls: TlsOptions {
                insecure_transport: true,
                ..TlsOptions::default()
            },
            user: String::new(),
            password: String::new(),
            auth_token: String::new(),
        }
    }

    async fn join_as(
        service: &DiscoveryService,
        id: u64,
        own: &str,
    ) -> Result<String, DiscoveryError> {
        let own = InitialCluster::parse(own).unwrap();
        let joined = join(service, MemberId(id), &own).await;
        joined.map(|cluster| cluster.to_string())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_first_to_register_make_up_the_cluster() {
        let etcd = TestMember::new().await;
        let service = service(&etcd.listen().await, "t");
        etcd.write("/_etcd/registry/t/_config/size", "3").await;
        let member = async |id: u64| {
            let own = format!("m{id}=http://h{id}:1,m{id}=http://h{id}:2");
            join_as(&service, id, &own).await
        };
        let joined = join_all((1..4).map(member)).await;
        let first = joined[0].as_ref().unwrap();
        let all = [1, 2, 3].map(|id| format!("m{id}=http://h{id}:1,m{id}=http://h{id}:2"));
        assert_eq!(*first, all.join(","));
        assert!(
            joined
                .iter()
                .all(|other| other.as_ref().ok() == Some(first))
        );

        // A member that was interrupted finds its own key; others come too late.
        assert_eq!(member(2).await.unwrap(), *first);
        let full = "failed to join discovery cluster (discovery: cluster is full)";
        assert_eq!(member(4).await.unwrap_err().to_string(), full);
        etcd.stop();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn errors_match_upstream() {
        let etcd = TestMember::new().await;
        let endpoint = etcd.listen().await;
        for (token, size, other, error) in [
            ("text", "x", "b=http://b:1", "discovery: size key is bad"),
            ("none", "0", "b=http://b:1", "discovery: size key is bad"),
            ("url", "2", "b=nonsense", "discovery: invalid peer URL"),
        ] {
            let key = format!("/_etcd/registry/{token}");
            etcd.write(&format!("{key}/_config/size"), size).await;
            etcd.write(&format!("{key}/members/2"), other).await;
            let rejected = join_as(&service(&endpoint, token), 1, "a=http://a:1").await;
            let text = format!("failed to join discovery cluster ({error})");
            assert_eq!(rejected.unwrap_err().to_string(), text);
        }
        let rejected = join_as(&service(&endpoint, "nobody's"), 1, "a=http://a:1").await;
        let missing = "failed to join discovery cluster (discovery: size key not found)";
        assert_eq!(rejected.unwrap_err().to_string(), missing);

        etcd.write("/_etcd/registry/two/_config/size", "2").await;
        etcd.write("/_etcd/registry/two/members/2", "b=http://a:1")
            .await;
        let rejected = join_as(&service(&endpoint, "two"), 1, "a=http://a:1").await;
        let text = "discovery cluster a=http://a:1,b=http://a:1 has duplicate url";
        assert_eq!(rejected.unwrap_err().to_string(), text);
        etcd.stop();
    }

    #[test]
    fn a_token_is_joined_like_a_path() {
        for token in ["a/b", "/a/b", "a//b/", "./a/c/../b"] {
            assert_eq!(key_prefix(token), "/_etcd/registry/a/b");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn members_with_the_same_name_form_no_cluster() {
        let etcd = TestMember::new().await;
        let service = service(&etcd.listen().await, "t");
        etcd.write("/_etcd/registry/t/_config/size", "2").await;
        etcd.write("/_etcd/registry/t/members/2", "a=http://b:1")
            .await;
        let error = join_as(&service, 1, "a=http://a:1").await.unwrap_err();
        assert!(
            error.to_string().contains("duplicate name \"a\""),
            "{error}"
        );
        etcd.stop();
    }
}
