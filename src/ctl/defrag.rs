//! `defrag`, member by member.

use super::endpoint::{CLUSTER, endpoints};
use super::print::{complain, say};
use super::progress;
use crate::ctl::GlobalFlags;
use etcd_base::go::GoDuration;
use etcd_base::pb::etcdserverpb::DefragmentRequest;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Flag, Invocation};
use std::time::Instant;

pub(super) static COMMAND: Command = Command {
    name: "defrag",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Defragments the members' databases to release free space",
    flags: &[Flag::text("data-dir", "deprecated: use `etcdutl defrag --data-dir`").beyond()],
    persistent: &[CLUSTER],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    if !invocation.flags.text("data-dir").is_empty() {
        return super::offline::run(invocation, &["defrag"]).await;
    }
    let (spec, _) = invocation.spec().await?;
    let mut succeeded = true;
    for endpoint in endpoints(&invocation).await? {
        let client = spec.at(&endpoint).connect().await?;
        let spinner = progress::spinner(format!("defragmenting {endpoint}"));
        let start = Instant::now();
        let request = DefragmentRequest {};
        let done = client.defragment(request, invocation.deadline()).await;
        let took = GoDuration::from(start.elapsed());
        drop(spinner);
        match done {
            Ok(_) => say(format_args!(
                "Finished defragmenting etcd member[{endpoint}]. took {took}"
            ))?,
            Err(error) => {
                succeeded = false;
                complain(format_args!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"
                ));
            }
        }
    }
    reported(succeeded)
}
