//! Permissions: all kinds of users try every request, and the results must match those recorded
//! from etcd (`tests/golden/permissions.txt`).

use bytes::Bytes;

use super::users::User;
use super::{TestMember, framed, run};
use etcd_base::pb::authpb;
use etcd_base::pb::authpb::permission::Type::{Read, Readwrite, Write};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::v3electionpb::*;
use etcd_base::pb::v3lockpb::*;

const RECORDING: &str = include_str!("../../../../../tests/golden/permissions.txt");
/// Width of a row's label, and of each of its verdicts.
const LABEL: usize = 44;
const VERDICT: usize = 5;
/// Sections in another format, which `changes` replays.
const PASSED_OVER: [&str; 3] = ["Auth rev", "Role ent", "Tokens a"];

const COLUMNS: [&str; 14] = [
    "anon", "bad", "root", "adm", "none", "r", "w", "rw", "pt", "open", "all", "gap", "adj", "empt",
];

/// Parses `a..b`, with `~` for a zero byte.
pub(super) fn keys(text: &str) -> (Bytes, Bytes) {
    let text = text.replace('~', "\0");
    let (key, end) = text.split_once("..").unwrap_or((&text, ""));
    (key.to_owned().into(), end.to_owned().into())
}

/// The id of a lease, given by the keys attached to it.
fn lease(text: &str) -> i64 {
    match text
        .split_once("lease")
        .map(|(before, after)| (before, after.trim()))
    {
        None => 0,
        Some((before, _)) if before.ends_with("ignore_") => 0,
        Some((before, _)) if before.ends_with("unknown ") => 99,
        Some((_, "unknown")) => 99,
        Some((_, "without keys")) => 10,
        Some((_, "with k1" | "with k1y")) => 11,
        Some((_, "with k1x and z1" | "with k1x, z1")) => 12,
        Some((_, "with z3")) => 13,
        Some((_, other)) => panic!("lease {other}"),
    }
}

fn range(text: &str) -> RangeRequest {
    let (range, flag) = text.split_once(' ').unwrap_or((text, ""));
    let (key, range_end) = keys(range);
    RangeRequest {
        key,
        range_end,
        count_only: flag == "count_only",
        keys_only: flag == "keys_only",
        serializable: flag == "serializable",
        ..RangeRequest::default()
    }
}

fn put(text: &str) -> PutRequest {
    let key = text.split([' ', ',']).next().unwrap();
    let ignore_value = text.ends_with("ignore_value");
    PutRequest {
        key: keys(key).0,
        value: if ignore_value { "" } else { "1" }.into(),
        lease: lease(text),
        prev_kv: text.ends_with("prev_kv"),
        ignore_value,
        ignore_lease: text.ends_with("ignore_lease"),
    }
}

fn delete(text: &str) -> DeleteRangeRequest {
    let (range, flag) = text.split_once(' ').unwrap_or((text, ""));
    let (key, range_end) = keys(range);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: flag == "prev_kv",
    }
}

/// `if k..n`, `then put k1 prev_kv`, `else txn(then get z)`.
fn txn(text: &str) -> TxnRequest {
    let mut txn = TxnRequest::default();
    if text == "(empty)" {
        return txn;
    }
    let (clause, what) = text.split_once(' ').unwrap();
    if clause == "if" {
        let (key, range_end) = keys(what);
        txn.compare.push(Compare {
            key,
            range_end,
            ..Compare::default()
        });
        return txn;
    }
    let (verb, object) = what.split_once([' ', '(']).unwrap();
    let request = match verb {
        "get" => Request::RequestRange(range(object)),
        "put" => Request::RequestPut(put(object)),
        "delete" => Request::RequestDeleteRange(delete(object)),
        "txn" if object == "(empty)" => Request::RequestTxn(TxnRequest::default()),
        "txn" => Request::RequestTxn(self::txn(object.strip_suffix(')').unwrap())),
        other => panic!("{other}"),
    };
    let op = RequestOp {
        request: Some(request),
    };
    match clause {
        "then" => txn.success.push(op),
        "else" => txn.failure.push(op),
        other => panic!("{other}"),
    }
    txn
}

/// The method and request of a row. `user` is the caller.
fn call(label: &str, user: &str) -> (&'static str, Bytes) {
    macro_rules! call {
        ($path:literal, $request:ident { $($field:ident: $value:expr),* }) => {{
            #[allow(clippy::needless_update)]
            let request = $request { $($field: $value,)* ..$request::default() };
            (concat!("/etcdserverpb.", $path), framed(&request))
        }};
        ($path:literal, $request:expr) => {
            (concat!("/etcdserverpb.", $path), framed(&$request))
        };
    }
    let some = |name: &str| name.to_owned();
    let permission = |key: &'static str, end: &'static str| {
        Some(authpb::Permission {
            key: key.into(),
            range_end: end.into(),
            ..authpb::Permission::default()
        })
    };
    let (first, rest) = label.split_once(' ').unwrap_or((label, ""));
    match first {
        "range" => return call!("KV/Range", range(rest)),
        "put" => return call!("KV/Put", put(rest)),
        "delete" => return call!("KV/DeleteRange", delete(rest)),
        "(empty)" | "if" | "then" | "else" => return call!("KV/Txn", txn(label)),
        "LeaseTimeToLive" | "LeaseTimeToLive," => {
            let keys = rest.starts_with("keys");
            return call!(
                "Lease/LeaseTimeToLive",
                LeaseTimeToLiveRequest {
                    id: lease(rest),
                    keys: keys
                }
            );
        }
        "LeaseKeepAlive," => {
            return call!(
                "Lease/LeaseKeepAlive",
                LeaseKeepAliveRequest { id: lease(rest) }
            );
        }
        "LeaseRevoke," => {
            return call!("Lease/LeaseRevoke", LeaseRevokeRequest { id: lease(rest) });
        }
        "LeaseLeases," => return call!("Lease/LeaseLeases", LeaseLeasesRequest {}),
        _ => {}
    }
    match label {
        "LeaseGrant" => call!("Lease/LeaseGrant", LeaseGrantRequest { ttl: 1000 }),
        "MemberList" => call!("Cluster/MemberList", MemberListRequest {}),
        "MemberList linearizable" => {
            call!(
                "Cluster/MemberList",
                MemberListRequest { linearizable: true }
            )
        }
        "MemberAdd a URL in use" => {
            let peer_ur_ls = vec![some("http://localhost:2380")];
            call!(
                "Cluster/MemberAdd",
                MemberAddRequest {
                    peer_ur_ls: peer_ur_ls
                }
            )
        }
        "MemberAdd without URL" => call!("Cluster/MemberAdd", MemberAddRequest {}),
        "MemberRemove unknown" => call!("Cluster/MemberRemove", MemberRemoveRequest { id: 1 }),
        "MemberPromote unknown" => call!("Cluster/MemberPromote", MemberPromoteRequest { id: 1 }),
        "MemberUpdate unknown" => {
            let peer_ur_ls = vec![some("http://127.0.0.1:1")];
            call!(
                "Cluster/MemberUpdate",
                MemberUpdateRequest {
                    id: 1,
                    peer_ur_ls: peer_ur_ls
                }
            )
        }
        "Status" => call!("Maintenance/Status", StatusRequest {}),
        "Alarm GET" => call!("Maintenance/Alarm", AlarmRequest {}),
        "Alarm ACTIVATE NONE" => call!("Maintenance/Alarm", AlarmRequest { action: 1 }),
        "Alarm DEACTIVATE NOSPACE" => {
            call!(
                "Maintenance/Alarm",
                AlarmRequest {
                    action: 2,
                    alarm: 1
                }
            )
        }
        "Hash" => call!("Maintenance/Hash", HashRequest {}),
        "HashKV" => call!("Maintenance/HashKV", HashKvRequest {}),
        "Defragment" => call!("Maintenance/Defragment", DefragmentRequest {}),
        "Snapshot" => call!("Maintenance/Snapshot", SnapshotRequest {}),
        "MoveLeader unknown" => {
            call!("Maintenance/MoveLeader", MoveLeaderRequest { target_id: 1 })
        }
        "Downgrade VALIDATE 3.0" => {
            call!(
                "Maintenance/Downgrade",
                DowngradeRequest {
                    version: some("3.0")
                }
            )
        }
        "Downgrade CANCEL" => call!("Maintenance/Downgrade", DowngradeRequest { action: 2 }),
        "Compact 999999" => call!("KV/Compact", CompactionRequest { revision: 999_999 }),
        "AuthStatus" => call!("Auth/AuthStatus", AuthStatusRequest {}),
        "Authenticate as r" => call!(
            "Auth/Authenticate",
            AuthenticateRequest {
                name: some("r"),
                password: some("p")
            }
        ),
        "AuthEnable" => call!("Auth/AuthEnable", AuthEnableRequest {}),
        "AuthDisable" => call!("Auth/AuthDisable", AuthDisableRequest {}),
        "UserGet self" => call!("Auth/UserGet", AuthUserGetRequest { name: some(user) }),
        "UserGet r" => call!("Auth/UserGet", AuthUserGetRequest { name: some("r") }),
        "UserGet unknown" => call!(
            "Auth/UserGet",
            AuthUserGetRequest {
                name: some("nobody")
            }
        ),
        "UserGet (empty)" => call!("Auth/UserGet", AuthUserGetRequest {}),
        "RoleGet r" => call!("Auth/RoleGet", AuthRoleGetRequest { role: some("r") }),
        "RoleGet root" => call!("Auth/RoleGet", AuthRoleGetRequest { role: some("root") }),
        "RoleGet unknown" => call!(
            "Auth/RoleGet",
            AuthRoleGetRequest {
                role: some("nothing")
            }
        ),
        "UserList" => call!("Auth/UserList", AuthUserListRequest {}),
        "RoleList" => call!("Auth/RoleList", AuthRoleListRequest {}),
        "UserAdd r" => call!("Auth/UserAdd", AuthUserAddRequest { name: some("r") }),
        "UserAdd (empty)" => call!("Auth/UserAdd", AuthUserAddRequest {}),
        "UserDelete nobody" => {
            call!(
                "Auth/UserDelete",
                AuthUserDeleteRequest {
                    name: some("nobody")
                }
            )
        }
        "UserDelete root" => call!(
            "Auth/UserDelete",
            AuthUserDeleteRequest { name: some("root") }
        ),
        "UserChangepw nobody" => call!(
            "Auth/UserChangePassword",
            AuthUserChangePasswordRequest {
                name: some("nobody"),
                password: some("p")
            }
        ),
        "UserGrant nobody" => call!(
            "Auth/UserGrantRole",
            AuthUserGrantRoleRequest {
                user: some("nobody"),
                role: some("r")
            }
        ),
        "UserGrant r nothing" => call!(
            "Auth/UserGrantRole",
            AuthUserGrantRoleRequest {
                user: some("r"),
                role: some("nothing")
            }
        ),
        "UserRevoke r w" => call!(
            "Auth/UserRevokeRole",
            AuthUserRevokeRoleRequest {
                name: some("r"),
                role: some("w")
            }
        ),
        "UserRevoke root root" => call!(
            "Auth/UserRevokeRole",
            AuthUserRevokeRoleRequest {
                name: some("root"),
                role: some("root")
            }
        ),
        "UserRevoke adm nothing" => call!(
            "Auth/UserRevokeRole",
            AuthUserRevokeRoleRequest {
                name: some("adm"),
                role: some("nothing")
            }
        ),
        "RoleAdd r" => call!("Auth/RoleAdd", AuthRoleAddRequest { name: some("r") }),
        "RoleAdd (empty)" => call!("Auth/RoleAdd", AuthRoleAddRequest {}),
        "RoleDelete nothing" => {
            call!(
                "Auth/RoleDelete",
                AuthRoleDeleteRequest {
                    role: some("nothing")
                }
            )
        }
        "RoleDelete root" => call!(
            "Auth/RoleDelete",
            AuthRoleDeleteRequest { role: some("root") }
        ),
        "RoleGrant r, no perm" => call!(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest { name: some("r") }
        ),
        "RoleGrant r, no key" => call!(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest {
                name: some("r"),
                perm: permission("", "\0")
            }
        ),
        "RoleGrant r k..k" => call!(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest {
                name: some("r"),
                perm: permission("k", "k")
            }
        ),
        "RoleGrant nothing k" => call!(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest {
                name: some("nothing"),
                perm: permission("k", "")
            }
        ),
        "RoleRevoke nothing" => call!(
            "Auth/RoleRevokePermission",
            AuthRoleRevokePermissionRequest {
                role: some("nothing")
            }
        ),
        "RoleRevoke r k" => call!(
            "Auth/RoleRevokePermission",
            AuthRoleRevokePermissionRequest {
                role: some("r"),
                key: "k".into()
            }
        ),
        other => panic!("{other}"),
    }
}

/// The method and request of a row for the Lock and Election services, whose queues hold at most a
/// leader.
async fn lock_call(world: &TestMember, root: &User, label: &str) -> (&'static str, Bytes) {
    for (key, range_end) in [("k1/", "k10"), ("z/", "z0")] {
        let delete = DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        };
        let deleted = root.call(world, "KV/DeleteRange", &delete).await;
        assert_eq!(deleted.0, "0");
    }
    let (verb, rest) = label.split_once(' ').unwrap();
    let key: Bytes = rest.split([' ', ',']).next().unwrap().to_owned().into();
    let campaign = |lease| CampaignRequest {
        name: "k1".into(),
        lease,
        value: "v".into(),
    };
    let path = "/v3electionpb.Election/Campaign";
    let request = match verb {
        "Lock" => {
            let lock = LockRequest {
                name: key,
                lease: 0,
            };
            return ("/v3lockpb.Lock/Lock", framed(&lock));
        }
        "Unlock" => return ("/v3lockpb.Lock/Unlock", framed(&UnlockRequest { key })),
        "Campaign" => return (path, framed(&campaign(0))),
        _ => campaign(10),
    };
    let (responses, _, _) = world
        .call_with::<_, CampaignResponse>(path, &root.headers(), &request)
        .await;
    let leader = responses[0].leader.clone().unwrap();
    match verb {
        "Leader" => {
            let path = "/v3electionpb.Election/Leader";
            (path, framed(&LeaderRequest { name: key }))
        }
        "Proclaim" => {
            let proclaim = ProclaimRequest {
                leader: Some(leader),
                value: "w".into(),
            };
            ("/v3electionpb.Election/Proclaim", framed(&proclaim))
        }
        "Resign" => {
            let leader = Some(LeaderKey { rev: 1, ..leader });
            let path = "/v3electionpb.Election/Resign";
            (path, framed(&ResignRequest { leader }))
        }
        other => panic!("{other}"),
    }
}

/// Creates a watcher. Returns the reason if it is rejected.
async fn watch(world: &TestMember, user: &User, label: &str) -> (String, String) {
    let text = label.strip_prefix("watch ").unwrap();
    let (range, flag) = match text.strip_prefix("(empty key)") {
        Some(end) => (end, ""),
        None => text.split_once(' ').unwrap_or((text, "")),
    };
    let (key, range_end) = keys(range);
    let mut stream = world
        .open_with("/etcdserverpb.Watch/Watch", &user.headers())
        .await;
    stream.watch(RequestUnion::CreateRequest(WatchCreateRequest {
        key,
        range_end,
        prev_kv: flag == "prev_kv",
        ..WatchCreateRequest::default()
    }));
    let response: WatchResponse = stream.next().await;
    assert_eq!(
        (response.created, response.canceled),
        (true, response.watch_id == -1)
    );
    let reason = response.cancel_reason;
    let Some((code, text)) = reason
        .strip_prefix("rpc error: code = ")
        .and_then(|reason| reason.split_once(" desc = "))
    else {
        return ("0".to_owned(), reason);
    };
    let code = match code {
        "InvalidArgument" => "3",
        "PermissionDenied" => "7",
        "Unauthenticated" => "16",
        other => panic!("{other}"),
    };
    (code.to_owned(), text.to_owned())
}

/// Creates the leases and keys that the labels refer to.
async fn hang_keys(world: &TestMember, root: &User, label: &str) {
    let first = if label.ends_with("with k1y") {
        "k1y"
    } else {
        "k1"
    };
    // Detach k1 first.
    root.put(world, "k1", 0).await;
    for (id, keys) in [
        (10, &[][..]),
        (11, &[first]),
        (12, &["k1x", "z1"]),
        (13, &["z3"]),
    ] {
        let revoke = LeaseRevokeRequest { id };
        root.call(world, "Lease/LeaseRevoke", &revoke).await;
        let grant = LeaseGrantRequest { id, ttl: 1000 };
        assert_eq!(root.call(world, "Lease/LeaseGrant", &grant).await.0, "0");
        for key in keys {
            root.put(world, key, id).await;
        }
    }
    let gone: &[i64] = match label {
        "LeaseLeases, key k1 attached" => &[12, 13],
        "LeaseLeases, no key attached" => &[11, 12, 13],
        _ => &[],
    };
    for &id in gone {
        root.call(world, "Lease/LeaseRevoke", &LeaseRevokeRequest { id })
            .await;
    }
}

async fn found(world: &TestMember) -> Vec<User> {
    let roles: [(&str, &[_]); 11] = [
        ("r", &[(Read, "k", "m")]),
        ("w", &[(Write, "k", "m")]),
        ("rw", &[(Readwrite, "k", "m")]),
        ("pt", &[(Readwrite, "k1", "")]),
        ("open", &[(Readwrite, "k", "\0")]),
        ("all", &[(Readwrite, "\0", "\0")]),
        ("gap1", &[(Readwrite, "k", "k5")]),
        ("gap2", &[(Readwrite, "k6", "m")]),
        ("adj1", &[(Read, "k", "l"), (Write, "k", "m")]),
        ("adj2", &[(Read, "l", "m")]),
        ("empt", &[]),
    ];
    let nobody = User::anonymous();
    for (role, permissions) in roles {
        nobody.add_role(world, role, permissions).await;
    }
    for name in &COLUMNS[2..] {
        let roles: &[&str] = match *name {
            "root" | "adm" => &["root"],
            "none" => &[],
            "gap" => &["gap1", "gap2"],
            "adj" => &["adj1", "adj2"],
            _ => std::slice::from_ref(name),
        };
        nobody.add_user(world, name, roles).await;
    }
    nobody.enable(world).await;
    log_in(world).await
}

async fn log_in(world: &TestMember) -> Vec<User> {
    let mut users = vec![User::anonymous(), User::with_token("x")];
    for name in &COLUMNS[2..] {
        users.push(User::log_in(world, name).await);
    }
    users
}

#[test]
fn permissions_match_upstream() {
    run(async |world| {
        let mut users = found(world).await;
        for key in ["a", "k", "k1", "k5", "l1", "m", "z"] {
            users[2].put(world, key, 0).await;
        }
        let (mut wrong, mut compared) = (Vec::new(), 0);
        let sections = RECORDING.split("\n## ").skip(1);
        for section in sections.filter(|s| !PASSED_OVER.iter().any(|name| s.starts_with(name))) {
            let locks = section.starts_with("Lock");
            for line in section.lines().skip(2).filter(|line| !line.is_empty()) {
                // A test of its own: unlike etcd, this server says why an observer is rejected.
                if line.starts_with("Observe") {
                    continue;
                }
                let (label, verdicts) = line.split_at(LABEL);
                let label = label.trim_end();
                for (at, name) in COLUMNS.iter().enumerate() {
                    let letter = verdicts[at * VERDICT..].chars().next().unwrap();
                    let expected = match letter {
                        '+' => ("0".to_owned(), String::new()),
                        '-' => ("7".to_owned(), "etcdserver: permission denied".to_owned()),
                        'e' => ("3".to_owned(), "etcdserver: user name is empty".to_owned()),
                        't' => ("16".to_owned(), "etcdserver: invalid auth token".to_owned()),
                        'D' => ("2".to_owned(), "etcdserver: permission denied".to_owned()),
                        'E' => ("2".to_owned(), "etcdserver: user name is empty".to_owned()),
                        'T' => ("2".to_owned(), "etcdserver: invalid auth token".to_owned()),
                        letter => {
                            let (_, note) = verdicts.split_once(&format!("   {letter}: ")).unwrap();
                            let (code, text) = note.split_once(" `").unwrap();
                            (code.to_owned(), text.split('`').next().unwrap().to_owned())
                        }
                    };
                    if label.contains("lease") || label.contains("LeaseLeases") {
                        hang_keys(world, &users[2], label).await;
                    }
                    let got = if label.starts_with("watch") {
                        watch(world, &users[at], label).await
                    } else {
                        let (path, request) = if locks {
                            lock_call(world, &users[2], label).await
                        } else {
                            call(label, name)
                        };
                        users[at].exchange(world, path, request).await
                    };
                    compared += 1;
                    if got != expected {
                        wrong.push(format!("{label} as {name}: {got:?}, not {expected:?}"));
                    }
                    if label == "AuthDisable" && got.0 == "0" {
                        User::anonymous().enable(world).await;
                        users = log_in(world).await;
                    }
                }
            }
        }
        assert!(compared > 2_000, "{compared} compared");
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}
