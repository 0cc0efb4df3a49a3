//! `auth enable`, `disable`, `status` and `explain`.

use bytes::Bytes;

use super::{get, role};
use crate::global::GlobalFlags;
use crate::print;
use etcd_base::go::{escape_controls, quote};
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{ALL_KEYS, Client, Deadline, Error, text};
use etcd_core::auth::{self, Access};

pub(super) static COMMAND: Command = Command {
    name: "auth",
    usage: "<enable or disable>",
    group: etcd_cli::groups::AUTHENTICATION,
    short: "Manages authentication. `etcdctl auth --help` lists the subcommands",
    long: "Manages authentication",
    children: &[&ENABLE, &DISABLE, &STATUS, &EXPLAIN, &ENABLE_ABBREVIATED],
    ..Command::NEW
};

static ENABLE: Command = Command {
    name: "enable",
    short: "Enables authentication",
    run: Some(|invocation| Box::pin(enable(invocation))),
    ..Command::NEW
};

/// Unambiguous in etcd, which has no `explain`.
static ENABLE_ABBREVIATED: Command = Command {
    name: "e",
    hidden: true,
    ..ENABLE
};

static DISABLE: Command = Command {
    name: "disable",
    short: "Disables authentication",
    run: Some(|invocation| Box::pin(disable(invocation))),
    ..Command::NEW
};

static STATUS: Command = Command {
    name: "status",
    short: "Shows whether authentication is enabled",
    run: Some(|invocation| Box::pin(status(invocation))),
    ..Command::NEW
};

static EXPLAIN: Command = Command {
    name: "explain",
    usage: "[options] <user name> <key>",
    short: "Shows whether a user may read and write keys, and which roles permit it",
    flags: &[
        get::PREFIX,
        get::FROM_KEY,
        Flag::text(
            "range-end",
            "end of the key range that starts at <key> (exclusive)",
        ),
    ],
    run: Some(|invocation| Box::pin(explain(invocation))),
    ..Command::NEW
};

fn no_arguments(invocation: &Invocation) -> Result<(), Failure> {
    let name = invocation.path.command().name;
    let rejected = format!("auth {name} command does not accept any arguments");
    invocation.takes(..=0, rejected)
}

async fn enable(mut invocation: Invocation) -> Result<(), Failure> {
    no_arguments(&invocation)?;
    let deadline = invocation.deadline();
    let (client, _) = invocation.connect().await?;
    loop {
        match client.auth_enable(pb::AuthEnableRequest {}, deadline).await {
            Ok(_) => return print::say("Authentication Enabled"),
            Err(error) if error.is(text::ROOT_ROLE_NOT_EXIST) => {
                make_root(&client, deadline).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Grants the user root the role it must have.
async fn make_root(client: &Client, deadline: Deadline) -> Result<(), Error> {
    let (user, role) = ("root".to_owned(), "root".to_owned());
    let request = pb::AuthRoleAddRequest { name: role.clone() };
    client.role_add(request, deadline).await?;
    let request = pb::AuthUserGrantRoleRequest { user, role };
    client.user_grant_role(request, deadline).await.map(drop)
}

async fn disable(mut invocation: Invocation) -> Result<(), Failure> {
    no_arguments(&invocation)?;
    let deadline = invocation.deadline();
    let (client, _) = invocation.connect().await?;
    let request = pb::AuthDisableRequest {};
    client.auth_disable(request, deadline).await?;
    print::say("Authentication Disabled")
}

async fn status(mut invocation: Invocation) -> Result<(), Failure> {
    no_arguments(&invocation)?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let request = pb::AuthStatusRequest {};
    display.show(&client.auth_status(request, deadline).await?)
}

async fn explain(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "auth explain command requires user name and key as its argument";
    invocation.takes(2..=2, needed)?;
    let mut range = vec![invocation.args[1].clone()];
    if invocation.flags.is_given("range-end") {
        range.push(invocation.flags.bytes("range-end"));
    }
    let (key, range_end) = role::range(&range, &invocation.flags)?;
    let (key, range_end) = (Bytes::from(key), Bytes::from(range_end));
    let user = invocation.text(0);
    let deadline = invocation.deadline();
    let (client, _) = invocation.connect().await?;
    let request = pb::AuthUserGetRequest { name: user.clone() };
    let names = client.user_get(request, deadline).await?.roles;
    let user = escape_controls(&user);
    if names.iter().any(|role| role == auth::ROOT) {
        return print::say(format!("{user} may do everything: it has the role root"));
    }
    let mut roles = Vec::new();
    for role in names {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let permissions = client.role_get(request, deadline).await?.perm;
        roles.push((role, permissions));
    }
    let range = range_text(&key, &range_end);
    for (access, verb) in [(Access::Read, "read"), (Access::Write, "write")] {
        let explanation = auth::explain(&roles, access, &key, &range_end);
        print::say(match &explanation.missing {
            None => format!("{user} may {verb} {range}"),
            Some(missing) => {
                let missing = quote(missing);
                format!("{user} may not {verb} {range}: no role permits {missing}")
            }
        })?;
        for (role, permission) in explanation.permissions {
            let kind = permission.perm_type().as_str_name();
            let range = range_text(&permission.key, &permission.range_end);
            let role = escape_controls(role);
            print::say(format!("    role {role}: {kind} {range}"))?;
        }
    }
    Ok(())
}

fn range_text(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        [] => quote(key),
        ALL_KEYS => format!("{} and all keys after it", quote(key)),
        end => format!("{} to {}", quote(key), quote(end)),
    }
}
