//! The Archive service: the log as its clients see it.

use prost::Message;

use super::users::User;
use super::{Stream, TestMember, asked, run};
use etcd_base::pb::archivepb::{BarrierRequest, BarrierResponse, FollowRequest, FollowResponse};
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::raftpb::Entry;
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_core::machine::{Command, Request};

const PATH: &str = "/archivepb.Archive/Follow";

async fn follow(world: &TestMember, first_index: u64) -> Stream {
    let request = asked(
        PATH,
        &FollowRequest {
            first_index,
            is_encrypted: false,
        },
    );
    Stream::of(world.send(request).await)
}

/// The keys that entries put, and whether these have a time.
fn puts(response: &FollowResponse) -> Vec<(String, bool)> {
    let entries = response.entries.iter();
    let requests = entries.filter_map(|data| {
        let request = Request::of_entry(&Entry::decode(data.clone()).unwrap())?;
        let Command::Put(put) = request.command else {
            return None;
        };
        let key = String::from_utf8(put.key.to_vec()).unwrap();
        Some((key, request.header.time_milliseconds > 1_700_000_000_000))
    });
    requests.collect()
}

#[test]
fn the_log_is_streamed_from_any_index_and_followed() {
    run(async |world| {
        world.put("a", "1").await;
        world.put("b", "2").await;
        let mut whole = follow(world, 1).await;
        let mut recent = follow(world, 0).await;
        let identity: FollowResponse = whole.next().await;
        assert!(identity.header.unwrap().cluster_id != 0 && identity.entries.is_empty());
        let begun: FollowResponse = recent.next().await;
        assert!(begun.first_index > 2, "{begun:?}");

        let first: FollowResponse = whole.next().await;
        assert_eq!(first.first_index, 1);
        assert_eq!(
            puts(&first),
            [("a".to_owned(), true), ("b".to_owned(), true)]
        );
        let revision = world.put("c", "3").await;
        for stream in [&mut whole, &mut recent] {
            let next: FollowResponse = stream.next().await;
            assert_eq!(next.first_index, begun.first_index);
            assert_eq!(puts(&next), [("c".to_owned(), true)]);
            assert_eq!(next.header.unwrap().revision, revision);
        }
    });
}

#[test]
fn a_barrier_has_the_index_and_revision_of_the_last_write() {
    run(async |world| {
        let revision = world.put("a", "1").await;
        let barrier: BarrierResponse = world
            .call("/archivepb.Archive/Barrier", &BarrierRequest {})
            .await;
        assert_eq!(barrier.header.unwrap().revision, revision);
        assert!(barrier.time_milliseconds > 1_700_000_000_000);
        let mut stream = follow(world, 1).await;
        stream.next::<FollowResponse>().await;
        let all: FollowResponse = stream.next().await;
        let put = all
            .entries
            .iter()
            .map(|data| Entry::decode(data.clone()).unwrap());
        let mut put = put.filter(|entry| {
            Request::of_entry(entry)
                .is_some_and(|request| matches!(request.command, Command::Put(_)))
        });
        assert!((put.next().unwrap().index..=all.entries.len() as u64).contains(&barrier.index));
    });
}

/// Follows the log from now on.
async fn follow_as(world: &TestMember, user: &User) -> Stream {
    let mut request = asked(PATH, &FollowRequest::default());
    for (name, value) in user.headers() {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let mut stream = Stream::of(world.send(request).await);
    stream.next::<FollowResponse>().await;
    stream
}

/// The error with which a stream ends before it sends anything else.
async fn error_of(mut stream: Stream) -> String {
    let trailers = stream.end().await;
    trailers["grpc-message"].to_str().unwrap().to_owned()
}

#[test]
fn the_stream_ends_when_its_caller_loses_the_permission() {
    run(async |world| {
        let anonymous = User::anonymous();
        for name in ["root", "revoked", "deleted", "replaced"] {
            anonymous.add_user(world, name, &["root"]).await;
        }
        let stream = follow_as(world, &anonymous).await;
        anonymous.enable(world).await;
        let root = User::log_in(world, "root").await;
        root.put(world, "secret", 0).await;
        assert_eq!(error_of(stream).await, "etcdserver: user name is empty");

        for (name, error) in [
            ("revoked", "permission denied"),
            ("deleted", "user name not found"),
            ("replaced", "invalid auth token"),
        ] {
            let stream = follow_as(world, &User::log_in(world, name).await).await;
            if name == "revoked" {
                let revoke = AuthUserRevokeRoleRequest {
                    name: name.to_owned(),
                    role: "root".to_owned(),
                };
                root.must(world, "Auth/UserRevokeRole", &revoke).await;
            } else {
                let delete = AuthUserDeleteRequest {
                    name: name.to_owned(),
                };
                root.must(world, "Auth/UserDelete", &delete).await;
            }
            if name == "replaced" {
                root.add_user(world, name, &["root"]).await;
            }
            root.put(world, "secret", 0).await;
            assert_eq!(error_of(stream).await, format!("etcdserver: {error}"));
        }
    });
}

#[test]
fn the_stream_outlives_its_token() {
    run(async |world| {
        let anonymous = User::anonymous();
        anonymous.add_user(world, "root", &["root"]).await;
        anonymous.enable(world).await;
        let first = User::log_in(world, "root").await;
        let mut stream = follow_as(world, &first).await;
        // This ends all tokens.
        first
            .must(world, "Auth/AuthDisable", &AuthDisableRequest {})
            .await;
        anonymous.enable(world).await;
        assert_eq!(
            first.reads(world, "k").await.1,
            "etcdserver: invalid auth token"
        );
        User::log_in(world, "root").await.put(world, "k", 0).await;
        assert_eq!(puts(&stream.next().await), [("k".to_owned(), true)]);
    });
}

#[test]
fn no_token_is_streamed() {
    run(async |world| {
        let anonymous = User::anonymous();
        anonymous.add_user(world, "root", &["root"]).await;
        anonymous.enable(world).await;
        let mut stream = follow_as(world, &User::log_in(world, "root").await).await;
        let root = User::log_in(world, "root").await;
        let (secret, _) = root.headers()[0].1.split_once('.').unwrap();
        let response: FollowResponse = stream.next().await;
        assert!(!format!("{response:?}").contains(secret), "{response:?}");
        assert_eq!(response.redactions.len(), 1);
    });
}

#[test]
fn only_archivers_that_encrypt_are_served_while_the_cluster_requires_it() {
    run(async |world| {
        let running = follow_as(world, &User::anonymous()).await;
        let name = ENCRYPTION_ROLE.to_owned();
        let _: AuthRoleAddResponse = world
            .call("/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name })
            .await;
        world.put("secret", "1").await;
        assert!(
            error_of(running)
                .await
                .contains("requires encrypted backups")
        );
        let refused = world.send(asked(PATH, &FollowRequest::default())).await;
        assert_eq!(refused.headers()["grpc-status"], "9");

        let assert_served = async |is_encrypted| {
            let request = FollowRequest {
                first_index: 1,
                is_encrypted,
            };
            let mut stream = Stream::of(world.send(asked(PATH, &request)).await);
            stream.next::<FollowResponse>().await;
            assert_eq!(puts(&stream.next().await), [("secret".to_owned(), true)]);
        };
        assert_served(true).await;
        let role = ENCRYPTION_ROLE.to_owned();
        let _: AuthRoleDeleteResponse = world
            .call(
                "/etcdserverpb.Auth/RoleDelete",
                &AuthRoleDeleteRequest { role },
            )
            .await;
        assert_served(false).await;
    });
}
