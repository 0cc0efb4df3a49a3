//! Rust code for earlier releases, which uses items that 0.5.0 lacked. Most of it is not run.

#![allow(dead_code, unused_imports)]

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etcd::internals::pb::inspectpb::{self, inspection_server::Inspection};
use etcd::internals::raft::{Status, eraftpb};
use etcd::internals::wal::Reader;
use etcd_archive::{Environment, News, Piece, Retention, Source, Stretch, Timeline, Wanted};
use etcd_base::disk::{RealDisk, hand_over_directory, resemble};
use etcd_base::types::{LeaseId, MemberId};
use etcd_cli::complain;
use etcd_core::auth::{Access, Caller, Tokens};
use etcd_core::membership::ChangeRefused;
use etcd_core::mvcc::{About, Answer, Deferred, Mvcc, MvccError, View};
use etcd_core::raft::Refused;
use etcd_core::watch::{Hub, Outbox, WatchRefused};
use etcd_member::http::{Shutdown, Takeover, bind};
use etcd_member::json_api::Backend;
use etcd_member::node::{
    Clients, Failure, Meter, NodeError, NodeHandle, REPAIR_PATH, State, refuse_others_data,
};
use etcd_member::peer::{Peers, SnapshotRefused};
use etcd_member::rpc::{ReplyBody, wire::Reply, wire::refuse};
use etcd_member::takeover::{GoMember, Refusal, snap_file};
use etcd_platform::net::{ConnectError, ConnectErrorKind, HttpClient, reply};
use etcd_platform::systemd::{Notifier, Urgency};
use etcd_platform::{metrics, tls, tls::Distrust};
use etcd_storage::bbolt::{AtomicFile, sync_parent, write_snapshot_beside};
use etcd_storage::store::{Damage, Mark};
use etcd_storage::wal::{Wal, read_until_corruption};

fn functions() {
    let _: fn(&Timeline) -> Vec<Stretch> = Timeline::stretches;
    let _: fn(_, _, _) -> Vec<String> = Retention::surplus;
    let _: fn(_, _) -> Result<bool, String> =
        etcd_admin::archive_keys::ReaderKeys::needs_decryption;
    let _: fn(&str) -> Option<u64> = Tokens::made_after;
    let _: fn(_, u64, i64) -> Vec<(LeaseId, i64)> = etcd_core::lease::Expiry::remaining;
    let _: fn(_, _) -> Result<Answer, MvccError> = Deferred::answer;
    let _: fn(_, _, _) -> Result<Answer, MvccError> = View::answer_range;
    let _: fn(_, _, _) -> Result<Answer, MvccError> = View::answer_txn;
    let _: fn(&mut Mvcc) -> Option<_> = Mvcc::take_unread;
    let _: fn(_, MemberId, _, _) -> Option<_> = etcd_core::membership::Membership::publish;
    let _: fn(&Clients) -> (u64, u64) = Clients::memory_bytes;
    let _: fn(String) -> Failure = Failure::refused;
    let _: fn(&Refusal) -> bool = Refusal::may_pass;
    let _: [fn(&Shutdown); 2] = [Shutdown::send_away, Shutdown::readmit];
    let _: fn(_, _) -> Result<(), _> = etcd_pki::PkiState::check_separate;
    let _: fn(_) = metrics::GrpcMethod::sent_refusal;
    let _: &[metrics::Request] = metrics::Request::ALL;
    let _: fn(_, Duration) -> HttpClient = HttpClient::with_idle_timeout;
    let _: fn() -> reply::Reply = reply::not_found;
    let _: fn(&Notifier, Option<String>) = Notifier::trouble;
    let _: fn(_, _) -> bool = tls::Certificate::is_for_host;
    let _: fn(_) -> Option<String> = tls::Server::refused;
    let _: fn(&Wal, usize) -> Result<_, _> = Wal::surplus;
}

fn patterns(values: (Urgency, Mark)) -> bool {
    matches!(values, (Urgency::Astray, Mark::UnderWay))
}

fn hub(hub: &mut Hub, view: &View, outbox: &mut impl Outbox) -> Result<(), MvccError> {
    hub.publish(&[], view, outbox)
}

async fn node(
    node: &NodeHandle,
    caller: &Caller,
    file: &etcd_storage::bbolt::File,
) -> Result<(), NodeError> {
    for lease in node.leases() {
        node.check_leases(caller, Access::Read, Some(lease)).await?;
        node.claim_leases(&Meter::default(), &[lease]);
        node.keep_alive(&[lease]).await?;
        node.lease(lease).await?;
        node.lease_left(lease, true).await?;
        node.time_to_live(lease);
    }
    node.ask(|_| ()).await?;
    node.defragment().await?;
    node.freeze(None).await?.get();
    node.hash_kv(&Meter::default(), 0).await?;
    node.take_snapshot(eraftpb::Message::new_(), file).unwrap();
    node.damaged_values();
    node.let_calls_finish(node.hand_over().await?).await;
    node.send_clients_away().await;
    node.read_index().await
}

#[test]
fn restored_functions_give_the_same_results() {
    assert_eq!(etcd_config::exit_code_of(ErrorKind::NotFound), 78);
    assert_eq!(etcd_config::exit_code_of(ErrorKind::StorageFull), 1);
    let error = ConnectError::from("dial: connection refused".to_owned());
    assert!(matches!(error.kind, ConnectErrorKind::Refused));
    assert_eq!(eraftpb::ConfState::from(([1], [2])).learners, [2]);
    let mut message = eraftpb::Message::new_();
    message.set_context("context");
    assert!(message.get_context() == b"context" && !message.has_snapshot());
}

#[test]
fn the_entries_after_the_applied_one_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, path) = (Arc::new(RealDisk), directory.path().join("wal"));
    let entries = [1, 2].map(|index| eraftpb::Entry {
        index,
        term: 1,
        ..Default::default()
    });
    let mut wal = Wal::create(disk, &path, Default::default(), Default::default()).unwrap();
    wal.append(None, &entries).unwrap();
    wal.sync().unwrap();
    assert_eq!(
        read_until_corruption(&RealDisk, &path, 1).unwrap(),
        entries[1..]
    );
}

struct Host {
    is_told: Cell<bool>,
}

#[async_trait::async_trait(?Send)]
impl Environment for Host {
    fn endpoints(&self) -> usize {
        0
    }
    async fn connect(&self, _: usize) -> Result<Rc<dyn Source>, String> {
        Err(String::new())
    }
    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::UNIX_EPOCH
    }
    fn random(&self) -> u64 {
        0
    }
    fn tell(&self, _: News<'_>) {
        self.is_told.set(true);
    }
}

#[tokio::test]
async fn an_environment_of_0_2_0_gets_the_events() {
    let host = Host {
        is_told: Cell::new(false),
    };
    host.notify(News::Ready);
    assert!(host.is_told.get() && host.shared_disk().await.is_none());
}

struct Inspector;

macro_rules! inspection {
    ($($method:ident $request:ident $response:ident)+) => {
        #[async_trait::async_trait]
        impl Inspection for Inspector {$(
            async fn $method(
                &self,
                _: tonic::Request<inspectpb::$request>,
            ) -> tonic::Result<tonic::Response<inspectpb::$response>> {
                Ok(tonic::Response::new(Default::default()))
            }
        )+}
    };
}

inspection! {
    usage UsageRequest UsageResponse
    level LevelRequest LevelResponse
    search SearchRequest SearchResponse
    history HistoryRequest HistoryResponse
    space SpaceRequest SpaceResponse
    leases LeasesRequest LeasesResponse
    session SessionRequest SessionResponse
    explain ExplainRequest ExplainResponse
    overview OverviewRequest OverviewResponse
    samples SamplesRequest SamplesResponse
}

#[tokio::test]
async fn an_inspection_service_of_0_1_0_rejects_later_methods() {
    let result = Inspector
        .scrub(tonic::Request::new(Default::default()))
        .await;
    assert_eq!(result.unwrap_err().code(), tonic::Code::Unimplemented);
}
