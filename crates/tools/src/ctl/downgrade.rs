//! `downgrade validate`, `enable` and `cancel`.

use crate::global::GlobalFlags;
use etcd_base::pb::etcdserverpb::DowngradeRequest;
use etcd_base::pb::etcdserverpb::downgrade_request::DowngradeAction;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "downgrade",
    usage: "<TARGET_VERSION>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Manages cluster version downgrades. `etcdctl downgrade --help` lists the subcommands",
    long: "Manages cluster version downgrades",
    children: &[&VALIDATE, &ENABLE, &CANCEL],
    ..Command::NEW
};

static VALIDATE: Command = Command {
    name: "validate",
    usage: "<TARGET_VERSION>",
    short: "Checks whether the cluster can be downgraded",
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

static ENABLE: Command = Command {
    name: "enable",
    usage: "<TARGET_VERSION>",
    short: "Starts a downgrade",
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

static CANCEL: Command = Command {
    name: "cancel",
    short: "Cancels the downgrade in progress",
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let name = invocation.path.command().name;
    let version = match invocation.args.as_slice() {
        _ if name == "cancel" => String::new(),
        [] => return Err(Failure::args("TARGET_VERSION not provided")),
        [version] if version.is_empty() => {
            return Err(Failure::args("target version not provided"));
        }
        [_] => invocation.text(0),
        _ => return Err(Failure::args("too many arguments")),
    };
    // The actions are called like the commands.
    let action = DowngradeAction::from_str_name(&name.to_uppercase()).unwrap_or_default();
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let request = DowngradeRequest {
        action: action as i32,
        version,
    };
    display.show(&(name, client.downgrade(request, deadline).await?))
}
