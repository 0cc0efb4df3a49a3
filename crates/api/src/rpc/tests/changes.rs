//! Changes of users, roles and permissions: what they do to the revision and to tokens. The last
//! sections recorded from etcd (`tests/golden/permissions.txt`) are made again and compared line by
//! line.

use std::path::Path;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};

use super::users::{User, root_and};
use super::{TestMember, run};
use etcd_base::pb::authpb::permission::Type::Read;

const RECORDING: &str = include_str!("../../../../../tests/golden/permissions.txt");

/// The recorded lines below the title that starts with this.
fn section(title: &str) -> Vec<&'static str> {
    let mut sections = RECORDING.split("\n## ");
    let section = sections.find(|section| section.starts_with(title)).unwrap();
    let lines = section.lines().skip(1);
    lines.filter(|line| !line.is_empty()).collect()
}

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let rpc = proto.join("etcdserverpb/rpc.proto");
    DescriptorPool::from_file_descriptor_set(protox::compile([rpc], [proto]).unwrap()).unwrap()
});

/// Makes a call in the recording's form. Returns the status code and message in its form, too.
async fn call(world: &TestMember, user: &User, route: &str, request: &Value) -> String {
    let method = match route {
        "authenticate" => "Authenticate",
        "enable" => "AuthEnable",
        "disable" => "AuthDisable",
        "status" => "AuthStatus",
        "user/add" => "UserAdd",
        "user/delete" => "UserDelete",
        "user/changepw" => "UserChangePassword",
        "user/grant" => "UserGrantRole",
        "user/revoke" => "UserRevokeRole",
        "role/add" => "RoleAdd",
        "role/get" => "RoleGet",
        "role/delete" => "RoleDelete",
        "role/grant" => "RoleGrantPermission",
        "role/revoke" => "RoleRevokePermission",
        other => panic!("{other}"),
    };
    let service = POOL.get_service_by_name("etcdserverpb.Auth").unwrap();
    let descriptor = service.methods().find(|m| m.name() == method).unwrap();
    let message = DynamicMessage::deserialize(descriptor.input(), request).unwrap();
    text(user.call(world, &format!("Auth/{method}"), &message).await)
}

fn text((code, message): (String, String)) -> String {
    match &code[..] {
        "0" => "ok".to_owned(),
        _ => format!("{code} {message}"),
    }
}

async fn must(world: &TestMember, user: &User, route: &str, request: Value) {
    assert_eq!(
        call(world, user, route, &request).await,
        "ok",
        "{route} {request}"
    );
}

fn revision(world: &TestMember) -> u64 {
    world.router.services.node.view().auth.revision()
}

#[test]
fn revision_increments_match_upstream() {
    run(async |world| {
        let (root, _) = root_and(world, "s", &[]).await;
        for line in section("Auth revision") {
            let (change, outcome) = line.split_once("  +").unwrap();
            let (route, request) = change.trim_end().split_once(' ').unwrap();
            let (steps, expected) = outcome.split_once("  ").unwrap();
            let before = revision(world);
            let request = serde_json::from_str(request).unwrap();
            let got = call(world, &root, route, &request).await;
            assert_eq!(got, expected.split("  # ").next().unwrap(), "{line}");
            assert_eq!(
                revision(world) - before,
                steps.parse::<u64>().unwrap(),
                "{line}"
            );
        }
    });
}

#[test]
fn permissions_of_a_role_are_listed_as_in_etcd() {
    run(async |world| {
        let (root, _) = root_and(world, "s", &[]).await;
        let mut lines = section("Role entries");
        // Each with the steps that it adds to the revision.
        for change in lines.pop().unwrap().split("; ") {
            let (route, steps) = change.split_once(" +").unwrap();
            let before = revision(world);
            must(world, &root, route.trim_end_matches(" again"), json!({})).await;
            assert_eq!(
                revision(world) - before,
                steps.parse::<u64>().unwrap(),
                "{change}"
            );
        }
        let root = User::log_in(world, "root").await;
        for line in lines {
            let (change, expected) = line.split_once("->").unwrap();
            let words: Vec<_> = change.split_whitespace().collect();
            let (key, range_end) = super::permissions::keys(words[words.len() - 1]);
            let [key, range_end] = [key, range_end].map(|key| STANDARD.encode(key));
            let (route, request) = match words[..] {
                ["grant", kind, _] => {
                    let perm = json!({"permType": kind, "key": key, "range_end": range_end});
                    ("role/grant", json!({"name": "s", "perm": perm}))
                }
                _ => (
                    "role/revoke",
                    json!({"role": "s", "key": key, "range_end": range_end}),
                ),
            };
            must(world, &root, route, request).await;
            let role = world.router.services.node.view().auth.role("s").unwrap();
            let shown = role.iter().map(|permission| {
                let [key, end] = [&permission.key, &permission.range_end]
                    .map(|key| std::str::from_utf8(key).unwrap());
                let dots = if end.is_empty() { "" } else { ".." };
                format!("{key}{dots}{end}={}", permission.perm_type().as_str_name())
            });
            assert_eq!(
                shown.collect::<Vec<_>>().join(" "),
                expected.trim(),
                "{line}"
            );
        }
    });
}

#[test]
fn token_invalidation_matches_upstream() {
    run(async |world| {
        let (root, _) = root_and(world, "r", &[(Read, "k", "m")]).await;
        let nobody = User::anonymous();
        let mut seen = Vec::new();
        let mut tell = |what: &str, result: String| seen.push(format!("{what:60} {result}"));
        let read = async |user: &User| text(user.reads(world, "k1").await);
        let permission = json!({"role": "r", "key": "aw==", "range_end": "bQ=="});

        root.add_user(world, "s", &[]).await;
        let user = User::log_in(world, "s").await;
        tell("user s without roles", read(&user).await);
        root.grant(world, "s", "r").await;
        tell("role r granted: old token", read(&user).await);
        let revoke = json!({"name": "s", "role": "r"});
        must(world, &root, "user/revoke", revoke.clone()).await;
        tell("role revoked: old token", read(&user).await);
        root.grant(world, "s", "r").await;
        must(world, &root, "role/revoke", permission).await;
        tell(
            "permission revoked from the role: old token",
            read(&user).await,
        );

        let permission = json!({"key": "aw==", "range_end": "bQ=="});
        let grant = json!({"name": "r", "perm": permission});
        must(world, &root, "role/grant", grant).await;
        let password = json!({"name": "s", "password": "q"});
        must(world, &root, "user/changepw", password).await;
        tell("password changed: old token", read(&user).await);
        let first = User::log_in_with(world, "s", "q").await;
        let second = User::log_in_with(world, "s", "q").await;
        tell("second login: first token", read(&first).await);

        must(world, &root, "user/revoke", revoke).await;
        must(world, &root, "user/delete", json!({"name": "s"})).await;
        tell("user deleted: old token", read(&second).await);

        must(world, &root, "disable", json!({})).await;
        tell("auth disabled: old token", read(&second).await);
        nobody.enable(world).await;
        tell("auth enabled again: old root token", read(&root).await);
        let root = User::log_in(world, "root").await;
        must(world, &root, "disable", json!({})).await;
        must(world, &nobody, "user/delete", json!({"name": "root"})).await;
        let enabled = call(world, &nobody, "enable", &json!({})).await;
        tell("auth off: user root can be deleted; then enable", enabled);
        // etcd's watches outlive their permissions. The module `revocation` tests ours.
        let mut recorded = section("Tokens");
        recorded.retain(|line| !line.ends_with("watch gets events"));
        assert_eq!(seen, recorded);
    });
}
