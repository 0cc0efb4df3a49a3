//! Bootstraps a member without data: it creates a new cluster or joins an existing one.
//!
//! The checks, their order and their texts are etcd's; each error also says what to do. Nothing is
//! written before all checks have passed.

use std::fmt::Display;
use std::time::Duration;

use super::running_cluster::{RunningCluster, ask_members};
use super::{Refusal, StartupStep};
use crate::diagnosis::{addresses, host, joining, peers};
use crate::discovery::{self, Query, members_in_dns};
use etcd_base::disk::RealDisk;
use etcd_base::types::{BoxError, MemberId, RestoreId};
use etcd_config::{Config, InitialCluster, Mismatch, same_addresses};
use etcd_core::membership::{Member, cluster_id};
use etcd_member::node::{Bootstrap, RepairRequest};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::logging;
use etcd_platform::net::{ForwardProxies, HttpClient, Url, url};
use etcd_storage::store::{Store, database_path};
use etcd_storage::wal;

/// How long a bootstrapping member waits for a response that shows that the cluster already exists.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a joining member waits for the others.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const LIST: &[&str] = &["initial-cluster"];
/// The options that have to agree on this member.
const OWN_ENTRY: [&str; 3] = ["initial-cluster", "name", "initial-advertise-peer-urls"];
/// What to do about a member without data that the cluster counts on.
const REPLACE: &str = "mount its data directory; if too few members are left for a quorum, run etcd cluster recover on one \
                       that has data; otherwise replace it with etcdctl member replace";

/// On an enrolled host, replaces advice to use `etcdctl member`, which would leave the PKI behind.
fn member_change(config: &Config, by_hand: impl Into<Fix>) -> Fix {
    if config.is_enrolled() {
        joining::replace_enrolled()
    } else {
        by_hand.into()
    }
}

/// The data directory may not be mounted yet.
fn already_bootstrapped(config: &Config, own: MemberId, members: &[Member]) -> Refusal {
    let text = format!("member {own} has already been bootstrapped");
    if let Some(fix) = misplaced_wal(config) {
        return failure(text, fix).about(config, &["wal-dir"]);
    }
    let fix = copied_settings(config).unwrap_or_else(|| {
        let is_known = joining::reserved_entry(config, members).is_none();
        let replace = joining::admission(config, members).filter(|_| is_known);
        replace
            .unwrap_or_else(|| config.settings.stop().then(REPLACE))
            .explained(
                "this member belongs to a running cluster but has no data, and must not restart with these settings during a repair;",
            )
            .remarking("after a replacement, start it with the settings that the command prints")
    });
    failure(text, member_change(config, fix)).about(config, &["data-dir"])
}

/// Predicts the error with which a member that has bootstrapped opens a database without a WAL.
pub(crate) fn check_no_database(config: &Config) -> Result<(), Refusal> {
    let member_dir = config.member.member_dir();
    let awaits_repair = !matches!(RepairRequest::load(&RealDisk, &member_dir), Ok(None));
    // In this order, because the member may be making its first start.
    if awaits_repair
        || !Store::exists(&RealDisk, &member_dir)
        || !matches!(wal::exists(&RealDisk, &config.member.wal_dir()), Ok(false))
    {
        return Ok(());
    }
    let text = format!(
        "the log directory {} is missing or empty, but {} exists",
        config.member.wal_dir().display(),
        database_path(&member_dir).display()
    );
    let fix = misplaced_wal(config)
        .unwrap_or_else(|| format!(
        "mount that directory; if this member was removed and added again, move {} away; if the files are lost, replace the \
         member, and never use an older copy of them",
        member_dir.display()
    ).into());
    Err(failure(text, fix).about(config, &["wal-dir"]))
}

/// For a WAL directory that was set without moving the WAL.
fn misplaced_wal(config: &Config) -> Option<Fix> {
    let (usual, configured) = (
        config.member.member_dir().join("wal"),
        config.member.wal_dir(),
    );
    matches!(wal::exists(&RealDisk, &usual), Ok(true)).then(|| {
        let [usual, configured] = [usual.display(), configured.display()];
        Fix::from(format!(
            "stop etcd, create {configured} for the member's user, move the files from {usual} into it, and start etcd"
        ))
        .only("if the member has never run with its present WAL directory")
        .explained(format!("a WAL is still in {usual};"))
        .remarking("otherwise mount that directory")
    })
}

fn copied_settings(config: &Config) -> Option<Fix> {
    let problem = addresses::copied_settings(config)?;
    Some(problem.fix?.explained(format!("{};", problem.text)))
}

/// What to do if no entry of the initial cluster has both this member's name and its peer URLs.
fn own_entry_fix(config: &Config, cluster: &InitialCluster) -> Fix {
    let (settings, name) = (&config.settings, &config.member.name);
    let [list, name_option, urls_option] = OWN_ENTRY.map(|option| settings.spelling(option));
    let advertised = &config.cluster.advertise_peer_urls;
    let by_urls = cluster
        .members()
        .iter()
        .find(|(_, urls)| urls == advertised);
    match (copied_settings(config), by_urls, cluster.urls_of(name)) {
        (Some(fix), ..) => fix,
        // Otherwise the URLs may have been copied from that member.
        (_, Some((listed, _)), own)
            if own.is_err() || advertised.iter().any(host::is_local) =>
        {
            settings
                .assign("name", listed)
                .only(format!("if this host is {listed}"))
                .explained(format!("{list} has this member's peer URLs under another {name_option};"))
                .remarking(format!("otherwise correct {urls_option}"))
        }
        (_, _, Ok(urls)) if settings.is_set("initial-cluster") => settings
            .assign("initial-advertise-peer-urls", &url::join(urls))
            .only(format!("if the entry for {name} in {list} is right"))
            .remarking("otherwise correct that entry on every member"),
        _ => format!(
            "{list} must have an entry with this member's {name_option} and {urls_option}, which is now {}",
            InitialCluster::of(name, advertised)
        ).into(),
    }
}

/// An error that requires another configuration. `text` is etcd's.
fn mistake(text: impl ToString, fix: impl Into<Fix>) -> Refusal {
    let problem = Diagnostic::critical(Code::StartFailed, text.to_string()).with_fix(fix);
    Refusal::lasting(problem).in_step(StartupStep::Bootstrap)
}

/// An error that may be temporary.
fn failure(text: impl ToString, fix: impl Into<Fix>) -> Refusal {
    Refusal {
        is_final: false,
        ..mistake(text, fix)
    }
}

/// The initial cluster as it is configured, or listed in DNS. With a discovery service it is this
/// member alone, until the service names the others.
pub(crate) async fn initial_cluster(config: &Config) -> Result<InitialCluster, Refusal> {
    let cluster = &config.cluster;
    let text = |error: &dyn Display| format!("error setting up initial cluster: {error}");
    if uses_discovery_service(config) {
        let (name, urls) = (&config.member.name, &cluster.advertise_peer_urls);
        Ok(InitialCluster::of(name, urls))
    } else if !cluster.discovery_domain.is_empty() {
        let found = members_in_dns(Query::of(config)).await;
        found.map_err(|error| {
            failure(
                text(&error),
                "run etcd discovery check: it shows the records, and which one matches this member",
            )
        })
    } else {
        let list = config.settings.spelling("initial-cluster");
        let fix = format!(
            "write {list} like n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380, without blanks"
        );
        InitialCluster::parse(&cluster.initial_cluster)
            .map_err(|error| mistake(text(&error), fix).about(config, LIST))
    }
}

pub(crate) fn uses_discovery_service(config: &Config) -> bool {
    !config.cluster.discovery_service.endpoints.is_empty() || config.cluster.discovery_url.is_some()
}

/// Checks what can be checked without other members.
pub(crate) async fn check_cluster(
    config: &Config,
    cluster: &InitialCluster,
) -> Result<(), Refusal> {
    let name = &config.member.name;
    let spelling = |option| config.settings.spelling(option);
    cluster
        .urls_of(name)
        .map_err(|text| mistake(text, own_entry_fix(config, cluster)).about(config, &OWN_ENTRY))?;
    if !config.cluster.join_existing {
        check_advertised(config, cluster.clone()).await?;
    }
    cluster
        .check_duplicates()
        .map_err(|text| shared_urls(config, text))?;
    if let Some(url) = &config.cluster.discovery_url {
        ForwardProxies::only(&url.proxy)
            .map_err(|text| mistake(text, format!("correct {}", spelling("discovery-proxy"))))?;
    }
    if config.cluster.join_existing && uses_discovery_service(config) {
        let options = [
            "discovery",
            "discovery-token",
            "discovery-endpoints",
            "initial-cluster",
        ];
        let [url, token, endpoints, list] = options.map(spelling);
        return Err(mistake(
            "discovery URL should not be set when joining existing initial cluster",
            format!("remove {url}, or {token} and {endpoints}, and list the members in {list}"),
        ));
    }
    Ok(())
}

/// Determines the cluster that the member bootstraps or joins.
pub(crate) async fn bootstrap(
    config: &Config,
    cluster: InitialCluster,
    http: &HttpClient,
) -> Result<Bootstrap, Refusal> {
    let name = &config.member.name;
    check_cluster(config, &cluster).await?;
    let members = with_ids(config, &cluster)?;
    let others = cluster.members().iter().filter(|(other, _)| other != name);
    let mut others: Vec<Url> = others.flat_map(|(_, urls)| urls).cloned().collect();
    others.sort_by_key(Url::to_string);
    if config.cluster.join_existing {
        join(config, &members, &others, http).await
    } else {
        bootstrap_new_cluster(config, members, &others, http).await
    }
}

fn shared_urls(config: &Config, text: impl ToString) -> Refusal {
    let list = config.settings.spelling("initial-cluster");
    mistake(
        text,
        format!("give each member its own peer URLs in {list}"),
    )
    .about(config, LIST)
}

/// The members with the ids they get in the new cluster.
fn with_ids(config: &Config, cluster: &InitialCluster) -> Result<Vec<Member>, Refusal> {
    let members = cluster.with_ids(config.cluster.id_token());
    members.map_err(|text| shared_urls(config, text))
}

/// Checks that both lists of URLs lead to the same addresses. Resolving host names may take a
/// while.
async fn check_advertised(config: &Config, cluster: InitialCluster) -> Result<(), Refusal> {
    let name = config.member.name.clone();
    let advertised = config.cluster.advertise_peer_urls.clone();
    let fix = own_entry_fix(config, &cluster);
    let checked = blocking(move || cluster.check_advertised(&name, &advertised, &logging::emit));
    checked.await?.map_err(|error| {
        if error.is_unresolved() {
            failure(
                error,
                "every member must be able to resolve the others' names",
            )
        } else {
            mistake(error, fix).about(config, &OWN_ENTRY)
        }
    })
}

/// On a thread of its own, which a stop does not wait for.
async fn blocking<T: Send + 'static>(
    look_up: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Refusal> {
    let (done, looked_up) = tokio::sync::oneshot::channel();
    // The panic hook reports a thread that cannot start. That is no mistake in the settings.
    std::thread::spawn(move || drop(done.send(look_up())));
    let lost = |_| {
        Diagnostic::critical(
            Code::StartFailed,
            "a name lookup has ended without a result",
        )
    };
    looked_up.await.map_err(lost).map_err(Refusal::transient)
}

async fn bootstrap_new_cluster(
    config: &Config,
    members: Vec<Member>,
    others: &[Url],
    http: &HttpClient,
) -> Result<Bootstrap, Refusal> {
    let name = &config.member.name;
    let own = members.iter().find(|member| member.name == *name);
    let own = MemberId(own.map_or(0, |member| member.id));
    let mut restore_id = Some(RestoreId::default());
    // Having no response is fine: the others may start later.
    if let Ok(running) = ask_members(http, others, BOOTSTRAP_TIMEOUT, false).await {
        let itself = running.members.iter().find(|member| member.id == own.0);
        if itself.is_some_and(|member| !member.client_urls.is_empty()) {
            return Err(already_bootstrapped(config, own, &running.members));
        }
        if running.id == cluster_id(members.iter().map(|member| MemberId(member.id))) {
            restore_id = running.restore_id;
        }
        if restore_id.is_some_and(RestoreId::is_of_snapshot) {
            return Err(failure(
                "the other members were restored from a snapshot, and this member has no data",
                "restore the same snapshot on this member as well, with etcdutl snapshot restore",
            ));
        }
    }
    if uses_discovery_service(config) {
        discover(config, own).await
    } else {
        Ok(Bootstrap {
            restore_id,
            ..Bootstrap::new_cluster(own, members)
        })
    }
}

/// Bootstraps a cluster with the members that the discovery service lists.
async fn discover(config: &Config, own: MemberId) -> Result<Bootstrap, Refusal> {
    let registered = InitialCluster::of(&config.member.name, &config.cluster.advertise_peer_urls);
    if let Some(url) = &config.cluster.discovery_url {
        let cluster = discovery::join_by_url(url, own, &registered).await;
        let cluster = cluster.map_err(|error| {
            let fix = if error.has_fix_by_member_change() {
                member_change(config, error.fix())
            } else {
                error.fix().into()
            };
            let text = format!("failed to join discovery cluster ({error})");
            failure(text, fix).in_step(StartupStep::Discovery)
        })?;
        return Ok(Bootstrap::new_cluster(own, with_ids(config, &cluster)?));
    }
    tracing::info!("Bootstrapping cluster using v3 discovery.");
    let service = &config.cluster.discovery_service;
    let cluster = discovery::join(service, own, &registered).await;
    let cluster = cluster.map_err(|error| {
        tracing::warn!(
            "discovery-token" = service.token,
            "discovery-endpoints" = %logging::List(&service.endpoints),
            %error,
            "failed to bootstrap; discovery token was already used"
        );
        tracing::warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        let fix = "each new cluster needs a unique token, and its size registered with the discovery service: etcdctl put \
                   /_etcd/registry/TOKEN/_config/size 3";
        failure(error, fix).in_step(StartupStep::Discovery)
    })?;
    Ok(Bootstrap::new_cluster(own, with_ids(config, &cluster)?))
}

async fn join(
    config: &Config,
    members: &[Member],
    others: &[Url],
    http: &HttpClient,
) -> Result<Bootstrap, Refusal> {
    let compare = format!(
        "{} must have exactly the members and peer URLs that etcdctl member list shows; a new member is added with \
         etcdctl member add before its first start",
        config.settings.spelling("initial-cluster")
    );
    let running = ask_members(http, others, JOIN_TIMEOUT, true).await;
    let running = match running {
        Ok(running) => running,
        Err(error) => {
            let text = format!("cannot fetch cluster info from peer urls: {error}");
            let mut fix = Fix::from(unreachable_cluster_fix(config, members, http).await);
            // Such as the founder of a cluster that has since grown, without its data.
            if others.is_empty() {
                fix = member_change(config, fix);
            }
            return Err(failure(text, fix));
        }
    };
    let invalid = |reason: &dyn Display| {
        let step = match joining::reserved_entry(config, &running.members) {
            Some(_) => Some(joining::use_entry(config, &running.members)),
            None => joining::admission(config, &running.members),
        };
        let fix = step.map_or_else(
            || compare.as_str().into(),
            |step| step.explained(format!("{compare}:")),
        );
        let text = format!("error validating peerURLs {running}: {reason}");
        failure(text, member_change(config, fix)).about(config, LIST)
    };
    if running.members.len() != members.len() {
        return Err(invalid(&"member count is unequal"));
    }
    let names = members.to_vec();
    let known = running.clone();
    let matched = blocking(move || match_names(&names, &known)).await?;
    let ids = matched.map_err(|error| invalid(&error))?;
    let own = ids.iter().find(|(name, _)| *name == config.member.name);
    let own = own.map_or(MemberId(0), |(_, id)| *id);
    if running.has_participated(own) {
        return Err(already_bootstrapped(config, own, &running.members));
    }
    let limit = Duration::from_secs(5) + 2 * config.raft.election_timeout;
    let others = running
        .members
        .iter()
        .filter(|it| it.id != own.0)
        .flat_map(|it| &it.peer_urls);
    let others: Vec<_> = others
        .flat_map(|it| etcd_platform::net::Url::parse(it))
        .collect();
    let (old_peers, is_accepted) = tokio::join!(
        Box::pin(super::old_peers::find(http, &others)),
        running.accepts_this_version(own, http, limit)
    );
    if let Some(text) = old_peers {
        return Err(failure(text, super::old_peers::FIX));
    }
    if !is_accepted {
        return Err(failure(
            "incompatible with current running cluster",
            "see the preceding warnings for the incompatible versions; a member can join a cluster of the same or an older \
             minor version, unless a downgrade is in progress",
        ));
    }
    let learners = running.members.iter().filter(|member| member.is_learner);
    if learners.count() as i64 > config.cluster.learners_max {
        return Err(failure(
            "membership: too many learner members in cluster",
            format!(
                "set {} to the same value as on the other members",
                config.settings.spelling("max-learners")
            ),
        ));
    }
    Ok(Bootstrap {
        cluster_id: running.id,
        member_id: own,
        restore_id: running.restore_id,
        members: running.members,
        is_new_cluster: false,
    })
}

async fn unreachable_cluster_fix(config: &Config, members: &[Member], http: &HttpClient) -> String {
    let others = members
        .iter()
        .filter(|member| member.name != config.member.name);
    let asked = others.map(|member| peers::ask(http, member.clone()));
    let asked = futures_util::future::join_all(asked).await;
    let reasons = asked
        .iter()
        .filter_map(|peer| Some(format!("; {}", peer.connection_problem()?.text)));
    format!(
        "{} is existing, so another member in {} must be running{}. Only if this cluster has never run, {} on all members",
        config.settings.spelling("initial-cluster-state"),
        config.settings.spelling("initial-cluster"),
        String::from_iter(reasons),
        config.settings.assign("initial-cluster-state", "new")
    )
}

/// Why a member of the running cluster is none of the configured ones.
#[derive(Debug, thiserror::Error)]
enum UnmatchedMember {
    #[error(transparent)]
    InvalidUrl(BoxError),
    #[error(
        "PeerURLs: no match found for existing member ({id}, [{}]), last resolver error ({})",
        peer_urls.join(" "), last_error.as_ref().map(Mismatch::to_string).unwrap_or_default()
    )]
    OtherUrls {
        id: MemberId,
        peer_urls: Vec<String>,
        last_error: Option<Mismatch>,
    },
}

/// Finds the ID of each configured member in the running cluster by comparing URLs.
fn match_names(
    members: &[Member],
    running: &RunningCluster,
) -> Result<Vec<(String, MemberId)>, UnmatchedMember> {
    let parse = |member: &Member| {
        let urls = member.peer_urls.iter().map(|url| Url::parse(url));
        urls.collect::<Result<Vec<_>, _>>()
            .map_err(|error| UnmatchedMember::InvalidUrl(error.into()))
    };
    let mut ids = Vec::with_capacity(members.len());
    for existing in &running.members {
        // First compared as text, which requires no name resolution.
        let mut sorted = existing.peer_urls.clone();
        sorted.sort_unstable();
        let mut found = members.iter().find(|member| member.peer_urls == sorted);
        let mut last_error = None;
        for member in members {
            if found.is_some() {
                break;
            }
            match same_addresses(&parse(existing)?, &parse(member)?, &logging::emit) {
                Ok(()) => found = Some(member),
                Err(mismatch) => last_error = Some(mismatch),
            }
        }
        let id = MemberId(existing.id);
        let found = found.ok_or_else(|| UnmatchedMember::OtherUrls {
            id,
            peer_urls: existing.peer_urls.clone(),
            last_error,
        })?;
        ids.push((found.name.clone(), id));
    }
    Ok(ids)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io;
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use etcd_base::types::ClusterId;
    use etcd_config::{Sources, Start, start};
    use etcd_platform::net::HttpOptions;

    /// The responses of a running member: the member list, the cluster version, and whether a
    /// downgrade is in progress.
    struct Responses {
        members: String,
        cluster_version: &'static str,
        is_downgrading: bool,
    }

    /// A peer port that does not respond yet.
    async fn port() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (listener, url)
    }

    fn serve(listener: TcpListener, responses: Responses) {
        let responses = Arc::new(responses);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let responses = responses.clone();
                tokio::spawn(async move {
                    let mut request = [0; 4096];
                    let read = stream.read(&mut request).await.unwrap_or(0);
                    let request = String::from_utf8_lossy(&request[..read]).into_owned();
                    let body = match request.split(' ').nth(1) {
                        Some("/members") => responses.members.clone(),
                        Some("/version") => {
                            format!(
                                "{{\"etcdserver\":\"{0}\",\"etcdcluster\":\"{0}\"}}",
                                responses.cluster_version
                            )
                        }
                        _ => responses.is_downgrading.to_string(),
                    };
                    let response = format!(
                        "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 7b\r\nConnection: close\r\n\
                         Content-Length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    let _ = stream.write_all(response.as_bytes()).await;
                });
            }
        });
    }

    pub(crate) fn config(flags: &[String]) -> Config {
        let program = std::iter::once("etcd".to_owned());
        let sources = Sources {
            words: program.chain(flags.iter().cloned()).collect(),
            variables: Vec::new(),
            environment_files: Vec::new(),
            read_file: &|_| Err(io::ErrorKind::NotFound.into()),
            list_directory: &|_| Vec::new(),
            host_name: &|| "host".to_owned(),
            default_host: &|| None,
        };
        match start(&sources) {
            Start::Run(run) => run.config,
            other => panic!("{other:?}"),
        }
    }

    /// Starts member `b` at `http://127.0.0.1:1`, with others in its initial cluster.
    async fn begin(others: &str, flags: &[&str]) -> Result<Bootstrap, Refusal> {
        let mut words = vec![
            "--name=b".to_owned(),
            "--initial-advertise-peer-urls=http://127.0.0.1:1".to_owned(),
            format!("--initial-cluster=b=http://127.0.0.1:1{others}"),
        ];
        words.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let config = config(&words);
        let http = HttpClient::new(HttpOptions {
            tls: None,
            dial_timeout: Duration::from_secs(1),
            pause_max: Duration::from_secs(5),
            idle_connections_max: 0,
            ..HttpOptions::default()
        });
        bootstrap(&config, initial_cluster(&config).await?, &http).await
    }

    fn listed(id: u64, url: &str, client_urls: &str) -> String {
        format!(
            "{{\"id\":{id},\"peerURLs\":[\"{url}\"],\"name\":\"\",\"clientURLs\":[{client_urls}]}}"
        )
    }

    #[tokio::test]
    async fn initial_members_derive_the_same_ids_independently() {
        let (_silent, url) = port().await;
        let began = begin(&format!(",a={url}"), &["--initial-cluster-token=t"])
            .await
            .unwrap();
        assert!(began.is_new_cluster);
        let itself = etcd_core::membership::member_id(&["http://127.0.0.1:1".to_owned()], "t");
        assert_eq!(began.member_id, itself);
        assert_eq!(began.members.len(), 2);
    }

    #[tokio::test]
    async fn a_member_that_lost_its_data_does_not_bootstrap_a_second_cluster() {
        let (listener, url) = port().await;
        let own =
            etcd_core::membership::member_id(&["http://127.0.0.1:1".to_owned()], "etcd-cluster");
        let itself = listed(own.0, "http://127.0.0.1:1", "\"http://c:1\"");
        serve(
            listener,
            Responses {
                members: format!("[{itself}]"),
                cluster_version: "3.7.0",
                is_downgrading: false,
            },
        );
        let rejection = begin(&format!(",a={url}"), &[]).await.unwrap_err();
        assert_eq!(
            rejection.problem.text,
            format!("member {own} has already been bootstrapped")
        );
        assert!(!rejection.is_final);
    }

    const JOIN: &str = "--initial-cluster-state=existing";

    #[tokio::test]
    async fn a_discovery_service_cannot_be_used_to_join_a_running_cluster() {
        let endpoint = "--discovery-endpoints=http://127.0.0.1:9";
        let flags = ["--initial-cluster=", "--discovery-token=t", endpoint, JOIN];
        let text = "discovery URL should not be set when joining existing initial cluster";
        assert_eq!(begin("", &flags).await.unwrap_err().problem.text, text);
    }

    #[tokio::test]
    async fn a_member_joins_under_the_id_the_others_gave_it() {
        let (listener, url) = port().await;
        let others = format!(
            "{},{}",
            listed(5, &url, ""),
            listed(6, "http://127.0.0.1:1", "")
        );
        serve(
            listener,
            Responses {
                members: format!("[{others}]"),
                cluster_version: "3.6.0",
                is_downgrading: false,
            },
        );
        let began = begin(&format!(",a={url}"), &[JOIN]).await.unwrap();
        assert_eq!(
            (began.cluster_id, began.member_id),
            (ClusterId(0x7b), MemberId(6))
        );
        assert!(!began.is_new_cluster);
        assert_eq!(began.restore_id, Some(RestoreId::ANY), "etcd does not say");
        let urls: Vec<_> = began
            .members
            .iter()
            .map(|member| &member.peer_urls[0])
            .collect();
        assert_eq!(urls, [&url, "http://127.0.0.1:1"]);
    }

    /// It may have voted, and acknowledged entries. The member that responds first need not know
    /// yet that it has run.
    #[tokio::test]
    async fn a_voter_that_lost_its_data_does_not_join_again() {
        for (client_urls, is_learner, is_rejected) in [
            ("", false, false),
            ("\"http://c:1\"", true, false),
            ("\"http://c:1\"", false, true),
        ] {
            let (lagging, first) = port().await;
            let (current, second) = port().await;
            let members = |client_urls| {
                let own = listed(6, "http://127.0.0.1:1", client_urls);
                let own = own.replace("\"name\"", &format!("\"isLearner\":{is_learner},\"name\""));
                format!(
                    "[{},{},{own}]",
                    listed(4, &first, ""),
                    listed(5, &second, "")
                )
            };
            for (listener, members) in [(lagging, members("")), (current, members(client_urls))] {
                serve(
                    listener,
                    Responses {
                        members,
                        cluster_version: "3.7.0",
                        is_downgrading: false,
                    },
                );
            }
            let began = begin(&format!(",a={first},c={second}"), &[JOIN]).await;
            match began {
                Ok(bootstrap) => {
                    assert_eq!((bootstrap.member_id, is_rejected), (MemberId(6), false))
                }
                Err(rejection) => {
                    assert_eq!(
                        rejection.problem.text,
                        "member 6 has already been bootstrapped"
                    );
                    assert!(
                        rejection
                            .problem
                            .to_string()
                            .contains("etcd cluster recover")
                    );
                    assert!(is_rejected && !rejection.is_final);
                }
            }
        }
    }

    #[tokio::test]
    async fn a_member_that_hangs_does_not_hide_later_responses() {
        let ((lagging, first), (_silent, second)) = (port().await, port().await);
        let (current, third) = port().await;
        for (listener, client_urls) in [(lagging, ""), (current, "\"http://c:1\"")] {
            let responses = Responses {
                members: format!("[{}]", listed(6, "http://127.0.0.1:1", client_urls)),
                cluster_version: "3.7.0",
                is_downgrading: false,
            };
            serve(listener, responses);
        }
        let urls = [first, second, third].map(|url| Url::parse(&url).unwrap());
        let http = HttpClient::new(HttpOptions {
            dial_timeout: JOIN_TIMEOUT,
            pause_max: JOIN_TIMEOUT,
            ..HttpOptions::default()
        });
        let running = ask_members(&http, &urls, JOIN_TIMEOUT, true).await;
        assert!(running.unwrap().has_participated(MemberId(6)));
    }

    /// The texts are those of etcd 3.7.1 in the same cases.
    #[tokio::test]
    async fn a_member_that_does_not_match_the_cluster_does_not_join() {
        let cluster = |members: &str| {
            format!(
                "error validating peerURLs {{ClusterID:7b Members:[{members}] RemovedMemberIDs:[]}}: "
            )
        };
        let shown = |id: u64, url: &str| {
            format!(
                "&{{ID:{id:x} RaftAttributes:{{PeerURLs:[{url}] IsLearner:false}} Attributes:{{Name: ClientURLs:[]}}}}"
            )
        };
        let own = "http://127.0.0.1:1";
        for (second, cluster_version, is_downgrading, text) in [
            (Some(own), "3.4.23", false, "runs etcd 3.4".to_owned()),
            (Some(own), "3.3.25", false, "runs etcd 3.3".to_owned()),
            (None, "3.7.0", false, "member count is unequal".to_owned()),
            (
                Some("http://127.0.0.1:9"),
                "3.7.0",
                false,
                "PeerURLs: no match found for existing member (6, [http://127.0.0.1:9]), last resolver error (resolved urls: \
                 \"http://127.0.0.1:9\" != \""
                    .to_owned(),
            ),
            (Some(own), "3.8.0", false, String::new()),
            (Some(own), "not_decided", false, String::new()),
            (Some(own), "3.7.0", true, String::new()),
        ] {
            let (listener, url) = port().await;
            let mut members = vec![listed(5, &url, "")];
            let mut known = vec![shown(5, &url)];
            if let Some(second) = second {
                members.push(listed(6, second, ""));
                known.push(shown(6, second));
            }
            serve(
                listener,
                Responses {
                    members: format!("[{}]", members.join(",")),
                    cluster_version,
                    is_downgrading,
                },
            );
            let expected = if text.is_empty() {
                "incompatible with current running cluster".to_owned()
            } else if cluster_version < "3.5" {
                format!("the member at {url} {text}")
            } else {
                cluster(&known.join(" ")) + &text
            };
            let rejection = begin(&format!(",a={url}"), &[JOIN]).await.unwrap_err();
            assert!(rejection.problem.text.starts_with(&expected), "{}\n{expected}", rejection.problem.text);
            assert!(!rejection.is_final);
        }
        let (closed, url) = port().await;
        drop(closed);
        let rejection = begin(&format!(",a={url}"), &[JOIN]).await.unwrap_err();
        assert_eq!(
            rejection.problem.text,
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
        );
    }

    #[tokio::test]
    async fn an_invalid_initial_cluster_is_a_configuration_error() {
        for (others, flags, text) in [
            (
                "",
                &["--name=x"][..],
                "couldn't find local name \"x\" in the initial cluster configuration",
            ),
            (
                ",a=http://127.0.0.1:1",
                &[],
                "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url",
            ),
            (
                ",b=http://127.0.0.1:2",
                &[],
                "--initial-cluster has b=http://127.0.0.1:2 but missing from \
                 --initial-advertise-peer-urls=http://127.0.0.1:1 (len([\"http://127.0.0.1:1\"]) != \
                 len([\"http://127.0.0.1:1\" \"http://127.0.0.1:2\"]))",
            ),
            (
                ",a=foo",
                &[],
                "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: foo",
            ),
        ] {
            let rejection = begin(others, flags).await.unwrap_err();
            assert_eq!(
                (rejection.problem.text.as_str(), rejection.is_final),
                (text, true)
            );
        }
    }
}
