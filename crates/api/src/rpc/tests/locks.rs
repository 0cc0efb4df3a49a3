//! The Lock and Election services: order, departed callers, leases and rights that end meanwhile.

use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use prost::Message;
use tokio::task::JoinHandle;

use super::users::{User, root_and};
use super::{Sent, Stream, TestMember, asked, run, run_with, unframed};
use etcd_base::pb::authpb::permission::Type::Readwrite;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::v3electionpb::*;
use etcd_base::pb::v3lockpb::*;
use etcd_member::node::Settings;

const LOCK: &str = "/v3lockpb.Lock/Lock";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
/// Longer than anything takes.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A call in progress. Aborting it does what the departure of its client does.
type Call<R> = JoinHandle<Result<R, String>>;

pub(super) fn with_token(user: &User, mut call: Request<Sent>) -> Request<Sent> {
    for (name, value) in user.headers() {
        call.headers_mut().insert(name, value.parse().unwrap());
    }
    call
}

fn start<R: Message + Default + 'static>(
    world: &TestMember,
    user: &User,
    path: &str,
    request: &impl Message,
) -> Call<R> {
    let response = world.router.call(
        Default::default(),
        None,
        with_token(user, asked(path, request)),
    );
    tokio::spawn(async move {
        let (parts, body) = response.await.into_parts();
        if let Some(text) = parts.headers.get("grpc-message") {
            return Err(text.to_str().unwrap().to_owned());
        }
        let bytes = body.collect().await.unwrap().to_bytes();
        let message = unframed(&mut bytes.into()).remove(0);
        Ok(R::decode(message).unwrap())
    })
}

async fn end<R>(call: Call<R>) -> Result<R, String> {
    tokio::time::timeout(WAIT_MAX, call).await.unwrap().unwrap()
}

fn lock(world: &TestMember, user: &User, lease: i64) -> Call<LockResponse> {
    let name = "l".into();
    start(world, user, LOCK, &LockRequest { name, lease })
}

async fn unlock(world: &TestMember, user: &User, key: &str) {
    let key = key.to_owned().into();
    let path = "/v3lockpb.Lock/Unlock";
    let call = start::<UnlockResponse>(world, user, path, &UnlockRequest { key });
    end(call).await.unwrap();
}

async fn grant(world: &TestMember, user: &User, leases: std::ops::RangeInclusive<i64>) {
    for id in leases {
        let lease = LeaseGrantRequest { id, ttl: 1000 };
        user.must(world, "Lease/LeaseGrant", &lease).await;
    }
}

/// Waits until this many keys exist.
async fn until_keys(world: &TestMember, count: u64) {
    let counted = async {
        while world.router.services.node.view().mvcc.live_count() != count {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let counted = tokio::time::timeout(WAIT_MAX, counted).await;
    counted.unwrap_or_else(|_| panic!("not {count} keys"));
}

#[test]
fn a_lock_is_granted_in_order_and_skips_cancelled_waiters() {
    run(async |world| {
        let nobody = User::anonymous();
        grant(world, &nobody, 1..=4).await;
        let first = end(lock(world, &nobody, 1)).await.unwrap();
        assert_eq!(first.key, "l/1");
        let again = end(lock(world, &nobody, 1)).await.unwrap();
        assert_eq!(again.key, "l/1", "once per lease");

        let mut waiting = Vec::new();
        for lease in 2..=4 {
            waiting.push(lock(world, &nobody, lease));
            until_keys(world, lease as u64).await;
        }
        waiting.remove(1).abort();
        until_keys(world, 3).await;
        unlock(world, &nobody, "l/1").await;
        let [second, last] = waiting.try_into().unwrap();
        let second = end(second).await.unwrap();
        assert_eq!(second.key, "l/2");
        assert!(second.header.unwrap().revision > first.header.unwrap().revision);
        assert!(!last.is_finished());
        unlock(world, &nobody, "l/2").await;
        assert_eq!(end(last).await.unwrap().key, "l/4");
    });
}

/// Waits until the store has reached this revision.
async fn until_revision(world: &TestMember, revision: i64) {
    let reached = async {
        while world.router.services.node.view().mvcc.revision() < revision {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let reached = tokio::time::timeout(WAIT_MAX, reached).await;
    reached.unwrap_or_else(|_| panic!("not revision {revision}"));
}

/// Lease 1 holds the lock, and two calls with lease 2 wait.
async fn repeated_call(world: &TestMember) -> [Call<LockResponse>; 2] {
    let nobody = User::anonymous();
    grant(world, &nobody, 1..=2).await;
    let held = end(lock(world, &nobody, 1)).await.unwrap();
    let revision = held.header.unwrap().revision;
    let first = lock(world, &nobody, 2);
    until_revision(world, revision + 1).await;
    let second = lock(world, &nobody, 2);
    until_revision(world, revision + 2).await;
    [first, second]
}

#[test]
fn an_abandoned_call_leaves_the_key_to_its_repetition() {
    run(async |world| {
        let [first, second] = repeated_call(world).await;
        let node = &world.router.services.node;
        let applied = node.view().applied_index;
        first.abort();
        while node.view().applied_index == applied {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        unlock(world, &User::anonymous(), "l/1").await;
        assert_eq!(end(second).await.unwrap().key, "l/2");
    });
}

#[test]
fn an_abandoned_repetition_withdraws_the_key() {
    run(async |world| {
        let [_first, second] = repeated_call(world).await;
        second.abort();
        until_keys(world, 1).await;
    });
}

/// Otherwise the repetition could still withdraw the holder's key.
#[test]
fn a_winner_takes_its_key_back_from_a_repetition() {
    run(async |world| {
        let [first, _second] = repeated_call(world).await;
        unlock(world, &User::anonymous(), "l/1").await;
        let won = end(first).await.unwrap().header.unwrap().revision;
        assert_eq!(world.router.services.node.view().mvcc.revision(), won + 1);
    });
}

#[test]
fn two_thousand_waiters_can_cancel_at_once() {
    // The request timeout and the minimum TTL follow from it. Neither may expire on a slow machine,
    // so only `make lock` keeps them.
    let timeouts = |settings: &mut Settings| {
        if std::env::var_os("LOCK_DEFAULT_TIMEOUTS").is_none() {
            settings.election_timeout = 10 * WAIT_MAX;
        }
    };
    run_with(timeouts, async |world| {
        let nobody = User::anonymous();
        grant(world, &nobody, 1..=2).await;
        end(lock(world, &nobody, 1)).await.unwrap();
        let waiting: Vec<_> = (0..2_000).map(|_| lock(world, &nobody, 0)).collect();
        until_keys(world, 2_001).await;
        let last = lock(world, &nobody, 2);
        until_keys(world, 2_002).await;
        waiting.iter().for_each(JoinHandle::abort);
        until_keys(world, 2).await;
        assert!(!last.is_finished());
        unlock(world, &nobody, "l/1").await;
        assert_eq!(end(last).await.unwrap().key, "l/2");
    });
}

#[test]
fn a_waiter_fails_as_soon_as_its_lease_ends() {
    run(async |world| {
        let nobody = User::anonymous();
        grant(world, &nobody, 1..=2).await;
        end(lock(world, &nobody, 1)).await.unwrap();
        let waiting = lock(world, &nobody, 2);
        until_keys(world, 2).await;
        let revoke = LeaseRevokeRequest { id: 2 };
        nobody.must(world, "Lease/LeaseRevoke", &revoke).await;
        let expired = Err("mutex: session is expired".to_owned());
        assert_eq!(end(waiting).await, expired);
    });
}

#[test]
fn joining_a_queue_requires_read_permission() {
    run(async |world| {
        grant(world, &User::anonymous(), 2..=2).await;
        let (_, user) = root_and(world, "s", &[(Readwrite, "l/2", "")]).await;
        let revision = || world.router.services.node.view().mvcc.revision();
        let before = revision();
        let rejected = Err("etcdserver: permission denied".to_owned());
        assert_eq!(end(lock(world, &user, 2)).await, rejected);
        assert_eq!(revision(), before);
    });
}

/// The member deletes the key of a caller that has lost the permission to.
#[test]
fn permissions_can_be_revoked_from_a_waiter() {
    run(async |world| {
        let nobody = User::anonymous();
        grant(world, &nobody, 1..=3).await;
        end(lock(world, &nobody, 1)).await.unwrap();
        let anonymous = lock(world, &nobody, 2);
        until_keys(world, 2).await;

        let (root, user) = root_and(world, "s", &[(Readwrite, "l/", "l0")]).await;
        let rejected = Err("etcdserver: user name is empty".to_owned());
        assert_eq!(end(anonymous).await, rejected);
        until_keys(world, 1).await;
        let known = lock(world, &user, 3);
        until_keys(world, 2).await;
        let change = AuthUserChangePasswordRequest {
            name: "s".to_owned(),
            password: "q".to_owned(),
            ..AuthUserChangePasswordRequest::default()
        };
        root.must(world, "Auth/UserChangePassword", &change).await;

        unlock(world, &root, "l/1").await;
        // The token has expired, but was valid when the call began.
        assert_eq!(end(known).await.unwrap().key, "l/3");
    });
}

#[test]
fn observers_see_every_leader_or_a_permission_error() {
    run(async |world| {
        let nobody = User::anonymous();
        grant(world, &nobody, 1..=2).await;
        let observe = async |user: &User| {
            let path = "/v3electionpb.Election/Observe";
            let call = asked(path, &LeaderRequest { name: "e".into() });
            Stream::of(world.send(with_token(user, call)).await)
        };
        let campaign = |lease, value: &'static str| {
            let request = CampaignRequest {
                name: "e".into(),
                lease,
                value: value.into(),
            };
            start::<CampaignResponse>(world, &nobody, CAMPAIGN, &request)
        };
        let mut early = observe(&nobody).await;
        let waiting =
            tokio::time::timeout(Duration::from_millis(500), early.next::<LeaderResponse>());
        assert!(waiting.await.is_err());
        // A leader that resigns at once, before its event is read.
        let brief = ResignRequest {
            leader: end(campaign(1, "brief")).await.unwrap().leader,
        };
        let path = "/v3electionpb.Election/Resign";
        end(start::<ResignResponse>(world, &nobody, path, &brief))
            .await
            .unwrap();
        let leader = end(campaign(1, "a")).await.unwrap().leader.unwrap();
        let mut value = async || {
            let next = early.next::<LeaderResponse>();
            let next = tokio::time::timeout(WAIT_MAX, next).await.unwrap();
            next.kv.unwrap().fields().value
        };
        assert_eq!(value().await, "brief");
        assert_eq!(value().await, "a");
        let successor = campaign(2, "c");
        until_keys(world, 2).await;
        let proclaim = ProclaimRequest {
            leader: Some(leader.clone()),
            value: "b".into(),
        };
        let path = "/v3electionpb.Election/Proclaim";
        let proclaimed = start::<ProclaimResponse>(world, &nobody, path, &proclaim);
        end(proclaimed).await.unwrap();
        assert_eq!(value().await, "b");
        let resign = ResignRequest {
            leader: Some(leader),
        };
        let path = "/v3electionpb.Election/Resign";
        let resigned = start::<ResignResponse>(world, &nobody, path, &resign);
        end(resigned).await.unwrap();
        assert_eq!(value().await, "c");
        end(successor).await.unwrap();

        let (_, user) = root_and(world, "s", &[]).await;
        let trailers = observe(&user).await.end().await;
        assert_eq!(trailers["grpc-message"], "etcdserver: permission denied");
    });
}
