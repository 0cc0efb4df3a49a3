//! Logins, and the effect of changes of users and roles.

use bytes::{Bytes, BytesMut};
use http::Request;
use http_body_util::BodyExt;
use prost::Message;
use tokio::sync::mpsc;

use super::{Limits, Router, Sent, TestMember, TokenKind, framed, run, unframed};
use crate::rpc::routes::RPCS;
use etcd_base::pb::authpb;
use etcd_base::pb::authpb::permission::Type::{self, Read, Readwrite, Write};
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::inspectpb::{KeySpan, RevisionAtRequest};
use etcd_core::auth::Right;

/// The password of all users.
const PASSWORD: &str = "p";

/// A caller with its token.
pub(super) struct User(Option<String>);

impl User {
    pub(super) fn anonymous() -> Self {
        Self(None)
    }

    pub(super) fn with_token(token: &str) -> Self {
        Self(Some(token.to_owned()))
    }

    pub(super) async fn log_in(world: &TestMember, name: &str) -> Self {
        Self::log_in_with(world, name, PASSWORD).await
    }

    pub(super) async fn log_in_with(world: &TestMember, name: &str, password: &str) -> Self {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let response: AuthenticateResponse = world
            .call("/etcdserverpb.Auth/Authenticate", &request)
            .await;
        Self(Some(response.token))
    }

    pub(super) fn headers(&self) -> Vec<(&'static str, &str)> {
        let token = self.0.iter().map(|token| ("token", token.as_str()));
        token.collect()
    }

    /// Sends a request. Returns the status code and message.
    pub(super) async fn exchange(
        &self,
        world: &TestMember,
        path: &str,
        request: Bytes,
    ) -> (String, String) {
        let (_, code, text) = world.exchange(path, &self.headers(), request).await;
        (code, text)
    }

    pub(super) async fn call(
        &self,
        world: &TestMember,
        method: &str,
        request: &impl Message,
    ) -> (String, String) {
        let path = format!("/etcdserverpb.{method}");
        self.exchange(world, &path, framed(request)).await
    }

    pub(super) async fn must(&self, world: &TestMember, method: &str, request: &impl Message) {
        let (code, text) = self.call(world, method, request).await;
        assert_eq!(code, "0", "{method}: {text}");
    }

    pub(super) async fn put(&self, world: &TestMember, key: &str, lease: i64) {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: "1".into(),
            lease,
            ..PutRequest::default()
        };
        self.must(world, "KV/Put", &put).await;
    }

    pub(super) async fn add_role(
        &self,
        world: &TestMember,
        name: &str,
        permissions: &[(Type, &'static str, &'static str)],
    ) {
        let name = name.to_owned();
        let role = AuthRoleAddRequest { name: name.clone() };
        self.must(world, "Auth/RoleAdd", &role).await;
        for (permission, key, range_end) in permissions {
            let grant = AuthRoleGrantPermissionRequest {
                name: name.clone(),
                perm: Some(authpb::Permission {
                    perm_type: *permission as i32,
                    key: Bytes::from_static(key.as_bytes()),
                    range_end: Bytes::from_static(range_end.as_bytes()),
                }),
            };
            self.must(world, "Auth/RoleGrantPermission", &grant).await;
        }
    }

    pub(super) async fn add_user(&self, world: &TestMember, name: &str, roles: &[&str]) {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            password: PASSWORD.to_owned(),
            ..AuthUserAddRequest::default()
        };
        self.must(world, "Auth/UserAdd", &user).await;
        for role in roles {
            self.grant(world, name, role).await;
        }
    }

    pub(super) async fn grant(&self, world: &TestMember, user: &str, role: &str) {
        let grant = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: (*role).to_owned(),
        };
        self.must(world, "Auth/UserGrantRole", &grant).await;
    }

    pub(super) async fn enable(&self, world: &TestMember) {
        self.must(world, "Auth/AuthEnable", &AuthEnableRequest {})
            .await;
    }

    /// Reads a key.
    pub(super) async fn reads(&self, world: &TestMember, key: &str) -> (String, String) {
        let get = RangeRequest {
            key: key.to_owned().into(),
            ..RangeRequest::default()
        };
        self.call(world, "KV/Range", &get).await
    }
}

fn rejected(code: &str, text: &str) -> (String, String) {
    (code.to_owned(), format!("etcdserver: {text}"))
}

fn fine() -> (String, String) {
    ("0".to_owned(), String::new())
}

/// Creates `root` and a user with a role of the same name, and logs both in.
pub(super) async fn root_and(
    world: &TestMember,
    name: &str,
    permissions: &[(Type, &'static str, &'static str)],
) -> (User, User) {
    let nobody = User::anonymous();
    nobody.add_role(world, name, permissions).await;
    nobody.add_user(world, name, &[name]).await;
    nobody.add_user(world, "root", &["root"]).await;
    nobody.enable(world).await;
    (
        User::log_in(world, "root").await,
        User::log_in(world, name).await,
    )
}

#[test]
fn a_rejected_watch_does_not_affect_its_stream() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Read, "k", "l")]).await;
        let mut watch = world
            .open_with("/etcdserverpb.Watch/Watch", &user.headers())
            .await;
        let create = |key: &str| {
            RequestUnion::CreateRequest(WatchCreateRequest {
                key: key.to_owned().into(),
                ..WatchCreateRequest::default()
            })
        };
        watch.watch(create("k"));
        assert_eq!(watch.next::<WatchResponse>().await.watch_id, 0);
        watch.watch(create("z"));
        let response: WatchResponse = watch.next().await;
        assert_eq!(
            (response.watch_id, response.created, response.canceled),
            (-1, true, true)
        );
        assert_eq!(
            response.cancel_reason,
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        );
        root.put(world, "k", 0).await;
        assert_eq!(watch.next::<WatchResponse>().await.events.len(), 1);
    });
}

#[test]
fn a_forged_token_is_rejected_without_a_wait() {
    run(async |world| {
        root_and(world, "s", &[]).await;
        for token in [
            "",
            "x",
            "aaaaaaaaaaaaaaaa.18446744073709551615",
            "Bearer x",
            "a.1.2",
        ] {
            let user = User::with_token(token);
            let call = user.call(world, "Auth/AuthStatus", &AuthStatusRequest {});
            let response = tokio::time::timeout(std::time::Duration::from_secs(60), call);
            assert_eq!(
                response.await.expect(token),
                rejected("16", "invalid auth token")
            );
        }
    });
}

#[test]
fn a_token_may_have_the_bearer_prefix() {
    run(async |world| {
        let (root, _) = root_and(world, "s", &[]).await;
        let token = root.0.unwrap();
        let status = framed(&StatusRequest {});
        for (header, value, code) in [
            ("token", token.clone(), "0"),
            ("token", format!("Bearer {token}"), "0"),
            ("authorization", token.clone(), "0"),
            ("authorization", format!("Bearer {token}"), "0"),
            ("authorization", format!("bearer {token}"), "16"),
        ] {
            let path = "/etcdserverpb.Maintenance/Status";
            let (_, got, _) = world
                .exchange(path, &[(header, &value)], status.clone())
                .await;
            assert_eq!(got, code, "{header}: {value}");
        }
    });
}

#[test]
fn leases_expire_regardless_of_permissions_and_require_write_access() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Readwrite, "k", "l")]).await;
        for (id, ttl) in [(5, 1000), (6, 2)] {
            let grant = LeaseGrantRequest { id, ttl };
            user.must(world, "Lease/LeaseGrant", &grant).await;
            root.put(world, if id == 5 { "z" } else { "k" }, id).await;
        }
        let denied = rejected("7", "permission denied");
        let revoke = LeaseRevokeRequest { id: 5 };
        assert_eq!(user.call(world, "Lease/LeaseRevoke", &revoke).await, denied);
        let keep_alive = LeaseKeepAliveRequest { id: 5 };
        let kept = user.call(world, "Lease/LeaseKeepAlive", &keep_alive);
        assert_eq!(kept.await, denied);
        // The member revokes expired leases regardless of permissions.
        while world
            .router
            .services
            .node
            .leases
            .time_to_live(etcd_base::types::LeaseId(6))
            .is_some()
        {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        assert_eq!(user.reads(world, "k").await, fine());
        let view = world.router.services.node.view();
        assert_eq!(view.mvcc.live_count(), 1, "z is left");
    });
}

#[test]
fn write_permission_reveals_no_values() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[(Write, "k", "l")]).await;
        root.put(world, "k", 0).await;
        let put = |prev_kv| PutRequest {
            key: "k".into(),
            prev_kv,
            ..PutRequest::default()
        };
        let txn = |put| TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(put)),
            }],
            ..TxnRequest::default()
        };
        let denied = rejected("7", "permission denied");
        assert_eq!(user.call(world, "KV/Put", &put(false)).await, fine());
        assert_eq!(user.call(world, "KV/Put", &put(true)).await, denied);
        assert_eq!(user.call(world, "KV/Txn", &txn(put(true))).await, denied);
        assert_eq!(user.call(world, "KV/Txn", &txn(put(false))).await, fine());
    });
}

/// Every method must check its caller.
#[test]
fn every_method_checks_its_caller() {
    run(async |world| {
        let (_, user) = root_and(world, "s", &[]).await;
        for (_, path, _, right) in RPCS {
            let method = path.rsplit_once('/').unwrap().1;
            if method == "Watch" {
                continue;
            }
            // Requests with valid arguments.
            let request = match method {
                "MemberAdd" => framed(&MemberAddRequest {
                    peer_ur_ls: vec!["http://h:1".to_owned()],
                    ..MemberAddRequest::default()
                }),
                "MemberUpdate" => framed(&MemberUpdateRequest {
                    id: 1,
                    peer_ur_ls: vec!["http://h:1".to_owned()],
                }),
                "Range" | "RangeStream" | "Put" | "DeleteRange" | "Unlock" | "ChangeTimes" => {
                    framed(&RangeRequest {
                        key: "k".into(),
                        ..RangeRequest::default()
                    })
                }
                "RevisionAt" => framed(&RevisionAtRequest {
                    spans: vec![KeySpan {
                        key: "k".into(),
                        ..KeySpan::default()
                    }],
                    time: 1,
                }),
                _ => framed(&RangeRequest::default()),
            };
            let call = async |user: &User| user.exchange(world, path, request.clone()).await;
            // The Lock and Election services use a single code.
            let rejected = |code, text| {
                if path.starts_with("/v3") {
                    rejected("2", text)
                } else {
                    rejected(code, text)
                }
            };
            let invalid =
                call(&User::with_token("x")).await == rejected("16", "invalid auth token");
            assert_eq!(invalid, *right != Right::Nothing, "{path}");
            let anonymous = call(&User::anonymous()).await;
            if matches!(right, Right::User | Right::Root) {
                assert_eq!(anonymous, rejected("3", "user name is empty"), "{path}");
            }
            // It would end the token that the other methods need.
            if method == "Logout" {
                continue;
            }
            let is_denied = match right {
                Right::Nothing | Right::User => false,
                Right::Named => {
                    !["AuthStatus", "Txn", "Proclaim", "Resign", "Session"].contains(&method)
                }
                Right::Root => true,
            };
            let denied = call(&user).await == rejected("7", "permission denied");
            assert_eq!(denied, is_denied, "{path}");
        }
    });
}

/// Hashing a password is expensive, so only callers with the right to set one may cause it.
#[test]
fn permissions_are_checked_before_a_password_is_hashed() {
    run(async |world| {
        let (root, user) = root_and(world, "s", &[]).await;
        let add = AuthUserAddRequest {
            name: "new".to_owned(),
            // Hashing this fails.
            password: "x".repeat(73),
            ..AuthUserAddRequest::default()
        };
        let add = async |user: &User| user.call(world, "Auth/UserAdd", &add).await;
        let empty = rejected("3", "user name is empty");
        assert_eq!(add(&User::anonymous()).await, empty);
        assert_eq!(add(&user).await, rejected("7", "permission denied"));
        let too_long = "bcrypt: password length exceeds 72 bytes".to_owned();
        assert_eq!(add(&root).await, ("2".to_owned(), too_long));
    });
}

#[test]
fn a_certificate_identifies_its_user_unless_there_is_a_token() {
    run(async |world| {
        let (root, _) = root_and(world, "s", &[(Read, "k", "l")]).await;
        let call = async |name: &str, token: Option<&User>, method: &str, request: Bytes| {
            let path = format!("/etcdserverpb.{method}");
            let mut http = Request::post(path).header("content-type", "application/grpc");
            for (name, value) in token.iter().flat_map(|user| user.headers()) {
                http = http.header(name, value);
            }
            let (sender, receiver) = mpsc::unbounded_channel();
            sender.send(request).unwrap();
            drop(sender);
            let http = http.body(Sent(receiver)).unwrap();
            let response = world
                .router
                .call(Default::default(), Some(name.into()), http)
                .await;
            let (parts, body) = response.into_parts();
            let trailers = body.collect().await.unwrap().trailers().cloned();
            let trailers = trailers.unwrap_or(parts.headers);
            trailers["grpc-status"].to_str().unwrap().to_owned()
        };
        let get = |key: &'static str| {
            framed(&RangeRequest {
                key: key.into(),
                ..RangeRequest::default()
            })
        };
        assert_eq!(call("s", None, "KV/Range", get("k")).await, "0");
        assert_eq!(call("s", None, "KV/Range", get("a")).await, "7");
        assert_eq!(call("s", Some(&root), "KV/Range", get("a")).await, "0");
        // Unknown and empty names are identities without permissions.
        for name in ["stranger", ""] {
            let status = framed(&StatusRequest {});
            assert_eq!(call(name, None, "Maintenance/Status", status).await, "0");
            assert_eq!(call(name, None, "KV/Range", get("k")).await, "7");
        }
    });
}

#[test]
fn a_signed_token_gives_access_until_users_or_roles_change() {
    run(async |world| {
        let (root, _) = root_and(world, "s", &[(Readwrite, "k", "l")]).await;
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(key.path(), "secret").unwrap();
        let option = format!("jwt,sign-method=HS256,priv-key={}", key.path().display());
        let limits = Limits {
            token_kind: TokenKind::from_option(&option).unwrap(),
            ..world.router.services.limits.clone()
        };
        let services = &world.router.services;
        let signed = Router::new(services.node.clone(), limits, Default::default());
        let call = async |user: &User, method: &str, request: Bytes| {
            let path = format!("/etcdserverpb.{method}");
            let mut http = Request::post(path).header("content-type", "application/grpc");
            for (name, value) in user.headers() {
                http = http.header(name, value);
            }
            let (sender, receiver) = mpsc::unbounded_channel();
            sender.send(request).unwrap();
            drop(sender);
            let http = http.body(Sent(receiver)).unwrap();
            let (parts, body) = signed
                .call(Default::default(), None, http)
                .await
                .into_parts();
            let body = body.collect().await.unwrap();
            let trailers = body.trailers().cloned().unwrap_or(parts.headers);
            let mut bytes = BytesMut::from(&body.to_bytes()[..]);
            let code = trailers["grpc-status"].to_str().unwrap().to_owned();
            (code, unframed(&mut bytes))
        };
        let login = framed(&AuthenticateRequest {
            name: "s".to_owned(),
            password: PASSWORD.to_owned(),
        });
        let (_, responses) = call(&User::anonymous(), "Auth/Authenticate", login).await;
        let token = AuthenticateResponse::decode(responses[0].clone())
            .unwrap()
            .token;
        let user = User::with_token(&token);
        let put = framed(&PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        });
        let status = framed(&StatusRequest {});
        assert_eq!(call(&user, "KV/Put", put.clone()).await.0, "0");
        root.add_role(world, "another", &[]).await;
        assert_eq!(call(&user, "KV/Put", put).await.0, "3", "old revision");
        assert_eq!(call(&user, "Maintenance/Status", status).await.0, "0");
    });
}
