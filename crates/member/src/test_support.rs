//! Fixtures for the tests of this crate and of those above it: a single member on a temporary directory.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_util::sync::CancellationToken;

use crate::node::{Bootstrap, CorruptionChecks, Logins, Running, Settings, start};
use crate::rpc::{Limits, Services, TokenKind};
use etcd_base::pb::etcdserverpb::PutRequest;
use etcd_core::auth::Caller;
use etcd_core::machine::Command;
use etcd_core::membership::{Member, member_id};
use etcd_platform::net::HttpOptions;

/// Settings of a new member in `directory`.
pub fn settings(directory: &std::path::Path) -> Settings {
    let peer_urls = vec!["http://localhost:2380".to_owned()];
    let id = member_id(&peer_urls, "etcd-cluster");
    Settings {
        member_dir: directory.join("member"),
        wal_dir: directory.join("member/wal"),
        name: "one".to_owned(),
        client_urls: vec!["http://localhost:2379".to_owned()],
        peer_urls: peer_urls.clone(),
        http: http_options(),
        server_version: "3.7.1",
        hurries_first_election: false,
        bootstrap: Some(Bootstrap::new_cluster(
            id,
            vec![Member {
                id: id.0,
                name: "one".to_owned(),
                peer_urls,
                ..Member::default()
            }],
        )),
        force_new_cluster: false,
        strict_reconfiguration: true,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        pre_vote: true,
        leader_priority: 0,
        snapshot_entries: 100,
        snapshot_files_max: 5,
        catch_up_entries: None,
        wal_segment_bytes: 256 * 1024,
        wal_segments_max: 5,
        request_bytes_max: 1 << 20,
        warning_apply_duration: Duration::from_secs(10),
        quota_bytes: None,
        memory_budget_bytes: 256 << 20,
        learners_max: 1,
        corruption_checks: CorruptionChecks::default(),
        auto_repair: Default::default(),
        scrub_interval: None,
        auto_compaction: None,
        compaction_pause: Duration::ZERO,
        lease_checkpoint_interval: None,
        value_cache_bytes_max: 1 << 20,
        page_cache_bytes_max: 8 << 20,
        bootstrap_defrag_threshold_bytes: 0,
        compacts_early: true,
        drops_v2_keys: false,
        unsafe_no_fsync: false,
        logins: Logins::default(),
    }
}

/// Without TLS and idle connections.
pub fn http_options() -> HttpOptions {
    HttpOptions {
        tls: None,
        dial_timeout: Duration::from_secs(5),
        pause_max: Duration::from_secs(5),
        idle_connections_max: 0,
        local_address: None,
    }
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

pub fn put(key: &str, value: &str) -> Command {
    let put = PutRequest {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        ..PutRequest::default()
    };
    Command::Put(put)
}

/// A single-member cluster and its services.
pub struct TestMember {
    pub(crate) running: Option<Running>,
    pub(crate) services: Services,
    /// That of calls which name none.
    #[cfg(test)]
    pub(crate) connection: crate::node::Connection,
    _directory: tempfile::TempDir,
}

impl TestMember {
    pub async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut running = start(Settings {
            request_bytes_max: 10_000,
            memory_budget_bytes: crate::node::MEMORY_BUDGET_BYTES_MIN,
            quota_bytes: Some(1 << 20),
            unsafe_no_fsync: true,
            logins: Logins {
                bcrypt_cost: 4,
                ..Logins::default()
            },
            ..settings(directory.path())
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let limits = Limits {
            request_bytes_max: 10_000,
            txn_ops_max: 128,
            quota_bytes: Some(1 << 20),
            watch_progress_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            warning_unary_duration: Duration::from_secs(10),
            warning_apply_duration: Duration::from_secs(10),
            stop_serving_on_defragment: false,
            token_kind: TokenKind::Simple,
        };
        let services = Services::new(running.handle.clone(), limits, CancellationToken::new());
        Self {
            running: Some(running),
            services,
            #[cfg(test)]
            connection: Default::default(),
            _directory: directory,
        }
    }

    /// Serves clients until the test ends. The result is the endpoint.
    pub async fn listen(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let services = self.services.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let services = services.clone();
                let service = hyper::service::service_fn(move |request| {
                    let reply = services.call(Default::default(), None, request);
                    async { Ok::<_, Infallible>(reply.await) }
                });
                let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        });
        endpoint
    }

    /// Writes a key without going through the services.
    pub async fn write(&self, key: &str, value: &str) {
        let node = &self.running.as_ref().unwrap().handle;
        node.propose(Caller::Member, put(key, value)).await.unwrap();
    }

    pub fn stop(mut self) {
        self.running.take().unwrap().stop();
    }
}
