//! `scrub`, member by member.

use std::time::Instant;

use super::endpoint::{CLUSTER, endpoints};
use crate::global::GlobalFlags;
use crate::print::{eprint, say};
use crate::progress;
use etcd_base::go::{GoDuration, HumanBytes};
use etcd_base::pb::inspectpb::ScrubRequest;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "scrub",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Checks the members' databases and WALs for disk corruption, and repairs it",
    persistent: &[CLUSTER],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(0..=0, "scrub takes no arguments")?;
    let (spec, _) = invocation.spec().await?;
    let mut is_intact = true;
    for endpoint in endpoints(&invocation).await? {
        let client = spec.at(&endpoint).connect().await?;
        let spinner = progress::spinner(format!("scrubbing {endpoint}"));
        let began = Instant::now();
        // The duration depends on the size of the database.
        let is_limited = invocation.flags.is_given("command-timeout");
        let deadline = invocation.deadline().filter(|_| is_limited);
        let scrubbed = client.scrub(ScrubRequest {}, deadline).await;
        drop(spinner);
        let scrubbed = match scrubbed {
            Ok(scrubbed) => scrubbed,
            Err(error) => {
                is_intact = false;
                eprint(format_args!("Failed to scrub {endpoint}: {error}"));
                continue;
            }
        };
        say(format_args!(
            "Scrubbed {endpoint} in {}: database {}, WAL {}, {} repaired, {} damaged",
            GoDuration::from(began.elapsed()),
            HumanBytes(scrubbed.database_bytes),
            HumanBytes(scrubbed.wal_bytes),
            scrubbed.repairs,
            scrubbed.damage.len()
        ))?;
        is_intact &= scrubbed.damage.is_empty();
        for corruption in &scrubbed.damage {
            eprint(format_args!("{endpoint}: {corruption}"));
        }
    }
    reported(is_intact)
}
