//! `user add`, `delete`, `get`, `list`, `passwd`, `grant-role` and `revoke-role`. None has a
//! timeout.

use super::role::one_name;
use crate::global::GlobalFlags;
use crate::print::{RoleGet, UserGet, say};
use crate::prompt;
use etcd_base::pb::authpb::UserAddOptions;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "user",
    usage: "<subcommand>",
    group: etcd_cli::groups::AUTHENTICATION,
    short: "Manages users. `etcdctl user --help` lists the subcommands",
    long: "Manages users",
    children: &[
        &ADD,
        &DELETE,
        &GET,
        &LIST,
        &PASSWD,
        &GRANT_ROLE,
        &REVOKE_ROLE,
    ],
    ..Command::NEW
};

/// Shared by two commands.
const INTERACTIVE: Flag = Flag::bool(
    "interactive",
    "prompt for the password (false: read it from stdin)",
)
.or("true");

static ADD: Command = Command {
    name: "add",
    usage: "<user name or user:password> [options]",
    short: "Adds a user",
    flags: &[
        INTERACTIVE,
        Flag::text("new-user-password", "password of the new user"),
        Flag::bool(
            "no-password",
            "create the user without a password; it authenticates with a client certificate (mTLS)",
        ),
    ],
    run: Some(|invocation| Box::pin(add(invocation))),
    ..Command::NEW
};

static DELETE: Command = Command {
    name: "delete",
    usage: "<user name>",
    short: "Deletes a user",
    run: Some(|invocation| Box::pin(delete(invocation))),
    ..Command::NEW
};

static GET: Command = Command {
    name: "get",
    usage: "<user name> [options]",
    short: "Shows a user's roles",
    flags: &[Flag::bool(
        "detail",
        "also show the permissions of the roles",
    )],
    run: Some(|invocation| Box::pin(get(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists all users",
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static PASSWD: Command = Command {
    name: "passwd",
    usage: "<user name> [options]",
    short: "Changes a user's password",
    flags: &[INTERACTIVE],
    run: Some(|invocation| Box::pin(passwd(invocation))),
    ..Command::NEW
};

static GRANT_ROLE: Command = Command {
    name: "grant-role",
    usage: "<user name> <role name>",
    short: "Grants a role to a user",
    run: Some(|invocation| Box::pin(grant_role(invocation))),
    ..Command::NEW
};

static REVOKE_ROLE: Command = Command {
    name: "revoke-role",
    usage: "<user name> <role name>",
    short: "Revokes a role from a user",
    run: Some(|invocation| Box::pin(revoke_role(invocation))),
    ..Command::NEW
};

async fn add(mut invocation: Invocation) -> Result<(), Failure> {
    let given = one_name(&invocation, "user")?;
    let no_password = invocation.flags.bool("no-password");
    let password = invocation.flags.bytes("new-user-password");
    let (name, password) = match given.split_once(':') {
        _ if no_password => (given, String::new()),
        _ if !password.is_empty() => (given, password_text(&password)?),
        Some(("", _)) => return Err(Failure::args("empty user name is not allowed")),
        Some((name, _)) => {
            let password = invocation.args[0].splitn(2, |byte| *byte == b':').nth(1);
            (
                name.to_owned(),
                password_text(password.unwrap_or_default())?,
            )
        }
        None => {
            let password = new_password(&invocation, &given)?;
            (given, password)
        }
    };
    let (client, display) = invocation.connect().await?;
    let sentence = format!("User {name} created");
    let request = pb::AuthUserAddRequest {
        name,
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let response = client.user_add(request, None).await?;
    display.done(sentence, response.header)
}

async fn delete(mut invocation: Invocation) -> Result<(), Failure> {
    let name = one_name(&invocation, "user")?;
    let (client, display) = invocation.connect().await?;
    let sentence = format!("User {name} deleted");
    let request = pb::AuthUserDeleteRequest { name };
    let response = client.user_delete(request, None).await?;
    display.done(sentence, response.header)
}

async fn get(mut invocation: Invocation) -> Result<(), Failure> {
    let name = one_name(&invocation, "user")?;
    let (client, display) = invocation.connect().await?;
    let request = pb::AuthUserGetRequest { name: name.clone() };
    let response = client.user_get(request, None).await?;
    if !invocation.flags.bool("detail") {
        return display.show(&UserGet { name, response });
    }
    say(format_args!("User: {name}"))?;
    for name in response.roles {
        say("")?;
        let request = pb::AuthRoleGetRequest { role: name.clone() };
        let response = client.role_get(request, None).await?;
        display.show(&RoleGet { name, response })?;
    }
    Ok(())
}

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "user list command requires no arguments")?;
    let (client, display) = invocation.connect().await?;
    display.show(&client.user_list(pb::AuthUserListRequest {}, None).await?)
}

async fn passwd(mut invocation: Invocation) -> Result<(), Failure> {
    let name = one_name(&invocation, "user")?;
    let password = new_password(&invocation, &name)?;
    let (client, display) = invocation.connect().await?;
    let request = pb::AuthUserChangePasswordRequest {
        name,
        password,
        hashed_password: String::new(),
    };
    let response = client.user_change_password(request, None).await?;
    display.done("Password updated", response.header)
}

async fn grant_role(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "user grant command requires user name and role name as its argument";
    invocation.takes(2..=2, needed)?;
    let (user, role) = (invocation.text(0), invocation.text(1));
    let (client, display) = invocation.connect().await?;
    let sentence = format!("Role {role} is granted to user {user}");
    let request = pb::AuthUserGrantRoleRequest { user, role };
    let response = client.user_grant_role(request, None).await?;
    display.done(sentence, response.header)
}

async fn revoke_role(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "user revoke-role requires user name and role name as its argument";
    invocation.takes(2..=2, needed)?;
    let (name, role) = (invocation.text(0), invocation.text(1));
    let (client, display) = invocation.connect().await?;
    let sentence = format!("Role {role} is revoked from user {name}");
    let request = pb::AuthUserRevokeRoleRequest { name, role };
    let response = client.user_revoke_role(request, None).await?;
    display.done(sentence, response.header)
}

/// Prompts for a password twice, or reads the first word of standard input.
fn new_password(invocation: &Invocation, user: &str) -> Result<String, Failure> {
    if !invocation.flags.bool("interactive") {
        let line = password_text(&prompt::read_line()?)?;
        let mut words = line.split_whitespace();
        return Ok(words.next().unwrap_or_default().to_owned());
    }
    let first = prompt::password(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::args("empty password"));
    }
    let again = format!("Type password of {user} again for confirmation: ");
    if prompt::password(&again)? != first {
        return Err(Failure::args("given passwords are different"));
    }
    password_text(&first)
}

/// Replacing invalid bytes would make different passwords equal. Elsewhere, such bytes in names and
/// passwords become U+FFFD, where etcd fails.
fn password_text(password: &[u8]) -> Result<String, Failure> {
    String::from_utf8(password.to_vec())
        .map_err(|_| Failure::error("the password contains invalid UTF-8: convert it to UTF-8"))
}
