//! Fixtures for the tests of this crate and of those above it: a single member on a temporary
//! directory.

use std::time::Duration;

use bytes::Bytes;

use crate::node::{Bootstrap, CorruptionChecks, Logins, NodeHandle, Settings};
use etcd_base::pb::etcdserverpb::PutRequest;
use etcd_base::pb::raftpb::Message;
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
        witness: Default::default(),
        auto_compaction: None,
        compaction_pause: Duration::ZERO,
        compaction_batch_revisions: 1000,
        lease_checkpoint_interval: None,
        value_cache_bytes_max: 1 << 20,
        page_cache_bytes_max: 8 << 20,
        bootstrap_defrag_threshold_bytes: 0,
        compacts_early: true,
        compared: Vec::new(),
        is_read_replica: false,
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
        ..HttpOptions::default()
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

/// Returns a function that takes the very expensive writes out of a forwarded proposal, and
/// proposes them in turn.
pub fn divert_forwarded(node: &NodeHandle) -> impl Fn(&mut Message) + use<> {
    let (diversion, diverted) = crate::node::diversion(node.identity().member_id);
    tokio::spawn(crate::node::propose_diverted(
        node.proposals.clone(),
        node.admission.clone(),
        node.request_timeout(),
        diverted,
    ));
    let published = node.observer.published.clone();
    move |message| diversion.start(diversion.divert(message, &published))
}

/// Makes a member report that it is applying an expensive entry.
pub fn pretend_expensive_entry(node: &NodeHandle) {
    node.observer.published.pretend_expensive_entry();
}
