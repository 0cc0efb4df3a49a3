//! Users, roles and ranges without a server. `crates/api/src/rpc/tests/permissions.rs` tests the
//! permissions of all RPCs.

use bytes::Bytes;
use prost::Message;

use super::*;
use etcd_base::pb::authpb::permission::Type;
use etcd_base::pb::etcdserverpb::*;
use etcd_storage::store::BucketWrite;

pub(crate) fn permission(text: &str) -> authpb::Permission {
    let (kind, range) = text.split_once(' ').unwrap();
    let (key, range_end) = range.split_once("..").unwrap_or((range, ""));
    let perm_type = Type::from_str_name(&kind.to_uppercase()).unwrap();
    authpb::Permission {
        perm_type: perm_type as i32,
        key: Bytes::from(key.to_owned()),
        range_end: Bytes::from(range_end.replace('~', "\0")),
    }
}

fn grant(auth: &mut Auth, role: &str, permissions: &[&str]) {
    for text in permissions {
        let request = AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(permission(text)),
        };
        auth.grant_permission(&request).unwrap();
    }
}

/// A store with `root` and the user `u`, who has one role per list.
fn store(roles: &[&[&str]]) -> Auth {
    let mut auth = Auth::default();
    for name in ["root", "u"] {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            ..AuthUserAddRequest::default()
        };
        auth.add_user(&user).unwrap();
    }
    let grant_role = |auth: &mut Auth, user: &str, role: &str| {
        let request = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.grant_role(&request).unwrap();
    };
    grant_role(&mut auth, ROOT, ROOT);
    for (number, permissions) in roles.iter().enumerate() {
        let name = format!("role {number}");
        let role = AuthRoleAddRequest { name: name.clone() };
        auth.add_role(&role).unwrap();
        grant(&mut auth, &name, permissions);
        grant_role(&mut auth, "u", &name);
    }
    auth.enable().unwrap();
    auth
}

pub(crate) fn user() -> Caller {
    Caller::User {
        name: "u".to_owned(),
        revision: None,
    }
}

fn reads(auth: &Auth, range: &str) -> bool {
    may(auth, Access::Read, range)
}

fn may(auth: &Auth, access: Access, range: &str) -> bool {
    let (key, end) = range.split_once("..").unwrap_or((range, ""));
    let checked = auth.check(
        &user(),
        access,
        key.as_bytes(),
        end.replace('~', "\0").as_bytes(),
    );
    checked.is_ok()
}

#[test]
fn permissions_of_several_roles_add_up() {
    let auth = store(&[
        &["read b..d", "read x..~"],
        &["read d..f", "write a..z", "read k"],
    ]);
    for range in ["b", "c..e", "b..f", "k", "k..k\0", "x..~", "zz", "y..z"] {
        assert!(reads(&auth, range), "{range:?}");
    }
    for range in ["a", "a..c", "b..g", "f", "k..l", "k\0", "w..~", "b..~"] {
        assert!(!reads(&auth, range), "{range:?}");
    }
}

/// etcd's verdict on empty ranges depends on its tree; these were recorded.
#[test]
fn inverted_ranges_are_checked_as_in_upstream() {
    let gap = store(&[&["readwrite k..k5"], &["readwrite k6..m"]]);
    for (range, may) in [
        ("k3..k3", true),
        ("k3..a", true),
        ("l..k", false),
        ("m..k", false),
    ] {
        assert_eq!(reads(&gap, range), may, "{range}");
    }
    // The second interval becomes the root of the tree.
    let three = store(&[&["read a..b", "read c..d", "read e..f"]]);
    assert!(reads(&three, "e5..d"));
    assert!(!reads(&three, "e5..c"), "the root does not lead there");
}

#[test]
fn a_grant_replaces_only_the_first_permission_with_its_key() {
    let mut auth = store(&[&[]]);
    let list = |auth: &Auth| {
        let permissions = auth.role("role 0").unwrap();
        let text = permissions.iter().map(|one| {
            let kind = Type::try_from(one.perm_type).unwrap().as_str_name();
            let (key, end) = (one.key.escape_ascii(), one.range_end.escape_ascii());
            format!("{key}..{end}={kind}")
        });
        text.collect::<Vec<_>>().join(" ")
    };
    for (granted, after) in [
        ("read k..l", "k..l=READ"),
        ("read k", "k..l=READ k..=READ"),
        ("readwrite k", "k..l=READ k..=READ k..=READWRITE"),
        ("write k..l", "k..l=WRITE k..=READ k..=READWRITE"),
        ("read a", "a..=READ k..l=WRITE k..=READ k..=READWRITE"),
    ] {
        grant(&mut auth, "role 0", &[granted]);
        assert_eq!(list(&auth), after, "{granted}");
    }
    let revoke = AuthRoleRevokePermissionRequest {
        role: "role 0".to_owned(),
        key: "k".into(),
        range_end: Bytes::new(),
    };
    auth.revoke_permission(&revoke).unwrap();
    assert_eq!(list(&auth), "a..=READ k..l=WRITE");
}

fn value(rows: &[BucketWrite], bucket: Bucket) -> &[u8] {
    let row = rows.iter().find(|row| row.bucket == bucket).unwrap();
    row.value.as_deref().unwrap()
}

#[test]
fn rows_match_upstream_byte_for_byte() {
    let mut auth = Auth::default();
    let with_password = AuthUserAddRequest {
        name: "u".to_owned(),
        hashed_password: "JDJh".to_owned(),
        ..AuthUserAddRequest::default()
    };
    let rows = auth.add_user(&with_password).unwrap();
    assert_eq!(
        value(&rows, Bucket::AuthUsers),
        b"\x0a\x01u\x12\x03$2a\x22\x00"
    );
    assert_eq!(value(&rows, Bucket::Auth), [0, 0, 0, 0, 0, 0, 0, 2]);
    let without = AuthUserAddRequest {
        name: "n".to_owned(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    let rows = auth.add_user(&without).unwrap();
    assert_eq!(
        value(&rows, Bucket::AuthUsers),
        b"\x0a\x01n\x22\x02\x08\x01"
    );
}

#[test]
fn auth_state_round_trips_through_its_rows() {
    let before = store(&[&["read b..d"], &["write b"]]);
    let mut restored = Auth::default();
    for (name, user) in &before.users {
        let row = user.record.encode_to_vec().into();
        restored
            .restore(Bucket::AuthUsers, name.as_bytes(), &row)
            .unwrap();
    }
    for (name, role) in &before.roles {
        let row = role.encode_to_vec().into();
        restored
            .restore(Bucket::AuthRoles, name.as_bytes(), &row)
            .unwrap();
    }
    let revision = Bytes::copy_from_slice(&before.revision().to_be_bytes());
    restored.restore(Bucket::Auth, REVISION, &revision).unwrap();
    restored
        .restore(Bucket::Auth, ENABLED, &Bytes::from_static(&[1]))
        .unwrap();
    let mut restored = restored.restored();
    assert_eq!(restored.revision(), before.revision());
    assert!(restored.is_enabled() && reads(&restored, "c") && !reads(&restored, "a"));
    let nonsense = Bytes::from_static(b"\xff");
    assert_eq!(restored.restore(Bucket::AuthUsers, b"u", &nonsense), None);
}

#[test]
fn a_caller_with_an_old_auth_revision_is_rejected() {
    let auth = store(&[&["read b..d"]]);
    let check = |revision| {
        let caller = Caller::User {
            name: "u".to_owned(),
            revision: Some(revision),
        };
        let key = auth.check(&caller, Access::Read, b"b", b"");
        (
            key,
            auth.check_revision(&caller),
            auth.check_right(&caller, Right::User),
        )
    };
    let now = auth.revision();
    let old = Err(AuthError::OldRevision);
    assert_eq!(check(now), (Ok(()), Ok(()), Ok(())));
    assert_eq!(check(now - 1), (old, old, Ok(())));
    // A token from a member that is ahead is accepted for writes but not for reads.
    assert_eq!(check(now + 1), (Ok(()), old, Ok(())));
    assert_eq!(check(0), (Err(AuthError::UserEmpty), Ok(()), Ok(())));
}

#[test]
fn a_denial_names_the_first_key_that_no_role_permits() {
    let roles = [
        (
            "a".to_owned(),
            vec![permission("read b..d"), permission("write d..f")],
        ),
        (
            "b".to_owned(),
            vec![permission("readwrite d..e"), permission("read x..~")],
        ),
    ];
    let explain = |access, range: &str| {
        let (key, end) = range.split_once("..").unwrap_or((range, ""));
        let (key, end) = (Bytes::from(key.to_owned()), end.replace('~', "\0").into());
        let explanation = explain(&roles, access, &key, &end);
        let roles: String = explanation
            .permissions
            .iter()
            .map(|(role, _)| *role)
            .collect();
        let missing = explanation
            .missing
            .map(|key| key.escape_ascii().to_string());
        (roles, missing.unwrap_or_default())
    };
    for (access, range, roles, missing) in [
        (Access::Read, "b..e", "ab", ""),
        (Access::Read, "b..f", "ab", "e"),
        (Access::Read, "a", "", "a"),
        (Access::Read, "c", "a", ""),
        (Access::Read, "y..~", "b", ""),
        (Access::Write, "b..f", "ab", "b"),
        (Access::Write, "d..f", "ab", ""),
    ] {
        let expected = (roles.to_owned(), missing.to_owned());
        assert_eq!(explain(access, range), expected, "{access:?} {range}");
    }
}

/// 10,000 verdicts recorded from etcd: a line with the permissions of each of a user's roles, then
/// a line with ranges that the user may (`+`) or may not (`-`) read or write. Many of the ranges
/// are empty.
#[test]
fn random_permissions_match_upstream() {
    let recording = include_str!("../../../../tests/golden/random_permissions.txt");
    assert_eq!(compare_verdicts(recording, store), 10_000);
}

/// Recorded from etcd's interval tree, with permissions that it no longer accepts: empty keys and
/// empty ranges.
#[test]
fn invalid_permissions_match_upstream() {
    let recording = include_str!("../../../../tests/golden/invalid_permissions.txt");
    assert_eq!(compare_verdicts(recording, loaded), 3_000);
}

/// Like [`store`], with roles from a database.
pub(crate) fn loaded(roles: &[&[&str]]) -> Auth {
    let mut auth = store(&vec![&[][..]; roles.len()]);
    for (number, permissions) in roles.iter().enumerate() {
        let role = authpb::Role {
            name: format!("role {number}").into(),
            key_permission: permissions.iter().copied().map(permission).collect(),
        };
        auth.restore(Bucket::AuthRoles, &role.name, &role.encode_to_vec().into())
            .unwrap();
    }
    auth.restored()
}

/// Returns their number.
fn compare_verdicts(recording: &str, store: fn(&[&[&str]]) -> Auth) -> usize {
    let lines: Vec<&str> = recording.lines().collect();
    let (mut wrong, mut compared) = (Vec::new(), 0);
    for [roles, verdicts] in lines.as_chunks().0 {
        let permissions = roles.split(" | ").map(|role| role.split(", ").collect());
        let permissions: Vec<Vec<&str>> = permissions.collect();
        let auth = store(&permissions.iter().map(Vec::as_slice).collect::<Vec<_>>());
        for verdict in verdicts.split(' ') {
            let (access, range) = (&verdict[..2], &verdict[2..]);
            let kind = if access.starts_with('r') {
                Access::Read
            } else {
                Access::Write
            };
            compared += 1;
            if may(&auth, kind, range) != access.ends_with('+') {
                wrong.push(format!("{verdict} with {roles}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    compared
}

/// Recorded from Go 1.26's `sort.Sort`: keys, then their positions in the order of the result. The
/// last lines reach heapsort.
#[test]
fn equal_keys_are_ordered_as_by_go() {
    for line in include_str!("../../../../tests/golden/sort_order.txt").lines() {
        let (keys, expected) = line.split_once(" | ").unwrap();
        let [keys, expected] = [keys, expected]
            .map(|text| Vec::from_iter(text.split(' ').map(|it| it.parse::<usize>().unwrap())));
        let mut positions = Vec::from_iter(0..keys.len());
        order::sort_last(&mut positions, |at| keys[at]);
        assert_eq!(positions, expected, "{keys:?}");
    }
}

#[test]
fn a_permission_does_not_keep_its_entry_in_memory() {
    let (mut auth, entry) = (store(&[&[]]), Bytes::from(b"ab".repeat(500)));
    let request = AuthRoleGrantPermissionRequest {
        name: "role 0".to_owned(),
        perm: Some(authpb::Permission {
            key: entry.slice(..1),
            range_end: entry.slice(1..2),
            ..Default::default()
        }),
    };
    auth.grant_permission(&request).unwrap();
    drop(request);
    assert!(entry.is_unique());
}
