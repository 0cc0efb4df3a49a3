//! `quota set`, `quota list` and `quota remove`. A quota is stored in the name of a role (ADR 36).

use std::time::Duration;

use futures_util::future::join_all;
use tonic::Code;

use crate::global::GlobalFlags;
use crate::global::Spec;
use crate::print::{Format, eprint, say};
use etcd_base::go::{HumanBytes, escape};
use etcd_base::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleListRequest, Member, MemberListRequest,
};
use etcd_base::pb::inspectpb::{QuotasRequest, QuotasResponse};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, Deadline, Error};
use etcd_core::quota::{Quota, allotted_bytes};

/// How long other members may take to show that they enforce quotas.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) static COMMAND: Command = Command {
    name: "quota",
    usage: "<subcommand>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Limits the size and the number of keys under a prefix",
    children: &[&LIST, &REMOVE, &SET],
    beyond: true,
    ..Command::NEW
};

static SET: Command = Command {
    name: "set",
    usage: "[options] <prefix>",
    short: "Sets the quota of a prefix",
    long: "Sets the quota of a prefix, replacing all of its previous limits. Writes that would grow the
prefix beyond a limit are rejected; deletions always work. Sizes are bytes, or have a unit such as
MB or GiB. Requires the root role.",
    flags: &[
        Flag::text("bytes", "maximum size of the current keys and values"),
        Flag::text("history-bytes", "additional room for history until it is compacted (default: the same as --bytes)"),
        Flag::uint("keys", "maximum number of keys"),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(set(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists the quotas of prefixes and their usage",
    beyond: true,
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static REMOVE: Command = Command {
    name: "remove",
    usage: "<prefix>",
    short: "Removes the quota of a prefix",
    beyond: true,
    run: Some(|invocation| Box::pin(remove(invocation))),
    ..Command::NEW
};

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "quota list command accepts no arguments")?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    display.show(&quotas(&client, deadline).await?)
}

async fn set(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "quota set command requires one prefix")?;
    let mut quota = wanted(&invocation)?;
    let deadline = invocation.deadline();
    let (spec, display) = invocation.spec().await?;
    // Errors that are expected when two runs race would be logged.
    let spec = spec.quiet();
    let client = spec.connect().await?;
    // Fails at a server that would store the role and ignore it.
    quotas(&client, deadline).await?;
    let previous = stored(&client, &quota.prefix, deadline)
        .await?
        .pop()
        .map(|(quota, _)| quota);
    quota.generation = previous.as_ref().map_or(0, |previous| previous.generation);
    let replaced = previous.as_ref().filter(|previous| **previous != quota);
    if previous.as_ref() != Some(&quota) {
        quota.generation = quota.generation.saturating_add(1);
        let added = client
            .role_add(AuthRoleAddRequest { name: quota.role() }, deadline)
            .await;
        ignoring("role name already exists", added)?;
    }
    let mut roles = stored(&client, &quota.prefix, deadline).await?;
    let in_force = roles.pop();
    delete(&client, roles, deadline).await?;
    let prefix = escape(&quota.prefix);
    if in_force.is_none_or(|(in_force, _)| in_force != quota) {
        return Err(Failure::error(format!(
            "the quota of {prefix} was changed by someone else at the same time; see etcdctl quota list"
        )));
    }
    if let Some(replaced) = replaced {
        eprint(format!(
            "Replaced the limits of {prefix}: {}",
            limits(replaced)
        ));
    }
    if quota.bytes.is_none() {
        eprint(format!(
            "Without --bytes, neither the size of {prefix} nor its history is limited"
        ));
    }
    warn_of_members(&spec, &client, deadline).await?;
    let mut response = quotas(&client, deadline).await?;
    if quota.bytes.is_some() {
        warn_of_settings(&prefix, &response);
    }
    response
        .quotas
        .retain(|listed| listed.prefix == quota.prefix);
    display.show(&response)
}

async fn remove(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "quota remove command requires one prefix")?;
    let (prefix, deadline) = (invocation.args[0].clone(), invocation.deadline());
    let (client, display) = invocation.connect().await?;
    let roles = stored(&client, &prefix, deadline).await?;
    let prefix = escape(&prefix);
    if roles.is_empty() {
        return Err(Failure::error(format!(
            "{prefix} has no quota; see etcdctl quota list"
        )));
    }
    delete(&client, roles, deadline).await?;
    match display.format {
        Format::Simple | Format::Table => say(format!("Quota of {prefix} removed")),
        _ => display.show(&QuotasResponse::default()),
    }
}

fn wanted(invocation: &Invocation) -> Result<Quota, Failure> {
    let flags = &invocation.flags;
    let size = |name| {
        let text = flags.text(name);
        let size = flags
            .is_given(name)
            .then(|| parse_size::parse_size(&text))
            .transpose();
        size.map_err(|_| {
            Failure::args(format!(
                "--{name}={text}: give a number of bytes, or one with a unit such as 500MB or 1GiB"
            ))
        })
    };
    let (bytes, history_bytes) = (size("bytes")?, size("history-bytes")?);
    let keys = flags.is_given("keys").then(|| flags.uint("keys"));
    let prefix = invocation.args[0].clone();
    let problem = match (bytes, history_bytes, keys) {
        _ if prefix.is_empty() => {
            "the prefix is empty; ETCD_QUOTA_BACKEND_BYTES limits the whole database"
        }
        (None, Some(_), _) => "--history-bytes requires --bytes",
        (None, None, None) => "quota set command requires --bytes or --keys",
        _ => {
            let history_bytes = history_bytes.or(bytes).unwrap_or(0);
            return Ok(Quota {
                prefix: prefix.into(),
                generation: 0,
                bytes,
                history_bytes,
                keys,
            });
        }
    };
    Err(Failure::args(problem))
}

fn limits(quota: &Quota) -> String {
    let bytes = quota.bytes.map(|bytes| {
        format!(
            "{} plus {} of history",
            HumanBytes(bytes),
            HumanBytes(quota.history_bytes)
        )
    });
    let limits: Vec<_> = bytes
        .into_iter()
        .chain(quota.keys.map(|keys| format!("{keys} keys")))
        .collect();
    limits.join(", ")
}

async fn quotas(client: &Client, deadline: Deadline) -> Result<QuotasResponse, Failure> {
    client.quotas(QuotasRequest {}, deadline).await.map_err(|error| match error {
        Error::Rpc { code: Code::Unimplemented, .. } => Failure::error(
            "this server has no prefix quotas: it is upstream etcd, an older release, or a gRPC proxy with a namespace. Pass the \
             endpoint of an upgraded member",
        ),
        error => error.into(),
    })
}

/// The quotas of a prefix with their roles; the one in force comes last.
async fn stored(
    client: &Client,
    prefix: &[u8],
    deadline: Deadline,
) -> Result<Vec<(Quota, String)>, Error> {
    let roles = client
        .role_list(AuthRoleListRequest {}, deadline)
        .await?
        .roles
        .into_iter();
    let mut quotas: Vec<_> = roles
        .filter_map(|role| {
            Some((
                Quota::of_role(&role).filter(|quota| quota.prefix == prefix)?,
                role,
            ))
        })
        .collect();
    quotas.sort_unstable();
    Ok(quotas)
}

/// In order, so that an interruption never puts an older quota in force.
async fn delete(
    client: &Client,
    roles: Vec<(Quota, String)>,
    deadline: Deadline,
) -> Result<(), Error> {
    for (_, role) in roles {
        ignoring(
            "role name not found",
            client
                .role_delete(AuthRoleDeleteRequest { role }, deadline)
                .await,
        )?;
    }
    Ok(())
}

/// For errors that mean that another run has done the same.
fn ignoring<T>(text: &str, result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if !error.to_string().ends_with(text) => Err(error),
        _ => Ok(()),
    }
}

fn warn_of_settings(prefix: &str, response: &QuotasResponse) {
    if response.auto_compaction == Some(false) {
        eprint(format!(
            "Warning: automatic compaction is off. Unless something else compacts, the history of {prefix} will use up its quota \
             and lock it out, even if its keys are deleted; set ETCD_AUTO_COMPACTION_RETENTION on all members"
        ));
    }
    let limits = response.quotas.iter().map(|quota| {
        let bytes = quota
            .bytes
            .map(|bytes| bytes.saturating_add(quota.history_bytes()));
        (&quota.prefix[..], bytes)
    });
    let (allotted, storage) = (allotted_bytes(limits), response.storage_quota_bytes);
    if storage > 0 && allotted > storage {
        eprint(format!(
            "Warning: the quotas of prefixes allow {} including history, but the storage quota is {}; lower them or raise \
             ETCD_QUOTA_BACKEND_BYTES",
            HumanBytes(allotted),
            HumanBytes(storage)
        ));
    }
}

/// Each member checks the writes that it receives, so one without quotas is a way around them.
async fn warn_of_members(spec: &Spec, client: &Client, deadline: Deadline) -> Result<(), Failure> {
    let members = client
        .member_list(
            MemberListRequest {
                linearizable: false,
            },
            deadline,
        )
        .await?
        .members;
    let check = async |member: &Member| {
        let config = spec
            .at(member.client_ur_ls.first()?)
            .quiet()
            .config()
            .ok()?;
        let deadline = Some(tokio::time::Instant::now() + MEMBER_TIMEOUT);
        let name = escape(member.name.as_bytes());
        Some(
            match client
                .at_with(config)
                .ok()?
                .quotas(QuotasRequest {}, deadline)
                .await
                .err()?
            {
                Error::Rpc {
                    code: Code::Unimplemented,
                    ..
                } => {
                    format!(
                        "Warning: member {name} does not enforce quotas, so writes sent to it are not limited; upgrade it"
                    )
                }
                error => {
                    format!("Warning: cannot check whether member {name} enforces quotas: {error}")
                }
            },
        )
    };
    let voters = members.iter().filter(|member| !member.is_learner);
    join_all(voters.map(check))
        .await
        .into_iter()
        .flatten()
        .for_each(eprint);
    Ok(())
}
