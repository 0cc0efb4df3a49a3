//! The permissions of an application: those beyond what `etcd cert issue` grants, and those that
//! the Ansible role has granted (`etcd cert issue --record` and `etcd cert prune`, ADR 64).
//!
//! An application's record is a role that no user has, with a copy of those permissions. So it is
//! replicated, backed up and restored together with them. A permission is recorded before it is
//! granted and revoked before it is forgotten, so that an interruption cannot orphan it.

use std::collections::BTreeSet;

use crate::api::{Api, ROLE_NOT_FOUND, deadline, unless};
use crate::arguments::{Issue, Prune};
use crate::host::{Host, Outcome};
use etcd_base::go::quote;
use etcd_base::pb::authpb::{Permission, permission};
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::prefix_end;
use etcd_platform::diagnostic::{shell_operands, shell_word};

/// A record's name is this and the application's name, which cannot contain a colon.
const RECORD: &str = "etcd-ansible:granted:";
const NOT_GRANTED: &str = "etcdserver: permission is not granted to the role";

pub(super) fn on_prefix(prefix: &str, kind: permission::Type) -> Permission {
    Permission {
        perm_type: kind as i32,
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()).into(),
    }
}

/// Fails if a user with these roles would have more access than `wanted` once its own role has
/// that. Nothing is revoked, because a running application may depend on it.
pub(super) async fn require_no_others(
    api: &Api<'_>,
    options: &Issue,
    roles: &[String],
    wanted: &[Permission],
) -> Outcome {
    let name = &options.name;
    let reject = |what: &str, remedy: String| {
        let other = if options.record {
            ""
        } else {
            ", or omit --prefix to keep the user's access as it is. If the application is running, \
             grant it the new prefixes before you remove anything, or its watches end"
        };
        Err(format!("{name} would keep {what}: remove that with etcdctl {remedy}{other}").into())
    };
    let revoke_role = |role: &str| format!("user revoke-role {}", shell_operands(&[name, role]));
    if roles.iter().any(|it| it == "root") {
        return reject("full access", revoke_role("root"));
    }
    // The Ansible role runs `prune` next, which deals with the rest.
    if options.record {
        return Ok(());
    }
    for role in roles.iter().filter(|it| *it != name) {
        let granted = api.permissions_of(role).await?.unwrap_or_default();
        if let Some(other) = granted.iter().find(|it| !is_within(it, wanted)) {
            return reject(&access(other), revoke_role(role));
        }
    }
    // This role may be left from a deleted user.
    let granted = api.permissions_of(name).await?.unwrap_or_default();
    let others = beyond(&granted, wanted);
    let Some(first) = others.first() else {
        return Ok(());
    };
    let what = Vec::from_iter(others.iter().map(|it| access(it))).join(", and ");
    let key = shell_word(&first.key);
    let end = &first.range_end;
    let range = match &end[..] {
        [] => format!("-- {key}"),
        _ if *end == prefix_end(&first.key) => format!("--prefix -- {key}"),
        [0] => format!("--from-key -- {key}"),
        _ => format!("-- {key} {}", shell_word(end)),
    };
    let more = if others.len() > 1 { " and so on" } else { "" };
    reject(
        &what,
        format!("role revoke-permission {name} {range}{more}"),
    )
}

/// The permissions of a role that exceed `wanted`, and that granting it does not replace.
fn beyond<'a>(granted: &'a [Permission], wanted: &[Permission]) -> Vec<&'a Permission> {
    // A grant only looks at the first permission with its key.
    let is_replaced = |at: usize, it: &Permission| {
        let has_range = |other: &Permission| other.key == it.key && other.range_end == it.range_end;
        granted[..at].iter().all(|other| other.key != it.key)
            && wanted
                .iter()
                .any(|other| has_range(other) && !granted.contains(other))
    };
    let all = granted.iter().enumerate();
    let others = all.filter(|(at, it)| !is_within(it, wanted) && !is_replaced(*at, it));
    others.map(|(_, it)| it).collect()
}

/// Whether one of the permissions on prefixes allows all that `permission` does.
fn is_within(permission: &Permission, prefixes: &[Permission]) -> bool {
    prefixes.iter().any(|prefix| {
        let end = &permission.range_end;
        let ends_within = end.is_empty() || end[..] != [0] && *end <= prefix.range_end;
        [permission.perm_type, permission::Type::Readwrite as i32].contains(&prefix.perm_type)
            && permission.key.starts_with(&prefix.key)
            && ends_within
    })
}

fn access(permission: &Permission) -> String {
    let kind = match permission.perm_type() {
        permission::Type::Read => "read",
        permission::Type::Write => "write",
        permission::Type::Readwrite => "read and write",
    };
    format!("{kind} access to {}", keys(permission))
}

/// Records the permissions that an application is about to get. An application without any gets an
/// empty record, so that `prune` can report it once it is no longer listed.
pub(super) async fn record(
    host: &Host,
    api: &Api<'_>,
    name: &str,
    permissions: &[Permission],
) -> Outcome {
    let record = format!("{RECORD}{name}");
    let recorded = api.permissions_of(&record).await?;
    if recorded.is_some_and(|recorded| permissions.iter().all(|it| recorded.contains(it))) {
        return Ok(());
    }
    host.step(format!("record the permissions of {name}"), async {
        api.add_role(&record).await?;
        for permission in permissions {
            api.grant_permission(&record, permission).await?;
        }
        Ok(())
    })
    .await
}

pub(crate) async fn prune(host: &Host, options: Prune) -> Outcome {
    host.begin()?;
    let api = Api::new(host, &host.enrolled()?);
    let roles = api.call("for a quorum", async |client| {
        client
            .role_list(pb::AuthRoleListRequest {}, deadline())
            .await
    });
    let roles = roles.await?.roles;
    let recorded = roles.iter().filter_map(|it| it.strip_prefix(RECORD));
    let listed = options.prefix.iter().map(|(name, _)| name);
    let listed = BTreeSet::from_iter(listed.chain(&options.admin).map(String::as_str));
    for name in BTreeSet::from_iter(recorded.chain(listed.iter().copied())) {
        if options.keep {
            host.report.note(format!(
                "{name} keeps its permissions, because etcd_applications is not set: set it to [] to revoke them"
            ));
            continue;
        }
        let prefixes = options.prefix.iter().filter(|(owner, _)| owner == name);
        let mut known = Vec::from_iter(
            prefixes.map(|(_, prefix)| on_prefix(prefix, permission::Type::Readwrite)),
        );
        let record = format!("{RECORD}{name}");
        for permission in api.permissions_of(&record).await?.unwrap_or_default() {
            if !known.contains(&permission) {
                revoke(host, &api, name, &permission).await?;
                // In a dry run, the application still has it.
                known.push(permission);
            }
        }
        let is_admin = options.admin.iter().any(|it| it == name);
        let others = other_permissions(&api, name, &known, is_admin).await?;
        if others.is_empty() && !listed.contains(name) {
            forget(host, &api, name).await?;
        }
        others.into_iter().for_each(|note| host.report.note(note));
    }
    Ok(())
}

/// Revokes a recorded permission, unless somebody has changed it since.
async fn revoke(host: &Host, api: &Api<'_>, name: &str, permission: &Permission) -> Outcome {
    let granted = api.permissions_of(name).await?.unwrap_or_default();
    let (record, keys) = (format!("{RECORD}{name}"), keys(permission));
    let (what, roles) = if granted.contains(permission) {
        (format!("revoke {keys} from {name}"), vec![name, &record])
    } else {
        (format!("forget that {name} had {keys}"), vec![&*record])
    };
    host.step(what, async {
        for role in roles {
            api.call("for a quorum", async |client| {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role: role.to_owned(),
                    key: permission.key.clone(),
                    range_end: permission.range_end.clone(),
                };
                let revoked = client.role_revoke_permission(request, deadline()).await;
                unless(NOT_GRANTED, revoked)
            })
            .await?;
        }
        Ok(())
    })
    .await
}

async fn forget(host: &Host, api: &Api<'_>, name: &str) -> Outcome {
    let delete = api.call("for a quorum", async |client| {
        let role = format!("{RECORD}{name}");
        let deleted = client.role_delete(pb::AuthRoleDeleteRequest { role }, deadline());
        unless(ROLE_NOT_FOUND, deleted.await).map(drop)
    });
    host.step(format!("forget the application {name}"), delete)
        .await?;
    let word = shell_operands(&[name]);
    host.report.note(format!(
        "{name} is not in the inventory. Its user and certificates remain until you run etcd cert revoke {word} and etcdctl user delete {word}"
    ));
    Ok(())
}

/// Describes what a user may access beyond the `known` permissions of its own role.
async fn other_permissions(
    api: &Api<'_>,
    name: &str,
    known: &[Permission],
    is_admin: bool,
) -> Outcome<Vec<String>> {
    let mut others = Vec::new();
    let mut add = |what: &str, remedy: String| {
        others.push(format!(
            "{name} keeps {what}, which the inventory does not list: {remedy}"
        ));
    };
    for role in api.roles_of(name).await?.unwrap_or_default() {
        if role == "root" {
            if !is_admin {
                let remedy = format!("remove it with etcdctl user revoke-role {name} root");
                add("full access", remedy);
            }
            continue;
        }
        let permissions = api.permissions_of(&role).await?.unwrap_or_default();
        let unknown = permissions
            .iter()
            .filter(|it| role != name || !known.contains(it));
        let unknown = Vec::from_iter(unknown.map(keys)).join(", ");
        if !unknown.is_empty() {
            let remedy = if role == name {
                format!(
                    "remove a prefix with etcdctl role revoke-permission {name} --prefix -- PREFIX"
                )
            } else {
                format!("it comes from the role {}", quote(role.as_bytes()))
            };
            add(&format!("access to {unknown}"), remedy);
        }
    }
    Ok(others)
}

fn keys(permission: &Permission) -> String {
    let (key, end) = (quote(&permission.key), &permission.range_end);
    if end.is_empty() {
        format!("the key {key}")
    } else if *end == prefix_end(&permission.key) {
        format!("the prefix {key}")
    } else {
        format!("the keys from {key} to {}", quote(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use permission::Type::{Read, Readwrite, Write};

    #[test]
    fn only_access_that_would_remain_is_beyond_the_wanted() {
        let range = |key: &'static str, end: &'static str| Permission {
            perm_type: Read as i32,
            key: key.into(),
            range_end: end.into(),
        };
        for (granted, count) in [
            (vec![on_prefix("/a/", Read), on_prefix("/a/b", Read)], 0),
            (vec![range("/a/k", ""), range("/a/k", "/a/l")], 0),
            (vec![on_prefix("/a/", Readwrite)], 0),
            (vec![range("/a/", ""), on_prefix("/a/", Readwrite)], 1),
            (vec![on_prefix("/a/", Readwrite), on_prefix("/a/", Read)], 1),
            (vec![on_prefix("/a/b", Write), on_prefix("/a", Read)], 2),
            (
                vec![range("/a/k", "\0"), range("/a/k", "/b"), range("/b", "")],
                3,
            ),
        ] {
            let others = beyond(&granted, &[on_prefix("/a/", Read)]);
            assert_eq!(others.len(), count, "{granted:?}");
        }
    }
}
