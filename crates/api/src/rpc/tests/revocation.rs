//! What becomes of watches when users and roles change.

use super::users::{User, root_and};
use super::{Stream, TestMember, create, run};
use etcd_base::pb::authpb::permission::Type::Read;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};

const DENIED: &str = "etcdserver: permission denied";

/// A stream with one watcher for each key, numbered from 0.
async fn watching(world: &TestMember, user: &User, keys: &[&str]) -> Stream {
    let path = "/etcdserverpb.Watch/Watch";
    let mut stream = world.open_with(path, &user.headers()).await;
    for key in keys {
        stream.watch(RequestUnion::CreateRequest(create(key, 0)));
        assert!(!stream.next::<WatchResponse>().await.canceled);
    }
    stream
}

async fn revoke(world: &TestMember, root: &User, key: &'static str, range_end: &'static str) {
    let request = AuthRoleRevokePermissionRequest {
        role: "s".into(),
        key: key.into(),
        range_end: range_end.into(),
    };
    root.must(world, "Auth/RoleRevokePermission", &request)
        .await;
}

async fn assert_ends(mut stream: Stream, code: &str) {
    let trailers = stream.end().await;
    assert_eq!(trailers["grpc-status"], code);
    let message = trailers["grpc-message"].to_str().unwrap();
    assert!(message.starts_with(DENIED), "{message}");
}

#[test]
fn a_revocation_ends_the_watchers_that_need_the_permission() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "a", "b"), (Read, "k", "l")]).await;
        let mut stream = watching(world, &user, &["a", "k"]).await;
        revoke(world, &root, "a", "b").await;
        root.put(world, "a", 0).await;
        root.put(world, "k", 0).await;
        let ended: WatchResponse = stream.next().await;
        assert_eq!((ended.watch_id, ended.canceled), (0, true));
        assert!(ended.cancel_reason.ends_with(DENIED), "{ended:?}");
        let event: WatchResponse = stream.next().await;
        assert_eq!((event.watch_id, event.events.len()), (1, 1));

        revoke(world, &root, "k", "l").await;
        root.put(world, "k", 0).await;
        assert_ends(stream, "7").await;
    });
}

#[test]
fn deleting_a_user_ends_its_streams() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "a", "z")]).await;
        let stream = watching(world, &user, &["a", "k"]).await;
        let delete = AuthUserDeleteRequest { name: "s".into() };
        root.must(world, "Auth/UserDelete", &delete).await;
        root.put(world, "a", 0).await;
        assert_ends(stream, "7").await;
    });
}

#[test]
fn a_client_must_log_in_once_authentication_is_enabled() {
    run(async |world| {
        let anonymous = watching(world, &User::anonymous(), &["a"]).await;
        let (root, _) = root_and(world, "s", &[(Read, "a", "z")]).await;
        root.put(world, "a", 0).await;
        assert_ends(anonymous, "14").await;
    });
}

async fn change_password(world: &TestMember, root: &User) {
    let change = AuthUserChangePasswordRequest {
        name: "s".into(),
        password: "new".into(),
        ..Default::default()
    };
    root.must(world, "Auth/UserChangePassword", &change).await;
}

#[test]
fn a_new_password_ends_the_watches_of_its_user_only() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "a", "z")]).await;
        let stale = watching(world, &user, &["a"]).await;
        let mut other = watching(world, &root, &["a"]).await;
        change_password(world, &root).await;
        root.put(world, "a", 0).await;
        assert_ends(stale, "14").await;
        assert_eq!(other.next::<WatchResponse>().await.events.len(), 1);
    });
}

#[test]
fn a_new_password_ends_the_observation_of_an_election() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "e/", "e0")]).await;
        root.put(world, "e/1", 0).await;
        let request = super::asked(
            "/v3electionpb.Election/Observe",
            &LeaderRequest { name: "e".into() },
        );
        let mut stream = Stream::of(world.send(super::locks::with_token(&user, request)).await);
        assert!(stream.next::<LeaderResponse>().await.kv.is_some());
        change_password(world, &root).await;
        root.put(world, "e/1", 0).await;
        assert_ends(stream, "14").await;
    });
}

#[test]
fn a_revocation_ends_the_observation_of_an_election() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "e/", "e0")]).await;
        let campaign = CampaignRequest {
            name: "e".into(),
            ..Default::default()
        };
        let path = "/v3electionpb.Election/Campaign";
        let (code, _) = root.exchange(world, path, super::framed(&campaign)).await;
        assert_eq!(code, "0");
        let request = super::asked(
            "/v3electionpb.Election/Observe",
            &LeaderRequest { name: "e".into() },
        );
        let mut stream = Stream::of(world.send(super::locks::with_token(&user, request)).await);
        let leader = stream.next::<LeaderResponse>().await.kv.unwrap().fields();
        revoke(world, &root, "e/", "e0").await;
        let key = std::str::from_utf8(&leader.key).unwrap();
        root.put(world, key, leader.lease).await;
        assert_eq!(stream.end().await["grpc-message"], DENIED);
    });
}

#[test]
fn no_progress_closely_follows_a_cancellation() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "a", "b"), (Read, "k", "l")]).await;
        let mut stream = watching(world, &user, &["a", "k"]).await;
        revoke(world, &root, "a", "b").await;
        stream.watch(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        root.put(world, "k", 0).await;
        // The stream is first polled now, so it finds the cancellation and the request together.
        assert!(stream.next::<WatchResponse>().await.canceled);
        stream.watch(RequestUnion::CreateRequest(create("k", 0)));
        assert_eq!(stream.next::<WatchResponse>().await.events.len(), 1);
        assert!(stream.next::<WatchResponse>().await.created);
    });
}
