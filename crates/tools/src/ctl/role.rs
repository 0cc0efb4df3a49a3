//! `role add`, `delete`, `get`, `list`, `grant-permission` and `revoke-permission`. None has a
//! timeout.

use super::get;
use crate::global::GlobalFlags;
use crate::print::{self, RoleGet};
use etcd_base::pb::authpb::Permission;
use etcd_base::pb::authpb::permission::Type;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_cli::{Arg, Command, Flags, Invocation};
use etcd_client::ALL_KEYS;

pub(super) static COMMAND: Command = Command {
    name: "role",
    usage: "<subcommand>",
    group: etcd_cli::groups::AUTHENTICATION,
    short: "Manages roles. `etcdctl role --help` lists the subcommands",
    long: "Manages roles",
    children: &[&ADD, &DELETE, &GET, &LIST, &GRANT, &REVOKE],
    ..Command::NEW
};

static ADD: Command = Command {
    name: "add",
    usage: "<role name>",
    short: "Adds a role",
    run: Some(|invocation| Box::pin(add(invocation))),
    ..Command::NEW
};

static DELETE: Command = Command {
    name: "delete",
    usage: "<role name>",
    short: "Deletes a role",
    run: Some(|invocation| Box::pin(delete(invocation))),
    ..Command::NEW
};

static GET: Command = Command {
    name: "get",
    usage: "<role name>",
    short: "Shows the permissions of a role",
    run: Some(|invocation| Box::pin(get(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists all roles",
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static GRANT: Command = Command {
    name: "grant-permission",
    usage: "[options] <role name> <permission type> <key> [endkey]",
    short: "Grants a role permission to read or write keys",
    flags: &[get::PREFIX, get::FROM_KEY],
    run: Some(|invocation| Box::pin(grant_permission(invocation))),
    ..Command::NEW
};

static REVOKE: Command = Command {
    name: "revoke-permission",
    usage: "<role name> <key> [endkey]",
    short: "Revokes a permission from a role",
    flags: &[get::PREFIX, get::FROM_KEY],
    run: Some(|invocation| Box::pin(revoke_permission(invocation))),
    ..Command::NEW
};

async fn add(mut invocation: Invocation) -> Result<(), Failure> {
    let name = one_name(&invocation, "role")?;
    let (client, display) = invocation.connect().await?;
    let sentence = format!("Role {name} created");
    let request = pb::AuthRoleAddRequest { name };
    let response = client.role_add(request, None).await?;
    display.done(sentence, response.header)
}

async fn delete(mut invocation: Invocation) -> Result<(), Failure> {
    let role = one_name(&invocation, "role")?;
    let (client, display) = invocation.connect().await?;
    let sentence = format!("Role {role} deleted");
    let request = pb::AuthRoleDeleteRequest { role };
    let response = client.role_delete(request, None).await?;
    display.done(sentence, response.header)
}

async fn get(mut invocation: Invocation) -> Result<(), Failure> {
    let name = one_name(&invocation, "role")?;
    let (client, display) = invocation.connect().await?;
    let request = pb::AuthRoleGetRequest { role: name.clone() };
    let response = client.role_get(request, None).await?;
    display.show(&RoleGet { name, response })
}

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "role list command requires no arguments")?;
    let (client, display) = invocation.connect().await?;
    display.show(&client.role_list(pb::AuthRoleListRequest {}, None).await?)
}

async fn grant_permission(mut invocation: Invocation) -> Result<(), Failure> {
    let needed =
        "role grant command requires role name, permission type, and key [endkey] as its argument";
    invocation.takes(3.., needed)?;
    let kind = invocation.text(1);
    let perm_type = Type::from_str_name(&kind.to_uppercase())
        .ok_or_else(|| Failure::args(format!("invalid permission type: {kind}")))?;
    let (key, range_end) = range(&invocation.args[2..], &invocation.flags)?;
    let name = invocation.text(0);
    let (client, display) = invocation.connect().await?;
    let sentence = format!("Role {name} updated");
    let permission = Permission {
        perm_type: perm_type as i32,
        key: key.into(),
        range_end: range_end.into(),
    };
    let perm = Some(permission);
    let request = pb::AuthRoleGrantPermissionRequest { name, perm };
    let response = client.role_grant_permission(request, None).await?;
    display.done(sentence, response.header)
}

async fn revoke_permission(mut invocation: Invocation) -> Result<(), Failure> {
    let needed =
        "role revoke-permission command requires role name and key [endkey] as its argument";
    invocation.takes(2.., needed)?;
    let (key, range_end) = range(&invocation.args[1..], &invocation.flags)?;
    let (client, display) = invocation.connect().await?;
    let role = invocation.text(0);
    let kind = if range_end.is_empty() { "key" } else { "range" };
    let mut sentence = format!("Permission of {kind} ").into_bytes();
    sentence.extend(print::range(&invocation.args[1], &range_end));
    sentence.extend(format!(" is revoked from role {role}").into_bytes());
    let request = pb::AuthRoleRevokePermissionRequest {
        role,
        key: key.into(),
        range_end: range_end.into(),
    };
    let response = client.role_revoke_permission(request, None).await?;
    display.done(sentence, response.header)
}

/// The name of a user or role, as the only argument.
pub(super) fn one_name(invocation: &Invocation, kind: &str) -> Result<String, Failure> {
    let command = invocation.path.command().name;
    let needed = format!("{kind} {command} command requires {kind} name as its argument");
    invocation.takes(1..=1, needed)?;
    Ok(invocation.text(0))
}

/// The range given by `<key> [endkey]` and the flags. An empty key stands for the lowest possible
/// key; its end, if given, is ignored.
pub(super) fn range(args: &[Arg], flags: &Flags) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let (prefix, from_key) = (flags.bool("prefix"), flags.bool("from-key"));
    let (key, end) = (args[0].as_slice(), args.get(1));
    if prefix && from_key && (key.is_empty() || end.is_none()) {
        return Err(Failure::args(
            "--from-key and --prefix flags are mutually exclusive",
        ));
    }
    if key.is_empty() {
        let end = if prefix || from_key { ALL_KEYS } else { b"" };
        return Ok((b"\0".to_vec(), end.to_vec()));
    }
    if end.is_some() && (prefix || from_key) {
        let flag = if prefix { "--prefix" } else { "--from-key" };
        let message = format!("unexpected endkey argument with {flag} flag");
        return Err(Failure::args(message));
    }
    Ok(get::range(key, end, prefix, from_key))
}
