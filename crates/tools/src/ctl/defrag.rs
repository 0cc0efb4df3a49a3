//! `defrag`, member by member.

use super::endpoint::{CLUSTER, endpoints};
use crate::global::GlobalFlags;
use crate::print::{eprint, say};
use crate::progress;
use etcd_base::go::GoDuration;
use etcd_base::pb::etcdserverpb::DefragmentRequest;
use etcd_base::pb::inspectpb::SpaceRequest;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::Client;
use std::convert::Infallible;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

pub(super) static COMMAND: Command = Command {
    name: "defrag",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Defragments the members' databases to release free space",
    flags: &[
        Flag::text("data-dir", "deprecated: use `etcdutl defrag --data-dir`")
            .beyond()
            .excluding(&["cluster"]),
    ],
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
        // The duration depends on the size of the database.
        let is_limited = invocation.flags.is_given("command-timeout");
        let deadline = invocation.deadline().filter(|_| is_limited);
        let done = tokio::select! {
            biased;
            done = client.defragment(DefragmentRequest {}, deadline) => done,
            never = show_progress(&client, &endpoint, &spinner) => match never {},
        };
        let took = GoDuration::from(start.elapsed());
        drop(spinner);
        match done {
            Ok(_) => say(format_args!(
                "Finished defragmenting etcd member[{endpoint}]. took {took}"
            ))?,
            Err(error) => {
                succeeded = false;
                eprint(format_args!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"
                ));
            }
        }
    }
    reported(succeeded)
}

/// Adds a percentage to the spinner, unless the member is upstream etcd, which reports none.
async fn show_progress(client: &Client, endpoint: &str, spinner: &progress::Shown) -> Infallible {
    while spinner.is_visible() {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let Ok(space) = client.space(SpaceRequest {}, None).await else {
            break;
        };
        let copied = space.defragment_copied.saturating_mul(100);
        if let Some(percent) = copied.checked_div(space.defragment_total) {
            spinner.say(|| format!("defragmenting {endpoint} {percent}%"));
        }
    }
    std::future::pending().await
}
