//! The permissions that the Ansible role has granted: `etcd cert issue --record` and
//! `etcd cert prune` (ADR 64).
//!
//! An application's record is a role that no user has, with a copy of those permissions. So it is
//! replicated, backed up and restored together with them. A permission is recorded before it is
//! granted and revoked before it is forgotten, so that an interruption cannot orphan it.

use std::collections::BTreeSet;

use crate::api::{Api, ROLE_NOT_FOUND, deadline, unless};
use crate::arguments::Prune;
use crate::host::{Host, Outcome};
use etcd_base::go::quote;
use etcd_base::pb::authpb::{Permission, permission};
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::prefix_end;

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
    host.report.note(format!(
        "{name} is not in the inventory. Its user and certificates remain until you run etcd cert revoke {name} and etcdctl user delete {name}"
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
