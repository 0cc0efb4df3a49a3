//! `compaction`.

use futures_util::future::join_all;

use crate::global::GlobalFlags;
use crate::global::Spec;
use crate::print;
use etcd_base::go::parse_int;
use etcd_base::pb::etcdserverpb::CompactionRequest;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Deadline, text};

pub(super) static COMMAND: Command = Command {
    name: "compaction",
    usage: "[options] <revision>",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Compacts the key-value history before a revision",
    flags: &[Flag::bool(
        "physical",
        "wait until all given endpoints have physically removed the old revisions",
    )],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "compaction command needs 1 argument")?;
    let revision = parse_int(&invocation.text(0), 10).map_err(Failure::error)?;
    let physical = invocation.flags.bool("physical");
    let (spec, _) = invocation.spec().await?;
    let request = CompactionRequest { revision, physical };
    let client = spec.connect().await?;
    let deadline = invocation.deadline();
    client.compact(request, deadline).await?;
    if physical && spec.client.endpoints.len() > 1 {
        let waits = spec.client.endpoints.iter().map(async |endpoint| {
            if let Err(failure) = removed(&spec, endpoint, request, deadline).await {
                let reason = failure.message.unwrap_or_default();
                print::eprint(format_args!(
                    "{endpoint} may still have old revisions: {reason}"
                ));
            }
        });
        join_all(waits).await;
    }
    print::say(format_args!("compacted revision {revision}"))
}

/// Waits for one member. It rejects the repeated request, but only once its old revisions are gone.
async fn removed(
    spec: &Spec,
    endpoint: &str,
    request: CompactionRequest,
    deadline: Deadline,
) -> Result<(), Failure> {
    // It would report the rejection.
    let client = spec.at(endpoint).quiet().connect().await?;
    match client.compact(request, deadline).await {
        Err(error) if !error.is(text::COMPACTED) => Err(error.into()),
        _ => Ok(()),
    }
}
