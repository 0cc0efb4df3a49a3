//! `member add`, `remove`, `update`, `promote` and `list`.

use super::get::is_serializable;
use super::member_address::{self, AddressState};
use super::member_change::{check_urls, peer_urls, print_start_variables};
use super::member_name::resolve;
use crate::global::GlobalFlags;
use crate::print::{MemberChange, eprint};
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, Deadline};
use etcd_platform::net::Url;

const NO_MEMBER: &str = "member ID is not provided";

pub(super) static COMMAND: Command = Command {
    name: "member",
    usage: "<subcommand>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Adds, removes and lists members. `etcdctl member --help` lists the subcommands",
    long: "Adds, removes and lists members",
    children: &[
        &ADD,
        &REMOVE,
        &UPDATE,
        &LIST,
        &PROMOTE,
        &super::member_replace::COMMAND,
        &super::member_stop::COMMAND,
    ],
    ..Command::NEW
};

static ADD: Command = Command {
    name: "add",
    usage: "<memberName> [options]",
    short: "Adds a member",
    flags: &[
        Flag::text(
            "peer-urls",
            "peer URLs of the new member, separated by commas",
        ),
        Flag::bool("learner", "add the member as a learner (non-voting)"),
        Flag::bool(
            "promote",
            "add the member as a learner, and promote it automatically once it has caught up",
        )
        .beyond(),
        Flag::bool(
            "force",
            "do not check whether the peer URLs are reachable and free",
        )
        .beyond(),
    ],
    run: Some(|invocation| Box::pin(add(invocation))),
    ..Command::NEW
};

static REMOVE: Command = Command {
    name: "remove",
    usage: "<memberID|memberName>",
    short: "Removes a member",
    run: Some(|invocation| Box::pin(remove(invocation))),
    ..Command::NEW
};

static UPDATE: Command = Command {
    name: "update",
    usage: "<memberID|memberName> [options]",
    short: "Changes the peer URLs of a member",
    flags: &[Flag::text(
        "peer-urls",
        "new peer URLs, separated by commas",
    )],
    run: Some(|invocation| Box::pin(update(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists all members",
    long: "Lists all members. In the simple format each line contains, separated by commas:
ID, status, name, peer URLs, client URLs, whether it is a learner.",
    flags: &[Flag::text("consistency", "l: linearizable, s: serializable").or("l")],
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static PROMOTE: Command = Command {
    name: "promote",
    usage: "<memberID|memberName>",
    short: "Promotes a learner to a voting member",
    run: Some(|invocation| Box::pin(promote(invocation))),
    ..Command::NEW
};

async fn add(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1.., "member name not provided")?;
    if invocation.args.len() > 1 {
        let texts = (0..invocation.args.len()).map(|index| invocation.text(index));
        let urls = texts.filter(|text| text.to_lowercase().starts_with("http"));
        let hints: String = urls
            .map(|url| format!(", did you mean --peer-urls={url}"))
            .collect();
        return Err(Failure::args(format!("too many arguments{hints}")));
    }
    let name = invocation.text(0);
    let given = invocation.flags.text("peer-urls");
    let urls = peer_urls(&given)?;
    let (client, display) = invocation.connect().await?;
    check_urls(&urls)?;
    let promote = invocation.flags.bool("promote");
    let is_learner = promote || invocation.flags.bool("learner");
    if !invocation.flags.bool("force") {
        warn_of_wrong_urls(&invocation, &client, &urls, is_learner).await?;
    }
    let request = pb::MemberAddRequest {
        peer_ur_ls: urls,
        is_learner,
        promote,
    };
    // `ETCDCTL_COMMAND_TIMEOUT` applies, which etcd ignores here.
    let response = client.member_add(request, invocation.deadline()).await?;
    display.show(&response)?;
    let added = response.member.clone().unwrap_or_default();
    if promote && !added.awaits_promotion {
        eprint(format_args!(
            "Warning: this server does not promote learners automatically: run etcdctl member promote {:x} once it \
             has caught up",
            added.id
        ));
    }
    print_start_variables(&display, &name, &given, &response)
}

/// Warns about suspicious peer URLs. Fails only if one is taken and that would lose quorum: scripts
/// add a member before they create its host.
async fn warn_of_wrong_urls(
    invocation: &Invocation,
    client: &Client,
    urls: &[String],
    is_learner: bool,
) -> Result<(), Failure> {
    let problems = member_address::problems(urls).await;
    if problems.is_empty() {
        return Ok(());
    }
    let request = pb::MemberListRequest { linearizable: true };
    let members = client.member_list(request, invocation.deadline()).await?;
    let mut parsed = urls.iter().filter_map(|url| Url::parse(url).ok());
    let exists = |url: String| {
        members
            .members
            .iter()
            .any(|it| it.peer_ur_ls.contains(&url))
    };
    // The server rejects these, with an error that scripts look for.
    if parsed.any(|url| exists(url.to_string())) {
        return Ok(());
    }
    let voters = members.members.iter().filter(|member| !member.is_learner);
    // Two members need both for a quorum.
    let loses_quorum = !is_learner && voters.count() == 1;
    if loses_quorum && let Some(taken) = problems.iter().find(|it| it.state == AddressState::Taken)
    {
        return Err(Failure::error(format!(
            "{}\nThe cluster would lose quorum until the second member is reachable. Correct --peer-urls, or add the \
             member with --learner or --force",
            taken.text
        )));
    }
    for problem in problems {
        eprint(format_args!("Warning: {}", problem.text));
    }
    if loses_quorum {
        eprint(
            "Warning: the cluster will have no quorum until the new member runs at this address",
        );
    }
    Ok(())
}

async fn remove(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, NO_MEMBER)?;
    let (client, display) = invocation.connect().await?;
    let id = resolve(
        &client,
        &invocation.text(0),
        invocation.deadline(),
        not_an_id,
    )
    .await?;
    let request = pb::MemberRemoveRequest { id };
    let response = client.member_remove(request, invocation.deadline()).await?;
    display.show(&MemberChange(id, "removed from", response))
}

async fn update(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, NO_MEMBER)?;
    let peer_ur_ls = peer_urls(&invocation.flags.text("peer-urls"))?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    check_urls(&peer_ur_ls)?;
    let id = resolve(&client, &invocation.text(0), deadline, not_an_id).await?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls };
    let response = client.member_update(request, deadline).await?;
    display.show(&MemberChange(id, "updated in", response))
}

async fn promote(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, NO_MEMBER)?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let id = resolve(&client, &invocation.text(0), deadline, not_an_id).await?;
    let request = pb::MemberPromoteRequest { id };
    let response = client.member_promote(request, deadline).await?;
    display.show(&MemberChange(id, "promoted in", response))
}

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    // The error quotes the default of `get` whatever was given here, as in etcd.
    let serializable = is_serializable(&invocation.flags.text("consistency"), "l")?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let request = pb::MemberListRequest {
        linearizable: !serializable,
    };
    let response = client.member_list(request, deadline).await?;
    display.show(&response)?;
    for learner in response
        .members
        .iter()
        .filter(|member| member.awaits_promotion)
    {
        let awaited = awaited(&client, learner, deadline).await;
        eprint(format_args!(
            "{:x} becomes a voter once {awaited}",
            learner.id
        ));
    }
    Ok(())
}

/// What a learner lacks to be promoted.
async fn awaited(client: &Client, learner: &pb::Member, deadline: Deadline) -> String {
    let Some(url) = learner.client_ur_ls.first() else {
        return "it has started".to_owned();
    };
    let applied = async |client: &Client| {
        let status = client.status(pb::StatusRequest {}, deadline).await.ok()?;
        Some(status.raft_applied_index)
    };
    let own = match client.at(url) {
        Ok(client) => applied(&client).await,
        Err(_) => None,
    };
    match (own, applied(client).await) {
        (Some(own), Some(all)) => format!(
            "it has caught up: it is at entry {own} of {all}. If the leader runs upstream etcd with authentication \
             enabled, run etcdctl member promote {:x}",
            learner.id
        ),
        _ => "it is reachable and has caught up".to_owned(),
    }
}

fn not_an_id(why: &str) -> String {
    format!("bad member ID arg ({why}), expecting ID in Hex")
}
