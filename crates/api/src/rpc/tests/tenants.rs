//! Prefix quotas, the audit log and the load by client, through the services.

use std::path::Path;
use std::pin::pin;

use bytes::Bytes;
use futures_util::poll;
use serde_json::{Value, json};

use super::isolation::hold_apply_thread;
use super::users::{User, root_and};
use super::{TestMember, create, run};
use crate::rpc::{Audit, AuditFilter};
use etcd_base::pb::authpb::permission::Type::Readwrite;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::inspectpb::*;
use etcd_base::pb::v3electionpb::LeaderRequest;
use etcd_base::pb::v3lockpb::LockRequest;
use etcd_platform::logging::{AuditOutput, AuditSink};

fn put(key: impl Into<Bytes>, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'#'; value_bytes].into(),
        ..PutRequest::default()
    }
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Creates a key, or else reads it.
fn create_or_get(key: &'static str) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: key.into(),
            ..Compare::default()
        }],
        success: vec![op(Request::RequestPut(put(key, 1)))],
        failure: vec![op(Request::RequestRange(get(key)))],
    }
}

async fn set_quota(world: &TestMember, root: &User, role: &str) {
    root.must(
        world,
        "Auth/RoleAdd",
        &AuthRoleAddRequest {
            name: role.to_owned(),
        },
    )
    .await;
}

#[test]
fn a_quota_rejects_only_what_grows_its_prefix() {
    run(async |world| {
        let (root, user) = root_and(world, "u", &[(Readwrite, "a/", "a0")]).await;
        set_quota(world, &root, "etcd-quota:1:keys=2:a/").await;
        set_quota(world, &root, "etcd-quota:1:keys=0:b/").await;
        for key in ["a/1", "a/2", "a/1"] {
            user.put(world, key, 0).await;
        }
        root.put(world, "c", 0).await;
        let text = "etcdserver: quota of prefix \"a/\" exceeded: the limit is 2 keys; delete keys or raise it with etcdctl quota set";
        let exceeded = ("8".to_owned(), text.to_owned());
        assert_eq!(user.call(world, "KV/Put", &put("a/3", 1)).await, exceeded);
        assert_eq!(
            root.call(world, "KV/Txn", &create_or_get("a/3")).await,
            exceeded
        );
        let lock = LockRequest {
            name: "a/lock".into(),
            lease: 0,
        };
        assert_eq!(
            user.exchange(world, "/v3lockpb.Lock/Lock", super::framed(&lock))
                .await
                .1,
            text
        );

        // Its success branch would exceed the quota, but the other one runs.
        let mut untaken = create_or_get("a/1");
        untaken.success.push(op(Request::RequestPut(put("a/3", 1))));
        user.must(world, "KV/Txn", &untaken).await;
        // Neither the quota of another prefix is revealed, nor a forbidden branch dropped.
        assert_eq!(user.call(world, "KV/Put", &put("b/1", 1)).await.0, "7");
        untaken.success.push(op(Request::RequestPut(put("c", 1))));
        assert_eq!(user.call(world, "KV/Txn", &untaken).await.0, "7");
        let (listed, ..) = world
            .call_with::<_, QuotasResponse>(
                "/inspectpb.Inspection/Quotas",
                &user.headers(),
                &QuotasRequest {},
            )
            .await;
        let listed: Vec<_> = listed[0]
            .quotas
            .iter()
            .map(|it| (&it.prefix[..], it.keys, it.usage.unwrap().keys))
            .collect();
        assert_eq!(listed, [(&b"a/"[..], Some(2), 2)]);

        let delete = DeleteRangeRequest {
            key: "a/1".into(),
            ..Default::default()
        };
        user.must(world, "KV/DeleteRange", &delete).await;
        let held = hold_apply_thread(world).await;
        let request = put("a/3", 1);
        let mut in_flight = pin!(user.must(world, "KV/Put", &request));
        assert!(poll!(&mut in_flight).is_pending());
        assert_eq!(user.call(world, "KV/Put", &put("a/4", 1)).await, exceeded);
        drop(held);
        in_flight.await;
    });
}

#[test]
fn rewriting_a_key_stops_at_the_history_limit_until_a_compaction() {
    run(async |world| {
        let anyone = User::anonymous();
        set_quota(
            world,
            &anyone,
            "etcd-quota:1:bytes=1100,history-bytes=4000:a/",
        )
        .await;
        for _ in 0..5 {
            anyone.must(world, "KV/Put", &put("a/k", 1000)).await;
        }
        let (_, text) = anyone.call(world, "KV/Put", &put("a/k", 1000)).await;
        assert!(text.contains("5.1 kB including history"), "{text}");
        let revision = world.put("other", "").await;
        anyone
            .must(
                world,
                "KV/Compact",
                &CompactionRequest {
                    revision,
                    physical: true,
                },
            )
            .await;
        anyone.must(world, "KV/Put", &put("a/k", 1000)).await;
        let (_, text) = anyone.call(world, "KV/Put", &put("a/k", 1200)).await;
        assert!(text.contains("the limit is 1.1 kB;"), "{text}");
    });
}

/// Audits `calls`, and returns the records without their time and address.
async fn audited(
    world: &TestMember,
    filter: AuditFilter,
    calls: impl AsyncFnOnce(&TestMember),
) -> Vec<Value> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = Audit::new(
        filter,
        AuditSink::open(&AuditOutput::File(path.clone())).unwrap(),
    );
    calls(&world.with_audit(audit.clone())).await;
    audit.close();
    records(&path)
}

fn records(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap();
    assert!(!text.contains('#'), "a value or a password: {text}");
    let records = text.lines().map(|line| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        let fields = record.as_object_mut().unwrap();
        fields
            .remove("time")
            .unwrap()
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap();
        assert_eq!(fields.remove("address").unwrap(), "@");
        record
    });
    records.collect()
}

#[test]
fn administration_and_denials_are_audited_without_passwords() {
    run(async |world| {
        let (root, user) = root_and(world, "u", &[(Readwrite, "a/", "a0")]).await;
        let filter = AuditFilter {
            admin: true,
            denied: true,
            ..AuditFilter::default()
        };
        let records = audited(world, filter, async |world| {
            let add = AuthUserAddRequest {
                name: "v".to_owned(),
                password: "###".to_owned(),
                ..Default::default()
            };
            root.must(world, "Auth/UserAdd", &add).await;
            user.call(world, "Auth/UserAdd", &add).await;
            user.put(world, "a/1", 0).await;
            user.call(world, "KV/Range", &get("b")).await;
            User::with_token("#")
                .call(world, "KV/Range", &get("a/1"))
                .await;
            for name in ["u", "###"] {
                let login = AuthenticateRequest {
                    name: name.to_owned(),
                    password: "##".to_owned(),
                };
                User::anonymous()
                    .call(world, "Auth/Authenticate", &login)
                    .await;
            }
            let mut stream = world
                .open_with("/etcdserverpb.Watch/Watch", &user.headers())
                .await;
            stream.watch(RequestUnion::CreateRequest(create("b", 0)));
            assert!(stream.next::<WatchResponse>().await.canceled);
            let observe = super::framed(&LeaderRequest { name: "b".into() });
            user.exchange(world, "/v3electionpb.Election/Observe", observe)
                .await;
        });
        let denied = "etcdserver: permission denied";
        let failed = "etcdserver: authentication failed, invalid user ID or password";
        let expected = [
            json!({"user": "root", "operation": "UserAdd", "target_user": "v", "result": "OK", "revision": 1}),
            json!({"user": "u", "operation": "UserAdd", "target_user": "v", "result": "PermissionDenied", "error": denied}),
            json!({"user": "u", "operation": "Range", "key": "b", "result": "PermissionDenied", "error": denied}),
            json!({"user": "", "operation": "Range", "key": "a/1", "result": "Unauthenticated", "error": "etcdserver: invalid auth token"}),
            json!({"user": "u", "operation": "Authenticate", "result": "InvalidArgument", "error": failed}),
            json!({"user": "", "operation": "Authenticate", "result": "InvalidArgument", "error": failed}),
            json!({"user": "u", "operation": "Watch", "key": "b", "result": "PermissionDenied", "error": denied}),
            json!({"user": "u", "operation": "Observe", "key": "b/", "range_end": "b0", "result": "PermissionDenied", "error": denied}),
        ];
        assert_eq!(records.await, expected);
    });
}

#[test]
fn writes_are_audited_by_prefix_and_keys_stay_text() {
    run(async |member| {
        let filter = AuditFilter {
            writes: true,
            prefixes: vec!["a/".into()],
            ..AuditFilter::default()
        };
        let (anyone, long) = (User::anonymous(), format!("a/x{}", "é".repeat(600)));
        let records = audited(member, filter, async |world| {
            for key in [&b"b"[..], "a/\"é\n".as_bytes(), b"a/\xff", long.as_bytes()] {
                anyone.must(world, "KV/Put", &put(key.to_vec(), 3)).await;
            }
            anyone.must(world, "KV/Range", &get("a/1")).await;
            anyone.must(world, "KV/Txn", &create_or_get("a/1")).await;
            for (key, range_end) in [("a", "a/"), ("a0", "\0"), ("a", "a/\0")] {
                let delete = DeleteRangeRequest {
                    key: key.into(),
                    range_end: range_end.into(),
                    prev_kv: false,
                };
                anyone.must(world, "KV/DeleteRange", &delete).await;
            }
            // Its client gives up, but it will be applied.
            let _held = hold_apply_thread(member).await;
            assert!(poll!(pin!(anyone.must(world, "KV/Put", &put("a/2", 3)))).is_pending());
        });
        let operations = json!([{"operation": "Compare", "key": "a/1"}, {"operation": "Put", "branch": "success", "key": "a/1"}]);
        let expected = [
            json!({"user": "", "operation": "Put", "key": "a/\"é\n", "result": "OK", "revision": 3}),
            json!({"user": "", "operation": "Put", "key": "a/\u{fffd}", "key_base64": "YS//", "result": "OK", "revision": 4}),
            json!({"user": "", "operation": "Put", "key": long[..1023], "key_truncated": true, "result": "OK", "revision": 5}),
            json!({"user": "", "operation": "Txn", "operations": operations, "result": "OK", "succeeded": true, "revision": 6}),
            json!({"user": "", "operation": "DeleteRange", "key": "a", "range_end": "a/\0", "result": "OK", "revision": 7}),
            json!({"user": "", "operation": "Put", "key": "a/2", "result": "Canceled"}),
        ];
        assert_eq!(records.await, expected);
    });
}

#[test]
fn a_transaction_is_audited_as_a_read_of_what_it_returns() {
    run(async |world| {
        let filter = AuditFilter {
            reads: true,
            prefixes: vec!["a/".into()],
            ..AuditFilter::default()
        };
        let anyone = User::anonymous();
        let if_missing = |key: &'static str, success, failure| TxnRequest {
            success,
            failure,
            ..create_or_get(key)
        };
        let read = |key| vec![op(Request::RequestRange(get(key)))];
        let records = audited(world, filter, async |world| {
            anyone.must(world, "KV/Put", &put("b", 1)).await;
            anyone.must(world, "KV/Put", &put("a/1", 1)).await;
            anyone
                .must(world, "KV/Txn", &if_missing("b", read("a/1"), Vec::new()))
                .await;
            let nested = [
                if_missing("b", read("a/2"), read("a/1")),
                if_missing("c", Vec::new(), read("a/3")),
            ];
            let nested = nested.map(|txn| op(Request::RequestTxn(txn)));
            let write = vec![op(Request::RequestPut(put("a/4", 1)))];
            anyone
                .must(world, "KV/Txn", &if_missing("b", write, nested.into()))
                .await;
            let replace = PutRequest {
                prev_kv: true,
                ..put("a/1", 1)
            };
            anyone.must(world, "KV/Put", &replace).await;
        });
        let operations = json!([
            {"operation": "Compare", "key": "b"},
            {"operation": "Compare", "branch": "failure", "key": "b"},
            {"operation": "Range", "branch": "failure.failure", "key": "a/1"},
            {"operation": "Compare", "branch": "failure", "key": "c"},
        ]);
        let branches = ["failure", "failure.failure", "failure.success"];
        let expected = [
            json!({"user": "", "operation": "Txn", "operations": operations, "branches": branches, "result": "OK", "succeeded": false, "revision": 3}),
            json!({"user": "", "operation": "Put", "key": "a/1", "result": "OK", "revision": 4}),
        ];
        assert_eq!(records.await, expected);
    });
}

#[test]
fn root_sees_each_users_requests_watchers_and_leases() {
    run(async |world| {
        let (root, user) = root_and(world, "u", &[(Readwrite, "a/", "a0")]).await;
        user.must(world, "KV/Put", &put("a/1", 5000)).await;
        user.must(world, "KV/Range", &get("a/1")).await;
        user.must(
            world,
            "Lease/LeaseGrant",
            &LeaseGrantRequest { id: 1, ttl: 600 },
        )
        .await;
        let mut stream = world
            .open_with("/etcdserverpb.Watch/Watch", &user.headers())
            .await;
        for _ in 0..2 {
            stream.watch(RequestUnion::CreateRequest(create("a/1", 0)));
            stream.next::<WatchResponse>().await;
        }
        let ask = async |who: &User| {
            world
                .call_with::<_, ClientsResponse>(
                    "/inspectpb.Inspection/Clients",
                    &who.headers(),
                    &ClientsRequest {},
                )
                .await
        };
        let of_user = async || {
            ask(&root)
                .await
                .0
                .remove(0)
                .clients
                .into_iter()
                .find(|client| client.user == "u")
                .unwrap()
        };
        let load = of_user().await;
        // One more request is its login.
        assert_eq!((load.requests, load.watchers, load.leases), (6, 2, 1));
        assert!(
            (5000..5200).contains(&load.received_bytes) && (5000..5400).contains(&load.sent_bytes),
            "{load:?}"
        );
        assert!(load.used_microseconds > 0);
        drop(stream);
        assert_eq!(of_user().await.watchers, 0);
        assert_eq!(ask(&user).await.1, "7");
    });
}

#[test]
fn a_denied_write_reserves_no_quota() {
    run(async |world| {
        let (root, user) = root_and(world, "u", &[(Readwrite, "b/", "b0")]).await;
        set_quota(world, &root, "etcd-quota:1:keys=1:a/").await;
        let (theirs, own) = (put("a/1", 1), put("a/2", 1));
        let held = hold_apply_thread(world).await;
        let mut denied = pin!(user.call(world, "KV/Put", &theirs));
        let mut permitted = pin!(root.call(world, "KV/Put", &own));
        assert!(poll!(&mut denied).is_pending());
        assert!(poll!(&mut permitted).is_pending());
        drop(held);
        assert_eq!(denied.await.1, "etcdserver: permission denied");
        assert_eq!(permitted.await.0, "0");
    });
}
